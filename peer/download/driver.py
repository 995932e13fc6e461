"""The driver of one download: connects the scheduler, which decides, with the network and the disk.

The runner (`runner.py`) creates and runs the driver. The scheduler (`strategy/scheduler.py`) takes events and returns
actions, for example "request piece 7 from this peer". The driver performs these actions and reports the results to the
scheduler as events. Connections and the trackers' events reach the scheduler through `feed`. The driver also counts what each
peer has sent. `storage/part_store.py` checks and writes the pieces, in threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Executor
from typing import Final, Protocol, TypeVar

import msgspec
from msgspec import Struct

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait
from peer.bitfield import PieceSet, to_wire
from peer.errors import is_disk_full
from peer.storage.part_files import piece_buffer
from peer.storage.part_store import DiskError
from peer.strategy import events as ev
from peer.strategy.bandwidth import RateLimiter
from peer.strategy.events import Failure, Fault, WaitReason
from peer.strategy.scheduler import PieceScheduler
from peer.swarm.client import Endpoint, FetchError, PeerClient, Request, Response
from peer.swarm.connections import SwarmConnections
from peer.swarm.messages import NextBody, swarm_path
from peer.swarm.swarm import Swarm

log = logging.getLogger("trimaran.peer.download")

SYNC_SECONDS: Final = 2.0
SPARE_BYTES_MAX: Final = (
    8 << 20
)  # in buffers that are used again, because new memory costs a page fault for each page
FAILURES_SHOWN_MAX: Final = 3  # of connections, in one message
NOBODY_RUNS: Final = "no peer that has this file is running"
ONLY_WRONG_PIECES: Final = "the peers that have this file sent wrong pieces, and are not asked again"


class PieceWriter(Protocol):
    """Checks and writes the pieces of a download: `PartStore` or `SelectedFiles`. The methods block."""

    unsynced_bytes_max: int

    def check_and_write(self, index: int, piece: memoryview) -> bool: ...
    def sync(self) -> None: ...


class Contribution(msgspec.Struct):
    """The verified pieces that one peer has sent since the download was last started."""

    bytes: int = 0
    pieces: int = 0
    user: str = ""


class RetryAfter(Struct):
    """The field of the body of a 429 that the driver needs."""

    retry_after_seconds: float = 1.0


class DownloadDriver:
    """Call `start`, wait for `done`, then call `stop`. `done` raises the error if writing to the disk failed. For use
    in the event loop only."""

    def __init__(
        self,
        *,
        peer_id: str,
        swarm: Swarm,
        part: PieceWriter,
        group: str,
        peer_client: PeerClient,
        memory_bytes: int,
        executor: Executor,
        connections: SwarmConnections,
        token: Callable[[str], str | None],
        limiter: RateLimiter,
        find_peers: Callable[[DownloadDriver], None],
        report: Callable[[DownloadDriver, str, Fault], None],
        announce: Callable[[Swarm], None],
        unwanted: PieceSet = 0,
    ) -> None:
        layout = swarm.manifest.layout
        self.swarm = swarm
        self.group = group
        self.scheduler = PieceScheduler(
            peer_id=peer_id,
            pieces=layout.pieces,
            piece_bytes=layout.piece_bytes,
            size_bytes=layout.size_bytes,
            have=swarm.have | unwanted,
            budget_pieces=max(2, memory_bytes // layout.piece_bytes),
        )
        self.sources: dict[str, Contribution] = {}
        self.received_bytes = 0
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._part = part
        self._synced_bytes = 0
        self._spare_buffers: deque[memoryview] = deque(maxlen=SPARE_BYTES_MAX // layout.piece_bytes)
        self._must_sync = asyncio.Event()
        self._peer_client = peer_client
        self._executor = executor
        self._connections = connections
        self._token = token
        self.own_limiter = RateLimiter()  # for this download alone
        self._limiters = [limiter, self.own_limiter]
        self._find_peers = find_peers
        self._report = report
        self._announce = announce
        self._requests: dict[int, asyncio.Task[None]] = {}
        self._writes: set[asyncio.Task[None]] = set()  # pieces being checked and written
        self._complaints: dict[str, asyncio.Lock] = {}  # by peer: it is told of one wrong piece at a time
        self._loop = asyncio.get_running_loop()
        self._next_step: asyncio.Handle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._syncer: asyncio.Task[None] | None = None
        self.is_stopped = False
        self.is_held = False  # by the runner: it keeps its connections, but has no budget for requests

    # --- start and stop -------------------------------------------------------------------------

    def start(self) -> None:
        self._syncer = asyncio.create_task(self._sync_regularly())
        for connection in self.swarm.connections.values():
            self.feed(ev.Connected(connection.peer_id, connection.have, connection.addresses))
        self._schedule_step()

    async def stop(self) -> None:
        """End all requests, and wait for the threads that still use the part. Written pieces stay on the disk."""
        self.is_stopped = True
        for handle in (self._next_step, self._timer):
            if handle is not None:
                handle.cancel()
        for request in list(self._requests.values()):
            request.cancel()
        await cancel_and_wait(self._syncer)
        await asyncio.gather(*self._requests.values(), *self._writes, return_exceptions=True)
        self._spare_buffers.clear()

    # --- events and actions ---------------------------------------------------------------------

    def feed(self, event: ev.Event) -> None:
        """Report an event to the scheduler."""
        if self.is_stopped:
            return
        if self.scheduler.feed(event, self._loop.time()):
            self._schedule_step()

    def on_connected(self, peer_id: str, addresses: tuple[str, ...], have: PieceSet, user: str) -> None:
        self._source(peer_id).user = user
        self.feed(ev.Connected(peer_id, have, addresses))

    def ask_first(self, seeders: Iterable[t.SwarmPeer]) -> None:
        """Request the first pieces from seeders that just sent the manifest, without waiting for a connection to them."""
        for seeder in seeders:
            addresses = tuple(seeder.addresses)
            self.on_connected(seeder.peer_id, addresses, self.swarm.all_pieces, seeder.user)
            self._connections.open(self.swarm, self.group, Endpoint(seeder.peer_id, addresses))

    @property
    def waiting(self) -> WaitReason | None:
        """Why no piece arrives; None while pieces arrive."""
        return self.scheduler.wait_reason

    @property
    def has_source(self) -> bool:
        """Whether a connected peer has a missing piece."""
        return self.waiting in (None, WaitReason.BUSY, WaitReason.REFUSED)

    @property
    def wait_message(self) -> str:
        """Why no piece arrives, for the user; "" while pieces arrive."""
        reason = self.waiting
        if reason is None:
            return ""
        if reason is WaitReason.NO_PEERS and not self.scheduler.has_listed_peers:
            return ONLY_WRONG_PIECES if self.swarm.banned else NOBODY_RUNS
        failures = list(self.swarm.connect_failures.values())[-FAILURES_SHOWN_MAX:]
        if reason in (WaitReason.NO_PEERS, WaitReason.NO_PEERS_NO_TRACKER) and failures:
            return f"{reason.value} ({'; '.join(failures)})"
        return reason.value

    def bytes_per_second(self) -> float:
        return self.scheduler.bytes_per_second(self._loop.time())

    def _source(self, peer_id: str) -> Contribution:
        return self.sources.setdefault(peer_id, Contribution())

    def _schedule_step(self) -> None:
        if self._next_step is None and not self.is_stopped:
            self._next_step = self._loop.call_soon(self._step)

    def _step(self) -> None:
        self._next_step = None
        if self.is_stopped:
            return
        for action in self.scheduler.actions(self._loop.time()):
            self._perform(action)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.scheduler.wake_at is not None:
            self._timer = self._loop.call_at(self.scheduler.wake_at, self._step_at_time)

    def _step_at_time(self) -> None:
        self._timer = None
        self._schedule_step()

    def _perform(self, action: ev.Action) -> None:
        match action:
            case ev.RequestPiece() | ev.RequestNext():
                task = self._requests[action.request] = asyncio.create_task(self._fetch(action))
                task.add_done_callback(lambda _: self._requests.pop(action.request, None))
            case ev.CancelRequest():
                if (request := self._requests.get(action.request)) is not None:
                    request.cancel()
            case ev.PushHave():
                self._connections.push_have(self.swarm)
                self._announce(self.swarm)
            case ev.Connect():
                self._connections.open(self.swarm, self.group, Endpoint(action.peer_id, action.addresses))
            case ev.DropPeer():
                if action.banned:
                    self.swarm.banned.add(action.peer_id)
                self._connections.drop_peer(self.swarm, action.peer_id)
                log.info("left peer %s: %s", action.peer_id, action.reason)
            case ev.ReportPeer():
                self._report(self, action.peer_id, action.fault)
            case ev.FindPeers():
                self._find_peers(self)
                # A peer that refused a piece may have it again. Its connection tells of each piece only once.
                for connection in self.swarm.connections.values():
                    self.feed(ev.Have(connection.peer_id, connection.have))
            case ev.Done():
                if not self.done.done():
                    self.done.set_result(None)

    # --- pieces ---------------------------------------------------------------------------------

    async def _fetch(self, action: ev.RequestPiece | ev.RequestNext) -> None:
        try:
            index, piece = await self._request(action)
        except FetchError as fault:
            self.feed(ev.PieceFailed(action.request, fault.failure, fault.retry_after_seconds))
            return
        self.feed(ev.PieceArrived(action.request))
        # In a separate task, so that the piece is not lost if the request is cancelled now.
        write = asyncio.create_task(self._check_and_write(action, index, piece))
        self._writes.add(write)
        write.add_done_callback(self._writes.discard)

    async def _request(self, action: ev.RequestPiece | ev.RequestNext) -> tuple[int, memoryview]:
        """Request a piece from a peer. Return its index and its bytes. Raises FetchError."""
        token = self._token(self.group)
        if token is None:
            raise FetchError(Failure.REFUSED)
        layout, manifest_id, body = self.swarm.manifest.layout, self.swarm.manifest_id, None
        if isinstance(action, ev.RequestPiece):
            path, want = swarm_path(manifest_id, f"pieces/{action.index}"), 1 << action.index
        else:
            path, want = swarm_path(manifest_id, "next"), action.want
            body = msgspec.msgpack.encode(NextBody(to_wire(want, layout.pieces)))

        def buffer(answer: Response) -> memoryview:
            if answer.piece is None or answer.piece < 0 or not want >> answer.piece & 1:
                raise FetchError(Failure.MALFORMED, "a piece that was not asked for")
            self.feed(ev.PieceStarted(action.request, answer.piece))
            length, spare = layout.piece_length(answer.piece), self._spare_buffers
            return spare.pop() if spare and len(spare[-1]) == length else piece_buffer(length)

        def received(count: int) -> None:
            self.feed(ev.BytesArrived(action.request, count))

        endpoint = Endpoint(action.peer_id, self.scheduler.addresses_of(action.peer_id))
        request = Request(path, token, buffer, body, received, self._limiters)
        answer = await self._peer_client.request(endpoint, request)
        if answer.status != 200:
            raise _refusal(answer)
        assert answer.piece is not None, "`buffer` has checked it"
        return answer.piece, answer.body

    async def _check_and_write(
        self, action: ev.RequestPiece | ev.RequestNext, index: int, piece: memoryview
    ) -> None:
        try:
            is_right = await self._loop.run_in_executor(
                self._executor, self._part.check_and_write, index, piece
            )
        except Exception as error:  # a disk error or a defect; both end the download
            self.feed(ev.PieceFailed(action.request, Failure.LOCAL))
            self._fail(error)
            return
        self._spare_buffers.append(piece)
        if not is_right:
            log.warning("peer %s sent a wrong piece %d of %s", action.peer_id, index, self.swarm.manifest_id)
            if await self._is_damaged_at_sender(action.peer_id, index):
                self.feed(ev.PieceFailed(action.request, Failure.DAMAGED))
            else:
                self.feed(ev.PieceWrong(action.request))
            return
        self.received_bytes += len(piece)
        if self.received_bytes - self._synced_bytes >= self._part.unsynced_bytes_max:
            self._must_sync.set()
        source = self._source(action.peer_id)
        source.bytes += len(piece)
        source.pieces += 1
        self.swarm.add_pieces(1 << index)
        self.feed(ev.PieceVerified(action.request, index))

    async def _is_damaged_at_sender(self, peer_id: str, index: int) -> bool:
        """Tell a peer that it sent a wrong piece. Return whether it found the fault on its own disk. If it insists or does
        not answer, it counts as malicious."""
        token = self._token(self.group)
        if token is None:
            return False
        path = swarm_path(self.swarm.manifest_id, f"wrong/{index}")
        request = Request(path, token, _no_body, b"")
        async with self._complaints.setdefault(peer_id, asyncio.Lock()):
            try:
                answer = await self._peer_client.request(
                    Endpoint(peer_id, self.scheduler.addresses_of(peer_id)), request
                )
            except FetchError:
                return False
        return answer.status == 204

    async def _sync_regularly(self) -> None:
        """Sync the part every few seconds, and after many bytes. So a power failure loses few pieces, and little is
        left to sync at the end of the download."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SYNC_SECONDS):
                    await self._must_sync.wait()
            self._must_sync.clear()
            if self._synced_bytes == self.received_bytes:
                continue
            self._synced_bytes = self.received_bytes
            try:
                await finish_even_if_cancelled(asyncio.to_thread(self._part.sync))
            except OSError as error:
                # If the last piece has arrived, `done` is set already. Then the completion fails, because the part
                # reports this error again.
                self._fail(DiskError(f"syncing failed: {error.strerror}", full=is_disk_full(error)))
                return

    def _fail(self, error: Exception) -> None:
        if not self.done.done():
            self.done.set_exception(error)


