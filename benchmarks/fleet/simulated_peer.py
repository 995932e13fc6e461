"""One simulated peer: the real sign-in, tracker agent, peer discovery and status reporter, without disk or pieces.

The simulated peer replaces the daemon's engine. It receives the tracker agent's events, and for each new version it
makes the same tracker calls as a real download.
"""

from __future__ import annotations

import asyncio
import math
import random
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextvars import ContextVar
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from aiohttp import web
from aiohttp.client_proto import ResponseHandler

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.download.driver import DownloadDriver
from peer.download.peer_discovery import PeerDiscovery
from peer.errors import is_rejection
from peer.home.home import Home
from peer.home.records import ShareKey
from peer.session.accounts import AccountSession
from peer.settings import DEFAULT_TIMINGS, PeerSettings, Timings
from peer.sharing.listener import PeerListener, piece_server_slots
from peer.sharing.server import IDLE_SECONDS_MAX
from peer.supervision.watchdog import Watchdog
from peer.swarm.authorization import Authorizer
from peer.swarm.cluster_clock import ClusterClock
from peer.sync.status.reporter import GroupSyncStatus, Reporter, ShareStatus
from peer.tracker.agent import TrackerAgent
from peer.tracker.events import TrackerEvents
from peer.tracker.group_view import GroupView
from state_machine.schema.names import ANY_KEY
from trimaran.errors import UnavailableError
from trimaran.tasks import cancel_and_wait

GROUP = "crew"


_HEARTBEAT = re.compile(rb"[0-9a-f]+\r\n: hb\nid: \d+\n\n\r\n")  # One chunk of the chunked HTTP response.
_EVENT = re.compile(rb'\{"type":"[a-z_.]+","path"')
# The current peer's counters. A connection's callbacks run in the context of the task that opened the connection.
_counts: ContextVar[Counter[str]] = ContextVar("counts")


def count_received_traffic() -> None:
    """Patch aiohttp to count what this process's clients receive, including HTTP headers but not TLS framing."""
    connect, receive = ResponseHandler.connection_made, ResponseHandler.data_received

    def count_connection(self: ResponseHandler, transport: asyncio.BaseTransport) -> None:
        _counts.get()["connections"] += 1
        connect(self, transport)

    def count(self: ResponseHandler, data: bytes) -> None:
        counts = _counts.get()
        rest, heartbeats = _HEARTBEAT.subn(b"", data)
        counts["heartbeats"] += heartbeats
        if rest:
            counts["bytes"] += len(rest)
            counts["events"] += len(_EVENT.findall(rest))
        receive(self, data)

    ResponseHandler.connection_made = count_connection  # type: ignore[method-assign, assignment]
    ResponseHandler.data_received = count  # type: ignore[method-assign]


async def retry_until_available[T](call: Callable[[], Awaitable[T]]) -> T:
    """Retry a call until the trackers respond, as the daemon does. Raises the error if they reject the call."""
    while True:
        try:
            return await call()
        except TrackerError as error:
            if is_rejection(error):
                raise
        except UnavailableError:
            pass
        await asyncio.sleep(random.uniform(0.5, 1.5))


class _Driver:
    """A stub with the parts of a download that `PeerDiscovery` uses."""

    def __init__(self, key: ShareKey) -> None:
        self.group = key.group
        self.swarm = SimpleNamespace(manifest_id=key.manifest_id, known_names=[key.name], connections={})
        self.has_source = False  # No peer is connected yet.
        self.received_bytes = 0
        self.is_held = False
        self.has_peers = False

    def record_device_name(self, peer: t.SwarmPeer) -> None:
        pass

    def feed(self, event: object) -> None:
        self.has_peers = True


