"""Checks whether other peers can connect to this peer, by a tracker's dial-back (like libp2p's AutoNAT).

A peer cannot detect by itself that a firewall or NAT blocks its inbound connections. The check runs periodically
and whenever the peer's addresses change. While it fails, the peer uses a relay.

The result for each address is "reached", "unreached", or "untried" if the tracker did not dial it. The
response also carries the tracker's time, so the report includes a warning about a wrong clock.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

from cluster.api import types as t
from cluster.api.network.addresses import is_loopback_url
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.settings import Timings
from peer.swarm.cluster_clock import ClusterClock
from peer.tracker.announcer import Announcer
from peer.tracker.relay_client import RelayClient

log = logging.getLogger("trimaran.peer.trackers")

RECHECK_SECONDS: Final = 600.0  # The interval between checks after a success.
RESPONSE_SECONDS_MAX: Final = 10.0
# The clock error beyond which this peer rejects valid peer certificates. They are backdated by one day, and
# renewed two to three days before they expire.
CERTIFICATE_BEHIND_MS_MAX: Final = 86_400_000
CERTIFICATE_AHEAD_MS_MAX: Final = 2 * 86_400_000


@dataclass(eq=False)
class Reachability:
    """Runs the dial-back check and keeps its latest result. Use only from the event loop."""

    _client: TrackerClient
    _peer_id: str
    _announcer: Announcer
    _clock: ClusterClock
    _relay: RelayClient

    def __post_init__(self) -> None:
        self._checks: list[t.AddressCheck] | None = None  # The result for each address in the latest check.
        self._error: str | None = None  # Why the latest check could not be run.
        self._is_check_wanted = False

    def check_again(self) -> None:
        """Check soon even if the addresses are the same, because two networks can assign the same address."""
        self._is_check_wanted = True

    def retry_failed_check(self) -> None:
        """Check soon if no tracker could run the latest check."""
        if self._error:
            self.check_again()

    @property
    def is_reachable(self) -> bool | None:
        """Whether this peer is reachable, directly or through a relay. None if that is unknown."""
        if self._checks is None or self._error:
            return None
        results = {check.result for check in self._checks}
        if self._relay.url or "reached" in results:
            return True
        return None if results == {"untried"} else False

    @property
    def report(self) -> str:
        """A message for the user about reachability and clock problems. Empty if nothing is known yet."""
        error = self._clock.error
        clock_warning = f"{error[0].upper()}{error[1:]}. Correct the clock." if error else ""
        if not -CERTIFICATE_BEHIND_MS_MAX < self._clock.ahead_ms < CERTIFICATE_AHEAD_MS_MAX:
            clock_warning += (
                " Until then, this device rejects other peers' certificates and cannot share or download."
            )
        return " ".join(part for part in (self._result, clock_warning) if part)

    @property
    def _result(self) -> str:
        if self._error:
            return f"It is not known whether other peers can reach this one: {self._error.removesuffix('.')}."
        return "" if self._checks is None else _describe(self._checks, self._relay)

    async def run(self, timings: Timings) -> None:
        """Check until cancelled: after each address change, and otherwise at the recheck or retry interval."""
        checked: list[str] | None = None
        next_at = 0.0
        while True:
            await asyncio.sleep(timings.reachability_check_seconds * random.uniform(0.7, 1.3))  # noqa: S311 - jitter
            addresses = self._announcer.direct_addresses
            if addresses == checked and time.monotonic() < next_at and not self._is_check_wanted:
                continue
            self._is_check_wanted = False
            is_reached = await self._check(addresses)
            pause_seconds = RECHECK_SECONDS if is_reached else timings.reachability_retry_seconds
            checked, next_at = addresses, time.monotonic() + pause_seconds

    async def _check(self, addresses: list[str]) -> bool:
        """Ask a tracker to dial this peer, and turn the relay on or off. Return whether the dial succeeded."""
        try:
            response = await self._client.with_timeout(RESPONSE_SECONDS_MAX).check_peer(
                self._peer_id, addresses
            )
        except TrackerError as error:
            log.info("the reachability check failed: %s", error.message)
            if error.code != "no-such-route":  # Send links have no tracker that could dial back.
                self._error = error.message
            return False
        self._clock.update_skew(response.now_ms)
        before, self._checks, self._error = self._result, response.addresses, None
        is_reached = any(check.result == "reached" for check in response.addresses)
        self._relay.set_enabled(not is_reached)
        if self._result != before:
            log.log(logging.INFO if is_reached else logging.WARNING, "%s", self._result)
        return is_reached


def _is_private(url: str) -> bool:
    try:
        return not ip_address(urlsplit(url).hostname or "").is_global
    except ValueError:  # The host is a name, not an IP address.
        return False


def _describe(checks: list[t.AddressCheck], relay: RelayClient) -> str:
    reached = [check.address for check in checks if check.result == "reached"]
    if reached and all(map(is_loopback_url, reached)):
        return f"Only peers on this device can reach this one at {', '.join(reached)}."
    if reached:
        where = " in the same network" if all(map(_is_private, reached)) else ""
        return f"Other peers{where} can reach this one at {', '.join(reached)}."
    reasons = "; ".join(f"{check.address}: {check.reason}" for check in checks)
    reasons = reasons or "this device has no network address"
    if relay.url:
        return (
            f"Other peers reach this one by relay, through {relay.url}. Direct connections fail ({reasons})."
        )
    no_relay = f" There is no relay either: {relay.error}" if relay.error else ""
    if not checks or any(check.result == "unreached" for check in checks):
        return f"Other peers cannot reach this one, and so cannot download from it ({reasons}).{no_relay}"
    return f"It is not known whether other peers can reach this one ({reasons}).{no_relay}"
