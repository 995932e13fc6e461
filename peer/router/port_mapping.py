"""Creates and renews a port mapping on the local router, trying NAT-PMP first and then UPnP.

Ports are mapped only with the setting `map_port`, because that exposes them to the internet. The peer, its public links
and its tracker each have a mapping. If the process is killed, they expire within `LEASE_SECONDS`, except on the few
routers that support only permanent ones.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from peer.router import nat_pmp
from peer.router.mapping import Mapping
from trimaran.network.monitor import NetworkMonitor

log = logging.getLogger("trimaran.peer.router")

LEASE_SECONDS: Final = 3600
RENEW_SECONDS: Final = 120.0  # Far below the lease, because a router loses its mappings on restart.
RENEW_SECONDS_MIN: Final = 5.0


async def _request_by_upnp(port: int, external_port: int, seconds: int) -> Mapping:
    upnp = await asyncio.to_thread(importlib.import_module, "peer.router.upnp")
    mapping: Mapping = await upnp.request_mapping(port, external_port, seconds)
    return mapping


class PortMapping:
    """One forwarded TCP port.

    After each attempt, `on_address` receives the external `HOST:PORT`, or "" if there is none. `target` names
    the owner of the port in messages.
    """

    def __init__(
        self, port: int, on_address: Callable[[str], None] = lambda address: None, target: str = "this peer"
    ) -> None:
        self._target = target
        self._port = port
        self._on_address = on_address
        self._mapping: Mapping | None = None
        # The protocol that created `_mapping`. Its arguments are (port, external port, lease seconds).
        self._protocol: Callable[[int, int, int], Awaitable[Mapping]] = nat_pmp.request_mapping
        self.address = ""  # The external `HOST:PORT`, or "" if there is none.
        self.is_behind_another_nat = False  # The router has last reported a private external address.
        self.report = ""  # The result of the last attempt, shown to the user.

    async def renew(self) -> None:
        """Create or refresh the mapping. A failure is logged and stored in `report`, not raised."""
        external_port = self._mapping.port if self._mapping is not None else self._port
        reasons = []
        for protocol in dict.fromkeys((self._protocol, nat_pmp.request_mapping, _request_by_upnp)):
            try:
                self._mapping = await protocol(self._port, external_port, LEASE_SECONDS)
            except OSError as error:
                reasons.append(str(error))
                continue
            self._protocol, host = protocol, self._mapping.host
            self.is_behind_another_nat = not ip_address(host).is_global
            if not self.is_behind_another_nat:
                address = f"{host}:{self._mapping.port}"
                self._publish_result(address, f"The router forwards {address} to {self._target}.")
            else:
                self._publish_result(
                    "", f"The router's external address {host} is private: it is behind another NAT."
                )
            return
        self._publish_result("", f"The router opened no port: {'; '.join(dict.fromkeys(reasons))}.")

    def _publish_result(self, address: str, report: str) -> None:
        if report != self.report:
            log.log(logging.INFO if address else logging.WARNING, "%s", report)
        self.address, self.report = address, report
        self._on_address(address)

    async def run(self, renew_seconds: float = RENEW_SECONDS) -> None:
        """Renew the mapping periodically, and after sleep or a change of network, until cancelled."""
        monitor = NetworkMonitor()
        while True:
            lease_seconds = self._mapping.seconds if self._mapping is not None else LEASE_SECONDS
            due = time.monotonic() + min(renew_seconds, lease_seconds / 2)
            while True:
                await asyncio.sleep(RENEW_SECONDS_MIN)
                if monitor.poll() or time.monotonic() >= due:
                    break
            await self.renew()

    async def close(self) -> None:
        """Remove the mapping, ignoring errors."""
        if self._mapping is not None:
            with suppress(OSError):  # A lease of 0 seconds removes a mapping.
                await self._protocol(self._port, self._mapping.port, 0)
