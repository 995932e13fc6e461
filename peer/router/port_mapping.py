"""Creates and renews a port mapping on the local router, trying NAT-PMP first and then UPnP.

Ports are mapped only with the setting `map_port`, because that exposes them to the internet. The peer, its public links
and its tracker each have a mapping. If the process is killed, they expire within `LEASE_SECONDS`, except on the few
routers that support only permanent ones.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from peer.router import nat_pmp, upnp
from peer.router.mapping import DeniedError, Mapping, NoPublicAddressError, RejectedError
from trimaran.network.monitor import NetworkMonitor
from trimaran.reports import Diagnosis, Fault

log = logging.getLogger("trimaran.peer.router")

LEASE_SECONDS: Final = 3600
# Far below the lease, because only a renewal reveals a new public address, or that the router is another one or has restarted.
RENEW_SECONDS: Final = 30.0
RENEW_SECONDS_MIN: Final = 5.0


def _diagnose(errors: list[OSError]) -> Diagnosis:
    """Word why no protocol has given a public address. A router that has answered needs no advice to turn UPnP on."""
    code, cause = (
        Fault.ROUTER_SILENT,
        "The router does not answer the request to let others reach this device.",
    )
    remedy = "Turn on UPnP in the router's settings, or ask its administrator."
    details = [f"The router opened no port: {'; '.join(dict.fromkeys(map(str, errors)))}."]
    if any(isinstance(error, NoPublicAddressError) for error in errors):
        code = Fault.ROUTER_BEHIND_NAT
        cause = (
            "People in other networks cannot reach this device, because your router has no public address."
        )
        remedy = (
            "Invite only people in this network, or ask your internet provider for a public IPv4 address."
        )
        details.append("A device in another network can accept the connections instead.")
    elif any(isinstance(error, DeniedError) for error in errors):
        code, cause = Fault.ROUTER_REJECTS, "The router refuses to let others reach this device."
        remedy = "Allow port mappings for this device in the router's settings, or ask its administrator."
    elif any(isinstance(error, RejectedError) for error in errors):
        code, cause = Fault.ROUTER_REJECTS, "The request to let others reach this device has failed."
        remedy = "Forward this device's ports by hand in the router's settings, or ask its administrator."
    return Diagnosis(code=code, cause=cause, remedy=remedy, details=details)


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
        self.problem: Diagnosis | None = None  # Why the last attempt has failed.
        self.report = ""  # The result of the last attempt, shown to the user.

    async def renew(self) -> None:
        """Create or refresh the mapping. A failure is logged and stored in `problem`, not raised."""
        external_port = self._mapping.port if self._mapping is not None else self._port
        errors: list[OSError] = []
        for protocol in dict.fromkeys((self._protocol, nat_pmp.request_mapping, upnp.request_mapping)):
            try:
                self._mapping = await protocol(self._port, external_port, LEASE_SECONDS)
            except OSError as error:
                errors.append(error)
                continue
            self._protocol, host = protocol, self._mapping.host
            if ip_address(host).is_global:
                self._publish_result(f"{host}:{self._mapping.port}", None)
            else:
                self._publish_result(
                    "", _diagnose([NoPublicAddressError(f"its external address {host} is private")])
                )
            return
        self._publish_result("", _diagnose(errors))

    def _publish_result(self, address: str, problem: Diagnosis | None) -> None:
        report = problem.text if problem else f"The router forwards {address} to {self._target}."
        if report != self.report:
            log.log(logging.INFO if address else logging.WARNING, "%s", report)
        self.address, self.problem, self.report = address, problem, report
        self._on_address(address)

    async def run(self) -> None:
        """Renew the mapping periodically, and after sleep or a change of network, until cancelled."""
        monitor = NetworkMonitor()
        while True:
            lease_seconds = self._mapping.seconds if self._mapping is not None else LEASE_SECONDS
            due = time.monotonic() + min(RENEW_SECONDS, lease_seconds / 2)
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
