"""One computer of the fleet: the product's own sign-in, tracker agent, peer discovery and reporter, without disk and pieces.

`crowd.py` runs many of them in one process. `Computer` stands in for the engine (`peer/session/engine.py`): it gets the
agent's events, and for each new version it makes the calls that a follower's download makes.
"""

from __future__ import annotations

import asyncio
import math
import random
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar, cast

from aiohttp import web
from aiohttp.client_proto import ResponseHandler

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait
from cluster.client.errors import TrackerError
from peer.download.download import DownloadContext
from peer.download.driver import DownloadDriver
from peer.download.peer_discovery import PeerDiscovery
from peer.errors import is_refusal
from peer.follow.reporter import FileStanding, Findings, Reporter
from peer.home.home import Home
from peer.home.records import ShareKey
from peer.session.accounts import AccountSession
from peer.settings import DEFAULT_TIMINGS, PeerSettings, Timings
from peer.sharing.listener import LimitedServer
from peer.swarm.authorization import Authorizer
from peer.swarm.cluster_clock import ClusterClock
from peer.tracker.agent import TrackerAgent
from peer.tracker.events import TrackerEvents
from state_machine.names import ANY_KEY
from trimaran.errors import UnavailableError

GROUP = "crew"

T = TypeVar("T")

_HEARTBEAT = re.compile(rb"[0-9a-f]+\r\n: hb\nid: \d+\n\n\r\n")  # as a chunk of HTTP
_EVENT = re.compile(rb'\{"type":"[a-z_.]+","path"')
# The callbacks of a connection run in the context of the task that opened it.
_counts: ContextVar[Counter[str]] = ContextVar("counts")


def count_what_arrives() -> None:
    """From now on, count all that HTTP clients of this process receive: with headers, and without the frames of TLS."""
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


