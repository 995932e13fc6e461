"""The reachability of this peer: whether other peers can connect to it, as a tracker has tried.

The tracker agent (`agent.py`) runs it. A peer cannot see from inside that a firewall or a router stops all connections to
it, and would call its shares complete although nobody can download them. So it asks a tracker to connect to it, each
time its addresses change, and from time to time. While no attempt succeeds, it uses a relay. `ps` shows the result.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.settings import Timings
from peer.swarm.cluster_clock import ClusterClock
from peer.tracker.announcer import Announcer
from peer.tracker.relayed_address import RelayedAddress
from peer.tracker.trackers import Trackers

log = logging.getLogger("trimaran.peer.trackers")

AGAIN_SECONDS: Final = 600.0  # until the next check, after a successful one
ANSWER_SECONDS_MAX: Final = 10.0
# Peers' certificates begin a day before they are made, and are renewed two to three days before they end.
CERTIFICATE_BEHIND_MS_MAX: Final = 86_400_000
CERTIFICATE_AHEAD_MS_MAX: Final = 2 * 86_400_000


class Reachability:
    """For the event loop only."""

    def __init__(
        self,
        client: Trackers,
        peer_id: str,
        announcer: Announcer,
        clock: ClusterClock,
        relayed_address: RelayedAddress,
    ) -> None:
        self._client = client.within(ANSWER_SECONDS_MAX)
        self._peer_id = peer_id
        self._announcer = announcer
        self._clock = clock
        self._relayed_address = relayed_address
        self._checks: list[t.AddressCheck] | None = None  # the latest ones
        self._error: str | None = None  # why no tracker has checked

    @property
    def is_reachable(self) -> bool | None:
        """Whether a tracker has reached this peer, or passes connections on to it; None while that is not known."""
        if self._checks is None or self._error:
            return None
        results = {check.result for check in self._checks}
        if self._relayed_address.url or "reached" in results:
            return True
        return None if results == {"untried"} else False

    @property
    def report(self) -> str:
        """What is known, as sentences for the user; "" before the first check."""
        error = self._clock.error
        clock = f"{error[0].upper()}{error[1:]}: set it right." if error else ""
        if not -CERTIFICATE_BEHIND_MS_MAX < self._clock.ahead_ms < CERTIFICATE_AHEAD_MS_MAX:
            clock += (
                " Until then it refuses the certificates of other peers, and so shares and downloads nothing."
            )
        return " ".join(part for part in (self._result, clock) if part)

    @property
    def _result(self) -> str:
        if self._error:
            return f"It is not known whether other peers can reach this one: {self._error.removesuffix('.')}."
        return "" if self._checks is None else _describe(self._checks, self._relayed_address)

    async def keep_checking(self, timings: Timings) -> None:
        checked: list[str] | None = None
        next_at = 0.0
        while True:
            await asyncio.sleep(timings.reachability_check_seconds * random.uniform(0.7, 1.3))  # noqa: S311 - jitter
            addresses = self._announcer.direct_addresses
            if addresses == checked and time.monotonic() < next_at:
                continue
            is_reached = await self._check(addresses)
            pause_seconds = AGAIN_SECONDS if is_reached else timings.reachability_retry_seconds
            checked, next_at = addresses, time.monotonic() + pause_seconds

    async def _check(self, addresses: list[str]) -> bool:
        """Have a tracker connect to this peer. Return whether it succeeded."""
        try:
            answer = await self._client.check_peer(self._peer_id, addresses)
        except TrackerError as error:
            log.info("no tracker has checked whether this peer can be reached: %s", error.message)
            if error.code != "no-such-route":  # File links have no tracker that could check it.
                self._error = error.message
            return False
        self._clock.compare(answer.now_ms)
        before, self._checks, self._error = self._result, answer.addresses, None
        is_reached = any(check.result == "reached" for check in answer.addresses)
        self._relayed_address.want(not is_reached)
        if self._result != before:
            log.log(logging.INFO if is_reached else logging.WARNING, "%s", self._result)
        return is_reached


def _is_private(url: str) -> bool:
    try:
        return not ip_address(urlsplit(url).hostname or "").is_global
    except ValueError:  # a host name
        return False


def _is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ip_address(host).is_loopback
    except ValueError:  # a host name
        return host == "localhost"


def _describe(checks: list[t.AddressCheck], relay: RelayedAddress) -> str:
    reached = [check.address for check in checks if check.result == "reached"]
    if reached and all(map(_is_loopback, reached)):
        return f"Only peers on this device can reach this one at {', '.join(reached)}."
    if reached:
        where = " in the same network" if all(map(_is_private, reached)) else ""
        return f"Other peers{where} can reach this one at {', '.join(reached)}."
    reasons = "; ".join(f"{check.address}: {check.reason}" for check in checks)
    reasons = reasons or "this computer has no address in a network"
    if relay.url:
        return (
            f"Other peers reach this one by relay: {relay.url} passes their connections on. "
            f"Direct connections are faster, but fail ({reasons})."
        )
    no_relay = f" There is no relay either: {relay.error}" if relay.error else ""
    if not checks or any(check.result == "unreached" for check in checks):
        return f"Other peers cannot reach this one, and so cannot download from it ({reasons}).{no_relay}"
    return f"It is not known whether other peers can reach this one ({reasons}).{no_relay}"
