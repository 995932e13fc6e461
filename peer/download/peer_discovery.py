"""Peer discovery: asks the trackers for the peers of running downloads, and reports faulty peers to the trackers.

The driver of a download calls `find` and `report`. Peers also name each other over their connections (peer exchange); that
does not go through this module.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Coroutine
from typing import Any, Final
from weakref import WeakKeyDictionary

from msgspec import Struct

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.download.driver import DownloadDriver
from peer.strategy import events as ev
from peer.tracker.agent import TrackerAgent
from peer.tracker.trackers import Trackers

NEWS_SECONDS_MIN: Final = 0.5  # between two lookups for one download, if the trackers have told of new peers
# The same in a swarm of which the trackers name only a sample. It doubles each time: there, thousands may ask.
SAMPLE_SECONDS: Final = 5.0
SAMPLE_SECONDS_MAX: Final = 120.0
# After this time, a report that a peer cannot be reached may be wrong, and is given up.
OUTDATED_SECONDS: Final = 3.0


class _Search(Struct):
    """The requests for the peers of one download."""

    asked_at: float = float("-inf")  # in the future if a request is scheduled
    named: set[str] = set()  # by the trackers, and not known to have left
    sample_seconds: float = 0.0  # 0 while the trackers name the whole swarm
    sample_due_at: float = 0.0
    received_bytes: int = 0  # when a sample was last due


class PeerDiscovery:
    """For all downloads of this peer. `run_in_background` starts a task that is cancelled when the peer stops."""

    def __init__(
        self,
        peer_id: str,
        client: Trackers,
        agent: TrackerAgent,
        run_in_background: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        self._peer_id = peer_id
        self._client = client
        self._agent = agent
        self._run_in_background = run_in_background
        self._searches: WeakKeyDictionary[DownloadDriver, _Search] = WeakKeyDictionary()
        self._reports: set[asyncio.Task[None]] = set()

    async def finish_reports(self) -> None:
        """Wait a moment for unfinished reports: a short `get` must not end before it has reported a faulty peer."""
        if self._reports:
            await asyncio.wait(self._reports, timeout=self._agent.timings.shutdown_report_seconds)

    def find(self, driver: DownloadDriver, *, has_updates: bool = False) -> None:
        """Ask a tracker which peers the swarm has now. In a large swarm only if no bytes arrive, whatever the connected
        peers promise, or if it has a single connection: peer exchange does the rest."""
        now, search = asyncio.get_running_loop().time(), self._searches.setdefault(driver, _Search())
        if search.sample_seconds and not has_updates:
            if now < search.sample_due_at:
                return
            before_bytes, search.received_bytes = search.received_bytes, driver.received_bytes
            is_served = driver.received_bytes > before_bytes and len(driver.swarm.connections) > 1
            if driver.has_source and (is_served or driver.is_held):
                search.sample_due_at = now + SAMPLE_SECONDS
                return
        if search.asked_at <= now:  # otherwise a request is scheduled already
            search.asked_at = max(
                now,
                search.asked_at
                + (NEWS_SECONDS_MIN if has_updates else self._agent.timings.peer_lookup_seconds),
            )
            is_stuck = bool(search.sample_seconds) and not has_updates
            self._run_in_background(self._find(driver, search, search.asked_at - now, is_stuck=is_stuck))

    async def _find(
        self, driver: DownloadDriver, search: _Search, delay_seconds: float, *, is_stuck: bool
    ) -> None:
        await asyncio.sleep(delay_seconds)
        group, manifest_id = driver.group, driver.swarm.manifest_id
        left, is_whole = set(search.named), True
        for name in driver.swarm.known_names:
            client = (
                self._client.with_timeout(self._agent.timings.peer_lookup_seconds)
                if self._agent.trackers_unreachable
                else self._client
            )
            try:
                answer = await client.show_swarm(group, name, manifest_id=manifest_id, is_stuck=is_stuck)
            except TrackerError:
                # Peers from the cache may still be running, and name further peers.
                self.add_peers(driver, self._agent.cache.peers(group, manifest_id))
                return
            self._agent.cache.set_peers(group, answer.manifest_id, answer.peers)
            self.add_peers(driver, answer.peers)
            left -= {peer.peer_id for peer in answer.peers}
            is_whole &= len(answer.peers) < t.SWARM_SAMPLE_PEERS
        if is_whole:
            search.sample_seconds = 0.0
            search.named -= left
            for peer_id in left:
                driver.feed(ev.PeerLeft(peer_id))

    def add_peers(self, driver: DownloadDriver, peers: Collection[t.SwarmPeer]) -> None:
        """Tell a download about peers that a tracker listed."""
        search = self._searches.setdefault(driver, _Search())
        if len(peers) >= t.SWARM_SAMPLE_PEERS:
            search.sample_seconds = min(2 * search.sample_seconds, SAMPLE_SECONDS_MAX) or SAMPLE_SECONDS
            search.sample_due_at = asyncio.get_running_loop().time() + search.sample_seconds
        for peer in peers:
            if peer.peer_id != self._peer_id and not peer.banned:
                search.named.add(peer.peer_id)
                driver.record_device_name(peer)
                driver.feed(ev.PeerJoined(peer.peer_id, tuple(peer.addresses), peer.complete))

    def report(self, driver: DownloadDriver, peer_id: str, fault: ev.Fault) -> None:
        """Report a faulty peer to the trackers, in the background."""
        task = self._run_in_background(self._report(driver, peer_id, fault))
        self._reports.add(task)
        task.add_done_callback(self._reports.discard)

    async def _report(self, driver: DownloadDriver, peer_id: str, fault: ev.Fault) -> None:
        client = self._client if fault is ev.Fault.BAD_PIECE else self._client.with_timeout(OUTDATED_SECONDS)
        for name in driver.swarm.known_names:
            with contextlib.suppress(TrackerError):
                await client.report_peer(driver.group, name, driver.swarm.manifest_id, peer_id, fault.value)