async def patiently(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call until the trackers answer it, as a follower does. Raises their refusal."""
    while True:
        try:
            return await call()
        except TrackerError as error:
            if is_refusal(error):
                raise
        except UnavailableError:
            pass
        await asyncio.sleep(random.uniform(0.5, 1.5))


class _Driver:
    """What `PeerDiscovery` needs of a download."""

    def __init__(self, key: ShareKey) -> None:
        self.group = key.group
        self.swarm = SimpleNamespace(manifest_id=key.manifest_id, known_names=[key.name], connections={})
        self.has_source = False  # it has not connected to a peer yet
        self.received_bytes = 0
        self.is_held = False
        self.has_peers = False

    def note_computer(self, peer: t.SwarmPeer) -> None:
        pass

    def feed(self, event: object) -> None:
        self.has_peers = True


class Computer:
    """Real computers have a processor each. These share one, so they ask the trackers only while they have a `turn`."""

    def __init__(self, settings: PeerSettings, turn: asyncio.Semaphore) -> None:
        home = Home(settings.home)
        home.state_file = Path(":memory:")
        self._account = AccountSession(settings, home)
        self._turn = turn
        self._tasks: set[asyncio.Task[Any]] = set()
        self._files: dict[str, FileStanding] = {}  # by name
        self._revision = 0  # at which the group had these files
        self._reporter: Reporter | None = None  # None: it follows nothing
        self._download_seconds_max = 0.0
        self.counts: Counter[str] = Counter()
        self.failure: BaseException | None = None
        self.acknowledged: set[str] = set()  # ids of the manifests that the trackers know it to have
        self.revoked_at = math.inf  # when it first knew a revocation, by the monotonic clock

    async def sign_in(self, access_key: str) -> None:
        _counts.set(self.counts)
        await patiently(lambda: self._account.login(ANY_KEY, access_key))
        identity = self._account.identity

        async def say_hello(_: web.BaseRequest) -> web.Response:
            return web.json_response({"peer_id": identity.peer_id})

        self._server = LimitedServer(say_hello, tls=identity.server_context())
        _, port = await self._server.listen("127.0.0.1", 0)
        self._address = f"https://127.0.0.1:{port}"

    async def start(self) -> None:
        """Return when it has a token, and the trackers know its address."""
        _counts.set(self.counts)
        identity, clock = self._account.identity, ClusterClock()
        assert identity.sign_in is not None
        self._client = self._account.tracker_client().as_session(identity.sign_in.session)
        self._authorizer = Authorizer(wall_ms=clock.now_ms)
        self._agent = agent = TrackerAgent(
            client=self._client,
            identity=identity,
            database=self._account.database,
            authorizer=self._authorizer,
            clock=clock,
            events=cast(TrackerEvents, self),
            user=identity.sign_in.user,
            # These checks send nothing, and would take a quarter of the time of thousands of idle peers.
            timings=Timings(tracker_check_seconds=10.0),
        )
        self._discovery = PeerDiscovery(identity.peer_id, self._client, agent, self._run_in_background)
        agent.announcer.own_addresses = [self._address]
        agent.announcer.on_announced = lambda answer: self.counts.update(lost_leases=int(answer.whole_wanted))
        await agent.credentials.try_to_certify()
        await patiently(lambda: agent.ensure_token(GROUP))
        await agent.start()
        await patiently(agent.announcer.flush)

    def follow(self, download_seconds_max: float) -> None:
        """Get each new version from now on. A download takes a random time, up to that one."""
        self._download_seconds_max = download_seconds_max
        if self._reporter is None:
            _counts.set(self.counts)
            account = self._account
            context = SimpleNamespace(
                timings=Timings(),
                client=self._client,
                database=account.database,
                peer_id=account.identity.peer_id,
                records_owner=ANY_KEY,
            )
            self._reporter = Reporter(cast(DownloadContext, context))
            self._run_in_background(self._reporter.keep_reporting([GROUP]))
            self._report()

    def _report(self) -> None:
        if self._reporter is not None:
            self._reporter.note(GROUP, Findings(self._revision, dict(self._files)))

    async def stop(self) -> None:
        _counts.set(self.counts)
        await cancel_and_wait(*self._tasks)
        await self._agent.stop(leaving=True)

    async def offer(self, keys: list[ShareKey]) -> None:
        """Return when the trackers have acknowledged that this computer has these versions."""
        for key in keys:
            self._agent.announcer.announce(key, complete=True)
        await patiently(self._agent.announcer.flush)
        self.acknowledged.update(key.manifest_id for key in keys)

    async def _download(self, file: t.FileView) -> None:
        key = ShareKey(GROUP, file.name, file.manifest_id)
        driver = _Driver(key)
        async with self._turn:
            # The download manager asks for the version, and the fetcher for the peers that have its manifest.
            await patiently(lambda: self._client.show_file(GROUP, key.name))
            while not driver.has_peers:
                swarm = await patiently(
                    lambda: self._client.show_swarm(GROUP, key.name, manifest_id=key.manifest_id)
                )
                self._discovery.add_peers(cast(DownloadDriver, driver), swarm.peers)
                await asyncio.sleep(0.0 if driver.has_peers else DEFAULT_TIMINGS.peer_retry_seconds)
            self._agent.announcer.announce(key, complete=False)
            self._discovery.find(cast(DownloadDriver, driver))
            await patiently(self._agent.announcer.flush)
        await asyncio.sleep(random.uniform(0, self._download_seconds_max))
        async with self._turn:
            self._files[file.name] = FileStanding(file.shared_at, file.version, "done")
            self._report()
            await self.offer([key])

    def _run_in_background(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        def ended(task: asyncio.Task[T]) -> None:
            self._tasks.discard(task)
            self.failure = self.failure or (None if task.cancelled() else task.exception())

        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(ended)
        return task

    # --- events of trackers (TrackerEvents) -----------------------------------------------------

    def file_published(self, file: t.FileView) -> None:
        self._take([file], self._agent.cache.file_revisions[GROUP])

    def files_listed(self, group: str, listed: t.FilesAnswer) -> None:
        self._take(listed.files, listed.revision)

    def _take(self, files: list[t.FileView], revision: int) -> None:
        self._revision = revision
        for file in files if self._reporter is not None else ():
            if file.name not in self._files or self._files[file.name].version != file.version:
                self._files[file.name] = FileStanding(file.shared_at, file.version, "fetching")
                self._run_in_background(self._download(file))
        self._report()

    def trackers_reachable(self) -> None:
        if self._reporter is not None:
            self._reporter.doubt()

    def rights_changed(self) -> None:
        if self.revoked_at == math.inf and len(self._authorizer.revocations):
            self.revoked_at = time.monotonic()

    def session_ended(self) -> None:
        self.failure = self._agent.credentials.session_error

    def __getattr__(self, name: str) -> Callable[..., None]:
        """All other events concern the disk and the pieces."""
        if not hasattr(TrackerEvents, name):
            raise AttributeError(name)
        return lambda *_: None
