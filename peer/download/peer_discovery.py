"""Peer discovery: asks the trackers for the peers of running downloads, and reports faulty peers to the trackers.

The driver of a download calls `find` and `report`. Peers also name each other over their connections (peer exchange); that
does not go through this module.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final
from weakref import WeakKeyDictionary

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.download.driver import DownloadDriver
from peer.strategy import events as ev
from peer.tracker.agent import TrackerAgent
from peer.tracker.trackers import Trackers

FIND_SECONDS_MIN: Final = 1.0  # between two requests for the peers of one download
# After this time, a report that a peer cannot be reached may be wrong, and is given up.
OUTDATED_SECONDS: Final = 3.0
REPORT_SECONDS_MAX: Final = 2.0  # how long a stopping peer waits for unfinished reports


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
        # In the future if a request is scheduled.
        self._asked_at: WeakKeyDictionary[DownloadDriver, float] = WeakKeyDictionary()
        self._reports: set[asyncio.Task[None]] = set()

    async def finish_reports(self) -> None:
        """Wait a moment for unfinished reports: a short `get` must not end before it has reported a faulty peer."""
        if self._reports:
            await asyncio.wait(self._reports, timeout=REPORT_SECONDS_MAX)

    def find(self, driver: DownloadDriver) -> None:
        """Ask a tracker which peers the swarm has now, at most once a second for each download."""
        now = asyncio.get_running_loop().time()
        ask_at = max(now, self._asked_at.get(driver, float("-inf")) + FIND_SECONDS_MIN)
        if ask_at - now < FIND_SECONDS_MIN:  # otherwise a request is scheduled already
            self._asked_at[driver] = ask_at
            self._run_in_background(self._find(driver, ask_at - now))

    async def _find(self, driver: DownloadDriver, delay_seconds: float) -> None:
        await asyncio.sleep(delay_seconds)
        group, manifest_id = driver.group, driver.swarm.manifest_id
        for name in sorted(driver.swarm.names):
            client = (
                self._client.within(FIND_SECONDS_MIN) if self._agent.trackers_unreachable else self._client
            )
            try:
                answer = await client.show_swarm(group, name, manifest_id=manifest_id)
            except TrackerError:
                # Peers from the cache may still be running, and name further peers.
                self.add_peers(driver, self._agent.cache.peers(group, manifest_id))
                return
            self._agent.cache.set_peers(group, answer.manifest_id, answer.peers)
            self.add_peers(driver, answer.peers)

    def add_peers(self, driver: DownloadDriver, peers: Iterable[t.SwarmPeer]) -> None:
        """Tell a download about peers that a tracker listed."""
        for peer in peers:
            if peer.peer_id != self._peer_id and not peer.quarantined:
                driver.feed(ev.PeerJoined(peer.peer_id, tuple(peer.addresses), peer.complete))

    def report(self, driver: DownloadDriver, peer_id: str, fault: ev.Fault) -> None:
        """Report a faulty peer to the trackers, in the background."""
        task = self._run_in_background(self._report(driver, peer_id, fault))
        self._reports.add(task)
        task.add_done_callback(self._reports.discard)

    async def _report(self, driver: DownloadDriver, peer_id: str, fault: ev.Fault) -> None:
        client = self._client if fault is ev.Fault.BAD_PIECE else self._client.within(OUTDATED_SECONDS)
        for name in sorted(driver.swarm.names):
            body = t.ReportBody(
                name=name, manifest_id=driver.swarm.manifest_id, peer_id=peer_id, fault=fault.value
            )
            with contextlib.suppress(TrackerError):
                await client.report_peer(driver.group, body)
