"""The running drivers of all downloads and reads, which share one memory budget and one rate limit."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from dataclasses import dataclass

from peer.bitfield import PieceSet
from peer.download.bases import Bases
from peer.download.driver import Contribution, DownloadDriver, Sink
from peer.download.peer_discovery import PeerDiscovery
from peer.settings import PeerSettings
from peer.sharing.fetcher import Responders
from peer.strategy import events as ev
from peer.strategy.bandwidth import RateLimiter
from peer.swarm.client import PeerClient
from peer.swarm.connections import SwarmConnections
from peer.swarm.response_budget import ResponseBudget
from peer.swarm.swarm import Swarm, SwarmKey
from peer.tracker.agent import TrackerAgent
from trimaran.tasks import finish_even_if_cancelled


@dataclass(eq=False)
class Drivers:
    """Starts and stops drivers, and divides memory and bandwidth among them. Use only from the event loop."""

    _agent: TrackerAgent
    _settings: PeerSettings
    _connections: SwarmConnections
    _peer_client: PeerClient
    _response_budget: ResponseBudget
    _piece_threads: Executor
    _peer_discovery: PeerDiscovery

    def __post_init__(self) -> None:
        self.limiter = RateLimiter()
        self._running: list[DownloadDriver] = []

    def __iter__(self) -> Iterator[DownloadDriver]:
        return iter(tuple(self._running))

    def start(
        self,
        swarm: Swarm,
        sink: Sink,
        missing: tuple[PieceSet, PieceSet],
        sources: dict[str, Contribution],
        answered: Responders,
        on_answer: Callable[[int, bool], None],
        bases: Bases | None = None,
    ) -> DownloadDriver:
        """Create and start a driver. The caller must pass it to `stop` later.

        The first requests are sent in the next iteration of the event loop, so the caller can still set a
        rate limit or suspend the driver. `answered` has the peers that were found while fetching metadata.
        """
        driver = DownloadDriver(
            self._agent,
            self._settings,
            self._connections,
            self._peer_client,
            self._response_budget,
            self._piece_threads,
            self._peer_discovery,
            self.limiter,
            swarm,
            sink,
            missing,
            sources,
            on_answer,
            bases,
        )
        self._running.append(driver)
        swarm.drivers.append(driver)
        if self._agent.trackers_unreachable:
            driver.feed(ev.TrackersUnreachable())
        driver.start()
        self.update_budgets()
        driver.ask_first([peer for peer in answered.all() if peer.complete])
        self._peer_discovery.add_peers(driver, answered.peers)
        if (
            answered.peers and not self._agent.trackers_unreachable
        ):  # The driver may end before its own lookup.
            self._agent.cache.set_peers(driver.group, swarm.manifest_id, answered.peers)
        driver.find_peers()
        return driver

    async def stop(self, driver: DownloadDriver) -> None:
        """Stop a driver and redistribute its budget. The driver stops even if the caller is cancelled."""
        try:
            await finish_even_if_cancelled(driver.stop())
        finally:
            self._running.remove(driver)
            driver.swarm.drivers.remove(driver)
            self.update_budgets()

    def find_peers(self, key: SwarmKey) -> None:
        for driver in self._running:
            if driver.swarm.key == key:
                self._peer_discovery.find(driver)

    def set_suspended(self, driver: DownloadDriver, *, is_suspended: bool) -> None:
        """Pause or resume a driver. A suspended driver keeps its connections, but the others get its budget."""
        if driver.is_suspended != is_suspended:
            driver.is_suspended = is_suspended
            if is_suspended:
                driver.feed(ev.BudgetChanged(0, driver.own_limiter.bytes_per_second))
            self.update_budgets()

    def update_budgets(self) -> None:
        """Divide the piece memory and the download rate evenly among the drivers that are not suspended.

        Call this after a limit has changed. Each driver gets at least two pieces, even if that exceeds the
        memory limit.
        """
        rate = self.limiter.bytes_per_second
        running = [driver for driver in self._running if not driver.is_suspended]
        for driver in running:
            pieces = max(2, self._settings.memory_bytes // driver.request_bytes // len(running))
            # A rate of 0 means unlimited, so the lowest nonzero limit applies.
            limits = [limit for limit in (rate / len(running), driver.own_limiter.bytes_per_second) if limit]
            driver.feed(ev.BudgetChanged(pieces, min(limits, default=0.0)))
