"""The download scheduler: a sans-I/O state machine that turns events into the actions a download needs next.

This module dispatches events and handles failures:

- The piece of a failed request becomes free at once, so another peer can be asked for it.
- A peer that sends a corrupt piece is banned from the swarm. A peer that detects the damage itself and omits
  the data is not, and the piece is fetched elsewhere.
- While the trackers are unreachable, the download continues with the known peers.

Times are monotonic seconds. `picker.order` is set only for a *streaming read*: a download that wants only the
pieces that a reader asks for, and never finishes.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final, assert_never

from peer.bitfield import PieceSet, mask_from_indices
from peer.strategy import events as ev
from peer.strategy.bandwidth import RateMeter
from peer.strategy.events import Action, Event, Misbehavior, RequestFailure, WaitReason
from peer.strategy.open_requests import OpenRequests
from peer.strategy.peer_list import PeerList
from peer.strategy.peer_stats import SourcePeer
from peer.strategy.piece_picker import PiecePicker
from peer.strategy.request import Request, Stage
from peer.strategy.request_planner import RequestPlanner

CHECK_SECONDS: Final = 0.25  # The interval between checks for stalled requests.
# The requests that a streaming read may open at once with unmeasured peers. It often ends before a pipeline has grown.
READ_PIPELINE_DEPTH: Final = 8
FIND_PEERS_SECONDS: Final = 2.0
FIND_PEERS_SECONDS_MAX: Final = 30.0
REPORT_AFTER_STALLS: Final = 2
REPORT_AFTER_DISCONNECTS: Final = 6
DROP_AFTER_MALFORMED_ANSWERS: Final = 3
REJECTED_SECONDS_MIN: Final = 1.0  # The minimum backoff after a rejection or a malformed response.
# A download that will finish within this time opens no new connections. In a large swarm, each new seeder
# would otherwise be flooded by downloads that are nearly done.
CONNECTION_SECONDS_MIN: Final = 2.0
# How long all connected peers may lack the needed pieces before they start being replaced. In a new swarm,
# every peer lacks them at first.
USELESS_SECONDS_MAX: Final = 2.0
# After this long without a verified piece, the download looks for other peers, whatever the connected peers
# advertise. Partial data does not count, because a hostile peer could trickle bytes.
STARVED_SECONDS: Final = 10.0
# These events rarely enable a new request, so the driver need not call `actions` after each.
MINOR_EVENTS: Final = frozenset({ev.BytesArrived, ev.PieceStarted, ev.Have})


class PieceScheduler:
    """The scheduler of one download.

    `have` is the set of verified pieces on disk. `budget_pieces` limits the pieces in memory. `rng` breaks ties,
    and must be seeded differently on each peer.
    """

    def __init__(
        self,
        *,
        peer_id: str,
        pieces: int,
        piece_bytes: int,
        size_bytes: int,
        have: PieceSet = 0,
        budget_pieces: int = 32,
        rng: random.Random | None = None,
    ) -> None:
        self._piece_bytes = piece_bytes
        self._rng = rng or random.Random()  # noqa: S311 - only breaks ties
        self._actions: list[Action] = []
        self.picker = PiecePicker(pieces, have, self._rng)
        self.peers = PeerList(peer_id, self.picker, self._rng, self._actions)
        self.requests = OpenRequests(self.picker, self.peers, piece_bytes, size_bytes, self._actions)
        self._planner = RequestPlanner(self.picker, self.peers, self.requests, piece_bytes, budget_pieces)
        self._unannounced: PieceSet = 0  # Verified pieces that have not been announced yet.
        self._check_at = 0.0  # When to check for stalled requests next.
        self._find_peers_at = 0.0  # The earliest time for the next `FindPeers`.
        self._find_peers_seconds = FIND_PEERS_SECONDS  # The backoff after that, which grows with each one.
        self._progress = RateMeter()  # The rate of verified bytes.
        self._progress_at = 0.0  # When the latest piece was verified.
        # When to start replacing peers that have no needed piece. None unless that is why the download waits.
        self._replace_useless_at: float | None = None
        self._starved_at: float | None = None  # The deadline for the next piece. None restarts the timer.
        self._replace_idle_at = 0.0  # When a starved download may next replace a peer that is in backoff.
        self._has_valid_token = True
        self._has_tracker = True
        self.wait_reason: WaitReason | None = None  # Why no request is open.
        self._is_done_reported = False
        self.wake_at: float | None = 0.0  # When to call `actions` even without an event. None means no timer.
        self.duplicate_pieces = 0  # Pieces that a peer sent, or started to send, redundantly.

    # ---- The driver's interface ----

    def feed(self, event: Event, now: float) -> bool:
        """Handle one event. Return True if `actions` should be called now; otherwise `wake_at` is soon enough."""
        candidates = len(self.peers.candidates)
        self._handle(event, now)
        return (
            type(event) not in MINOR_EVENTS or bool(self._actions) or len(self.peers.candidates) > candidates
        )

    def actions(self, now: float) -> list[Action]:
        """Return the actions to execute now, in order, and update `wake_at`."""
        if not self.picker.is_complete:
            self._check_requests(now)
            if self._has_valid_token:
                self._planner.make_requests(now)
                self._open_connections(now)
        if self._unannounced:
            self._actions.append(ev.PushHave(self._unannounced))
            self._unannounced = 0
        if self.picker.is_complete:
            self._report_done()
        else:
            self._find_peers_if_needed(now)
        self.wake_at = self._next_wake(now)
        actions = self._actions.copy()
        self._actions.clear()
        return actions

    def spare(self, is_spared: Callable[[str], bool]) -> None:
        """Avoid the peers whose ids pass this test, as long as other seeders are much faster."""
        self._planner.may_spare = is_spared

    @property
    def has_listed_peers(self) -> bool:
        """Whether the trackers or PEX currently list any peer in the swarm."""
        return any(source.is_listed for source in self.peers.sources.values())

    def peer_addresses(self, peer_id: str) -> tuple[str, ...]:
        """Return a peer's addresses, most reliable first. The result is empty for an unknown peer."""
        source = self.peers.get(peer_id)
        return source.all_addresses if source is not None else ()

    # ---- Events ----

    def _handle(self, event: Event, now: float) -> None:
        match event:
            case (
                ev.BytesArrived()
                | ev.PieceStarted()
                | ev.PieceArrived()
                | ev.PieceCorrupt()
                | ev.PieceFailed()
            ):
                if (request := self.requests.get(event.request)) is not None:
                    self._handle_response(request, event, now)
            case ev.PieceVerified():
                self._on_piece_verified(event, now)
            case ev.Have():
                self._on_have(event)
            case ev.PeerJoined():
                self.peers.peer_joined(event, now)
            case ev.PeerLeft():
                self.peers.peer_left(event.peer_id)
            case ev.Connected():
                self.peers.on_connected(event)
                self._find_peers_seconds = FIND_PEERS_SECONDS
            case ev.Disconnected():
                self._on_disconnected(event, now)
            case ev.BudgetChanged():
                self._planner.set_budget(event.pieces, event.bytes_per_second)
            case ev.Wanted():
                self._on_wanted(event, now)
            case ev.NetworkChanged():
                for source in self.peers.sources.values():
                    self._start_over(source, now)
                self._find_peers_at = now
                self._find_peers_seconds = FIND_PEERS_SECONDS
            case ev.PeerMoved():
                if (moved := self.peers.get(event.peer_id)) is not None:
                    moved.addresses = event.addresses
                    self._start_over(moved, now)
            case ev.TrackersUnreachable():
                self._has_tracker = False
            case ev.TrackersReachable():
                self._has_tracker = True
                self._find_peers_at = now
                self._find_peers_seconds = FIND_PEERS_SECONDS
            case ev.TokenExpired():
                self._has_valid_token = False
            case ev.TokenRenewed():
                self._on_token_renewed(now)
            case _:
                assert_never(event)

    def _start_over(self, source: SourcePeer, now: float) -> None:
        """Cancel a peer's open requests without counting them as failures, and end its backoffs."""
        for request in list(source.requests.values()):
            if request.stage is not Stage.CHECKING:
                self.requests.cancel(request, now)
        self.peers.end_backoffs(source, now)

    def _on_disconnected(self, event: ev.Disconnected, now: float) -> None:
        source = self.peers.get(event.peer_id)
        if source is not None and event.leaving:
            for request in list(source.requests.values()):
                if request.stage is Stage.REQUESTED:  # A response that has started may still complete.
                    self.requests.cancel(request, now)
        self.peers.on_disconnected(event, now)

    def _on_have(self, event: ev.Have) -> None:
        source = self.peers.get(event.peer_id)
        if source is None or not self.peers.add_pieces(source, event.pieces):
            return
        if source.has_pipeline_capacity(self._piece_bytes, self.peers.connection_count):
            self.peers.candidates.add(source.peer_id)

    def _handle_response(self, request: Request, event: Event, now: float) -> None:
        source = self.peers[request.peer_id]
        match event:
            case ev.BytesArrived():
                self.requests.bytes_arrived(request, event.count, now)
            case ev.PieceStarted():
                self._on_piece_started(source, request, event.index, now)
            case ev.PieceArrived():
                self.requests.piece_arrived(request, now)
            case ev.PieceCorrupt():
                self.peers.report(source, Misbehavior.BAD_PIECE)
                self._drop_peer(source, now, "it sent a wrong piece", banned=True)
            case ev.PieceFailed():
                self._on_piece_failed(source, request, event, now)

    def _on_piece_started(self, source: SourcePeer, request: Request, index: int, now: float) -> None:
        if request.is_latency_probe:
            source.latency.add(now - request.requested_at, now)
            request.is_latency_probe = False
        request.mark_received(now)
        if request.index == index:  # The peer sends the piece that was requested.
            return
        # Otherwise this must be a `RequestNext`, and the peer must have chosen one of the wanted pieces.
        is_valid_choice = request.index is None and index >= 0 and request.wanted >> index & 1
        if not is_valid_choice:
            self.requests.cancel(request, now)
            self._on_malformed_response(source, now)
        elif self._is_duplicate(index):
            self.duplicate_pieces += 1
            self.requests.cancel(request, now)
        else:
            # None of the other requests for this piece has started to arrive.
            self._cancel_requests_for(index, now)
            self.requests.peer_chose(request, index)

    def _is_duplicate(self, index: int) -> bool:
        """Return whether a piece is already present, or is arriving from another peer."""
        return self.picker.has(index) or any(
            request.stage is not Stage.REQUESTED for request in self.requests.for_piece(index)
        )

    def _on_piece_verified(self, event: ev.PieceVerified, now: float) -> None:
        # The piece is written, so it counts even if its request was cancelled during the verification.
        request = self.requests.get(event.request)
        is_new = self.picker.add_piece(event.index)
        if is_new:
            self._unannounced |= 1 << event.index
            self._cancel_requests_for(event.index, now, keep=request)
        if request is None:
            return
        self.requests.piece_arrived(request, now)  # Does nothing if `PieceArrived` was already reported.
        self.requests.end(request, now)
        if is_new:
            self._progress.busy(request.requested_at)
            self._progress.add(request.length_bytes, now)
            self._progress_at, self._starved_at = now, None
            self.peers.piece_verified(request.peer_id, request.length_bytes, now)
        else:
            self.duplicate_pieces += 1

    def _cancel_requests_for(self, index: int, now: float, keep: Request | None = None) -> None:
        for request in self.requests.for_piece(index):
            if request is not keep:
                self.requests.cancel(request, now)

    def _on_piece_failed(
        self, source: SourcePeer, request: Request, event: ev.PieceFailed, now: float
    ) -> None:
        self.requests.end(request, now)
        match event.failure:
            case RequestFailure.BUSY:
                source.record_busy(now, self._rng, event.retry_after_seconds)
            case RequestFailure.NOTHING_TO_CHOOSE:
                source.can_choose = False
            case RequestFailure.PIECE_MISSING:
                if request.index is not None:
                    self.peers.remove_piece(source, request.index)
                source.can_choose = False
                source.request_failed(now, self._rng)
            case RequestFailure.CHUNKS_MISSING:
                source.has_sent_part = True
                if request.index is not None:
                    self.peers.remove_piece(source, request.index)
            case RequestFailure.TRUNCATED:
                source.has_sent_part = True
                source.pipeline_depth_max = 1  # Parallel requests would only wait for the same disk.
            case RequestFailure.REJECTED:
                # All open requests have the same token, so their rejections count as one.
                if not source.is_rejecting or source.available_at <= now:
                    source.request_failed(now, self._rng, REJECTED_SECONDS_MIN)
                source.is_rejecting = True
            case RequestFailure.STALLED:
                self._request_stalled(source, now)
            case RequestFailure.DISCONNECTED:
                source.request_failed(now, self._rng)
                if source.failures == REPORT_AFTER_DISCONNECTS:
                    self.peers.report(source, Misbehavior.UNREACHABLE)
            case RequestFailure.MALFORMED:
                self._on_malformed_response(source, now)

    def _on_malformed_response(self, source: SourcePeer, now: float) -> None:
        source.request_failed(now, self._rng, REJECTED_SECONDS_MIN)
        if source.failures >= DROP_AFTER_MALFORMED_ANSWERS:
            self._drop_peer(source, now, "its responses do not follow the protocol")

    def _request_stalled(self, source: SourcePeer, now: float) -> None:
        source.request_failed(now, self._rng)
        if source.failures >= REPORT_AFTER_STALLS:
            self.peers.report(source, Misbehavior.STALLED)

    def _drop_peer(self, source: SourcePeer, now: float, reason: str, *, banned: bool = False) -> None:
        for request in list(source.requests.values()):
            self.requests.cancel(request, now)
        self.peers.drop(source, now, reason, banned=banned)

    def _on_wanted(self, event: ev.Wanted, now: float) -> None:
        requested = mask_from_indices(request.index for request in self.requests if request.index is not None)
        self.picker.want(event.pieces, requested)
        for source in self.peers.connected():
            source.pipeline_depth_min = max(1, READ_PIPELINE_DEPTH // self.peers.connection_count)
        for request in self.requests:
            # A piece that has arrived is still verified, so that a malicious sender is detected.
            if request.index not in event.pieces and request.stage is not Stage.CHECKING:
                self.requests.cancel(request, now)
        self.peers.add_all_candidates()

    def _on_token_renewed(self, now: float) -> None:
        self._has_valid_token = True
        for source in self.peers.sources.values():
            if source.is_rejecting:
                source.is_rejecting = False
                source.failures = 0
                source.available_at = now
        self.peers.connect_at = now
        self.peers.add_all_candidates()

    # ---- Steps of `actions` ----

    def _check_requests(self, now: float) -> None:
        """Cancel stalled requests, a few times each second."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_SECONDS
        self._planner.measure(now)
        for request in self._planner.stalled_requests(now):
            self.requests.cancel(request, now)
            self._request_stalled(self.peers[request.peer_id], now)

    def _open_connections(self, now: float) -> None:
        if self.peers.connect_at is None or self.peers.connect_at > now:
            return
        is_progressing = self.peers.connection_count and now - self._progress_at < CONNECTION_SECONDS_MIN
        missing_bytes = self.picker.missing * self._piece_bytes
        ends_soon = missing_bytes < self._progress.bytes_per_second(now) * CONNECTION_SECONDS_MIN
        if is_progressing and ends_soon and self.picker.order is None:
            self.peers.connect_at = now + CHECK_SECONDS  # Check again later, in case the download slows down.
        else:
            self.peers.open_connections(now)

    def _report_done(self) -> None:
        self.wait_reason = None
        # A streaming read is never done, because it may ask for more pieces.
        if not self._is_done_reported and self.picker.order is None:
            self._is_done_reported = True
            self._actions.append(ev.Done())

    def _find_peers_if_needed(self, now: float) -> None:
        """Update `wait_reason`, replace unhelpful connections, and ask the trackers for more peers.

        The trackers are asked, with backoff, while the download is waiting, is starved, or has fewer than two
        connections.
        """
        self.wait_reason = None if self.requests else self._find_wait_reason()

        if self.wait_reason is not WaitReason.PIECES_MISSING:
            self._replace_useless_at = None
        elif self._replace_useless_at is None:
            self._replace_useless_at = now + USELESS_SECONDS_MAX
        elif now >= self._replace_useless_at:
            self.peers.replace_useless_connection(now)

        # The download is starved after `STARVED_SECONDS` without a verified piece. From then on, replace one
        # peer that is in backoff every `USELESS_SECONDS_MAX`. Each new piece restarts both timers.
        if self._starved_at is None:
            self._starved_at = self._replace_idle_at = now + STARVED_SECONDS
        if now >= self._replace_idle_at and self.peers.replace_idle_connection(now):
            self._replace_idle_at = now + USELESS_SECONDS_MAX

        needs_peers = (
            now >= self._starved_at or self.wait_reason is not None or self.peers.connection_count < 2
        )
        if needs_peers and now >= self._find_peers_at and self._has_valid_token:
            self._find_peers_at = now + self._find_peers_seconds * (0.75 + 0.5 * self._rng.random())
            self._find_peers_seconds = min(self._find_peers_seconds * 1.5, FIND_PEERS_SECONDS_MAX)
            self._actions.append(ev.FindPeers())

    def _find_wait_reason(self) -> WaitReason:
        if not self._has_valid_token:
            return WaitReason.TOKEN_EXPIRED
        if not self.peers.connection_count:
            return WaitReason.NO_PEERS if self._has_tracker else WaitReason.NO_PEERS_NO_TRACKER
        useful = [source for source in self.peers.connected() if source.have & self.picker.free]
        if not useful:
            return WaitReason.PIECES_MISSING
        if all(source.is_rejecting for source in useful):
            return WaitReason.REJECTED
        return WaitReason.BUSY

    def _next_wake(self, now: float) -> float | None:
        """Return the earliest timer that needs a call of `actions`, or None. Add any new timer here.

        The starvation timers are not listed: they are noticed at the next call that happens anyway.
        """
        if self.picker.is_complete:
            return None
        times = [self._check_at] if self.requests else []
        if self._has_valid_token:
            if self._replace_useless_at is not None and self._replace_useless_at > now:
                times.append(self._replace_useless_at)
            if self.peers.connect_at is not None:
                times.append(self.peers.connect_at)
            if not self.requests or self.peers.connection_count < 2:
                times.append(self._find_peers_at)
            for peer_id in self.peers.candidates:
                source = self.peers.get(peer_id)
                if source is not None and source.is_connected and source.available_at > now:
                    times.append(source.available_at)
        return max(min(times), now) if times else None