def _no_body(answer: Response) -> memoryview:
    raise FetchError(Failure.MALFORMED, "an answer that was not asked for")


def _refusal(answer: Response) -> FetchError:
    """Return the error for an answer without a piece."""
    match answer.status:
        case 204:
            return FetchError(Failure.NOTHING_TO_CHOOSE)
        case 401 | 403:
            return FetchError(Failure.REFUSED)
        case 404:
            return FetchError(Failure.NOT_HELD)
        case 410:
            return FetchError(Failure.WITHDRAWN)
        case 429 | 503:
            try:
                seconds = msgspec.json.decode(answer.body, type=RetryAfter)
            except msgspec.DecodeError:
                seconds = RetryAfter()
            return FetchError(Failure.BUSY, "", min(max(seconds.retry_after_seconds, 0.01), 60.0))
        case _:
            return FetchError(Failure.MALFORMED)


T = TypeVar("T")


async def finish_even_if_cancelled(work: Awaitable[T], hurry: Callable[[], object] = lambda: None) -> T:
    """Return the result of `work`. If the caller is cancelled, call `hurry`, wait for the end of `work`, and then raise
    CancelledError. For work in a thread, which cannot be cancelled."""
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        hurry()
        await asyncio.gather(task, return_exceptions=True)
        raise