class SimulatedPeer:
    """One simulated peer. Many share a CPU, so the semaphore `turn` limits how many call the trackers at once."""

    def __init__(self, settings: PeerSettings, turn: asyncio.Semaphore) -> None:
        home = Home(settings.home)
        home.state_file = Path(":memory:")
        self._account = AccountSession(settings, home)
        self._turn = turn
        self._tasks: set[asyncio.Task[Any]] = set()
        self._files: dict[str, ShareStatus] = {}  # By share name.
        self._revision = 0  # The revision at which the group had these files.
        self._reporter: Reporter | None = None  # None until the peer syncs the group.
        self._download_seconds_max = 0.0
        self.counts: Counter[str] = Counter()  # Received traffic and lost leases.
        self.failure: BaseException | None = None  # The first error of a background task or the login.
        self.acknowledged: set[str] = set()  # Manifest ids whose announcement the trackers acknowledged.
        self.revoked_at = math.inf  # The monotonic time at which the peer first saw a revocation.

    async def sign_in(self, access_key: str) -> None:
        _counts.set(self.counts)
        await retry_until_available(lambda: self._account.login(ANY_KEY, access_key))
        identity = self._account.identity

        async def say_hello(_: web.BaseRequest) -> web.Response:
            return web.json_response({"peer_id": identity.peer_id})

        self._server = PeerListener(say_hello, piece_server_slots(), idle_seconds=IDLE_SECONDS_MAX)
        self._server.tls = identity.server_context()
        _, port = await self._server.listen("127.0.0.1", 0)
        self._address = f"https://127.0.0.1:{port}"

    async def start(self) -> None:
        """Start the tracker agent, and return once the peer has a token and has announced its address."""
        _counts.set(self.counts)
        identity, clock = self._account.identity, ClusterClock()
        assert identity.sign_in is not None
        self._client = self._account.logged_in_client()
        self._authorizer = Authorizer(wall_ms=clock.now_ms)
        self._agent = agent = TrackerAgent(
            client=self._client,
            identity=identity,
            database=self._account.database,
            authorizer=self._authorizer,
            clock=clock,
            events=cast(TrackerEvents, self),
            user=identity.sign_in.user,
            # These local checks would otherwise take a quarter of the CPU time of thousands of idle peers.
            timings=Timings(tracker_check_seconds=10.0),
            watchdog=Watchdog(interval_seconds=60.0),
        )
        agent.views.subscribe(self._view_changed)
        self._discovery = PeerDiscovery(agent, self._run_in_background)
        agent.announcer.own_addresses = [self._address]
        agent.announcer.on_announced = lambda response: self.counts.update(
            lost_leases=int(response.needs_full_announcement)
        )
        await agent.credentials.try_to_certify()
        await retry_until_available(lambda: agent.ensure_token(GROUP))
        await agent.start()
        await retry_until_available(agent.announcer.flush)

    def follow(self, download_seconds_max: float) -> None:
        """Download every new version from now on. Each download takes a random time up to `download_seconds_max`."""
        self._download_seconds_max = download_seconds_max
        if self._reporter is None:
            _counts.set(self.counts)
            account = self._account
            self._reporter = Reporter(
                self._client, account.database, account.identity.peer_id, ANY_KEY, Timings()
            )
            self._run_in_background(self._reporter.run_report_loop([GROUP]))
            self._report()

    def _report(self) -> None:
        if self._reporter is not None:
            self._reporter.set_report(GROUP, GroupSyncStatus(self._revision, dict(self._files)))

    async def stop(self) -> None:
        _counts.set(self.counts)
        await cancel_and_wait(*self._tasks)
        await self._agent.stop(leaving=True)

    async def offer(self, keys: list[ShareKey]) -> None:
        """Announce these versions as complete, and wait for the trackers' acknowledgement."""
        for key in keys:
            self._agent.announcer.announce(key, complete=True)
        await retry_until_available(self._agent.announcer.flush)
        self.acknowledged.update(key.manifest_id for key in keys)

    async def _download(self, file: t.FileView) -> None:
        key = ShareKey(GROUP, file.name, file.manifest_id)
        driver = _Driver(key)
        async with self._turn:
            # A real download looks up the version, and then the peers that have its manifest.
            await retry_until_available(lambda: self._client.show_file(GROUP, key.name))
            while not driver.has_peers:
                swarm = await retry_until_available(
                    lambda: self._client.show_swarm(GROUP, key.name, manifest_id=key.manifest_id)
                )
                self._discovery.add_peers(cast(DownloadDriver, driver), swarm.peers)
                await asyncio.sleep(0.0 if driver.has_peers else DEFAULT_TIMINGS.peer_retry_seconds)
            self._agent.announcer.announce(key, complete=False)
            self._discovery.find(cast(DownloadDriver, driver))
            await retry_until_available(self._agent.announcer.flush)
        await asyncio.sleep(random.uniform(0, self._download_seconds_max))
        async with self._turn:
            self._files[file.name] = ShareStatus.from_file(file, "done", "")
            self._report()
            await self.offer([key])

    def _run_in_background[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        def on_done(task: asyncio.Task[T]) -> None:
            self._tasks.discard(task)
            if self.failure is None and not task.cancelled():
                self.failure = task.exception()

        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(on_done)
        return task

    def _view_changed(self, view: GroupView, share_ids: Collection[int] | None) -> None:
        if not view.is_loaded:
            return
        self._revision = view.revision
        if self._reporter is not None:
            for head in filter(None, map(view.shares.get, view.shares if share_ids is None else share_ids)):
                if head.name not in self._files or self._files[head.name].version != head.version:
                    self._files[head.name] = ShareStatus.from_file(head, "fetching", "")
                    self._run_in_background(self._download(head))
        self._report()

    # --- the `TrackerEvents` interface ------------------------------------------------------------

    def trackers_reachable(self) -> None:
        if self._reporter is not None:
            self._reporter.repeat()

    def permissions_changed(self) -> None:
        if self.revoked_at == math.inf and len(self._authorizer.revocations):
            self.revoked_at = time.monotonic()

    def login_ended(self) -> None:
        self.failure = self._agent.credentials.login_error

    def __getattr__(self, name: str) -> Callable[..., None]:
        """Ignore all other tracker events, which concern only the disk and pieces."""
        if not hasattr(TrackerEvents, name):
            raise AttributeError(name)
        return lambda *_: None
