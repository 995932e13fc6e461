"""`PortMapping`: the port that the router forwards to this peer while the peer runs.

The engine (`peer/session/engine.py`) makes one only if the user asks for it with `--map-port`, because it opens the peer
to the internet. `peer/background/tracker.py` makes another for the home's tracker.
After a kill, the router ends the forwarding by itself within `LEASE_SECONDS`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from peer.router.protocols import Mapping, nat_pmp, upnp

log = logging.getLogger("trimaran.peer.router")

LEASE_SECONDS: Final = 3600
RENEW_SECONDS: Final = 120.0  # much sooner, because a router that restarts forgets its forwardings
RENEW_SECONDS_MIN: Final = 5.0


class PortMapping:
    """`on_address` gets the address outside as `HOST:PORT` after each attempt; "" if there is none.
    `target` names the owner of the port in reports."""

    def __init__(self, port: int, on_address: Callable[[str], None], target: str = "this peer") -> None:
        self._target = target
        self._port = port
        self._on_address = on_address
        self._mapping: Mapping | None = None
        self._protocol: Callable[[int, int, int], Mapping] = nat_pmp  # that made the mapping
        self.report = ""  # the result of the last attempt, for the user

    async def renew(self) -> None:
        outside_port = self._mapping.port if self._mapping is not None else self._port
        reasons = []
        for protocol in (nat_pmp, upnp):
            try:
                self._mapping = await asyncio.to_thread(protocol, self._port, outside_port, LEASE_SECONDS)
            except OSError as error:
                reasons.append(str(error))
            else:
                self._protocol = protocol
                if not ip_address(self._mapping.host).is_global:
                    self._tell(
                        "",
                        f"The router's own address {self._mapping.host} is private: another router is in the way.",
                    )
                    return
                address = f"{self._mapping.host}:{self._mapping.port}"
                self._tell(address, f"The router forwards {address} to {self._target}.")
                return
        self._tell("", f"The router opened no port: {'; '.join(reasons)}.")

    def _tell(self, address: str, report: str) -> None:
        if report != self.report:
            log.log(logging.INFO if address else logging.WARNING, "%s", report)
        self.report = report
        self._on_address(address)

    async def keep_renewing(self) -> None:
        while True:
            lease_seconds = self._mapping.seconds if self._mapping is not None else LEASE_SECONDS
            await asyncio.sleep(max(RENEW_SECONDS_MIN, min(RENEW_SECONDS, lease_seconds / 2)))
            await self.renew()

    async def close(self) -> None:
        if self._mapping is not None:
            with suppress(OSError):
                await asyncio.to_thread(self._protocol, self._port, self._mapping.port, 0)
