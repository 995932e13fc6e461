"""Decides which piece to request from which peer. `PieceScheduler` runs it whenever a pipeline may have a free slot.

- Requests are dealt round-robin to peers with a free slot, starting with the peer expected to finish first.
- While other peers are also downloading, a seeder chooses the piece itself (`RequestNext`), because it knows
  which pieces it has not yet sent. Other peers are asked for their rarest piece.
- Endgame: once every missing piece is requested, idle peers are asked for overdue pieces. The first copy
  wins, and the scheduler cancels the other requests.
- A download may *spare* some peers, such as the publisher. They are not asked while other seeders are much faster.
- Open requests are limited by the memory budget, the measured bandwidth and the local download limit.

Only the peers in `PeerList.candidates` are considered for free pieces, and each run consumes that set. Code
that frees a slot or a piece must therefore add the affected peers to it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from peer.strategy.open_requests import OpenRequests
from peer.strategy.peer_list import PeerList
from peer.strategy.peer_stats import SourcePeer
from peer.strategy.piece_picker import PiecePicker
from peer.strategy.request import Request, Stage

COPIES_REQUESTED_MAX: Final = 3  # Concurrent requests for one piece during the endgame.
# A piece is overdue after this multiple of the time that an idle peer would need for it. Duplicates are
# costly: a cancelled request closes its connection, and the next request needs a new TLS handshake.
OVERDUE_FACTOR: Final = 3.0
OVERDUE_SECONDS_MAX: Final = 2.0  # This cap also covers an idle peer whose rate is unknown.
REQUEST_AHEAD_SECONDS: Final = 0.25  # Seconds of data to keep requested, at the total download rate.
REQUEST_AHEAD_PIECES_MIN: Final = 16
LIMITED_AHEAD_SECONDS: Final = 2.0  # Seconds of data to keep requested, at the local download limit.
# Each request must get this much of the local download limit. Senders abort a transfer that is read at about
# half this rate.
BYTES_PER_SECOND_PER_REQUEST_MIN: Final = 16384.0
# A peer is spared while the other seeders are this many times as fast together. It could save at most a third of the time.
SPARING_FACTOR: Final = 2.0
SPARING_BYTES_MIN: Final = 1 << 20  # Its rate is not judged before it has sent this much.


@dataclass(eq=False)
class RequestPlanner:
    _picker: PiecePicker
    _peers: PeerList
    _requests: OpenRequests
    _piece_bytes: int
    _budget_pieces: int

    def __post_init__(self) -> None:
        self._limit_bytes_per_second = 0.0  # The local download limit. 0 means unlimited.
        self._ahead_pieces = 0  # The number of requests that keeps all connections busy.
        self.may_spare: Callable[[str], bool] = lambda peer_id: False

    def set_budget(self, pieces: int, bytes_per_second: float) -> None:
        """Change the limits of memory and of the download rate. With 0 pieces, no further request is made."""
        self._budget_pieces = pieces
        self._limit_bytes_per_second = bytes_per_second
        self._peers.add_all_candidates()

    def measure(self, now: float) -> None:
        """Update the estimate of how many requests keep all connections busy."""
        latency = max((source.latency.seconds for source in self._peers.connected()), default=0.0)
        ahead_bytes = self._peers.bytes_per_second(now) * (REQUEST_AHEAD_SECONDS + 2 * latency)
        self._ahead_pieces = int(ahead_bytes / self._piece_bytes)

    def stalled_requests(self, now: float) -> Iterator[Request]:
        """Yield the requests that are silent for too long or too slow. The caller may end them while iterating."""
        limit_share = self._limit_bytes_per_second / max(1, len(self._requests))
        for request in self._requests:
            if request.stage is Stage.CHECKING:
                continue
            silence = now - request.last_received_at
            has_started = request.stage is Stage.RECEIVING
            source = self._peers[request.peer_id]
            is_silent = silence >= source.silence_seconds_max(now, has_started, limit_share)
            if is_silent or request.is_too_slow(now, limit_share):
                yield request

    def make_requests(self, now: float) -> None:
        sources = self._ready_sources(now)
        if not self._budget_pieces:  # The consumed candidates are not lost: `set_budget` adds all peers.
            return
        if sources and self._picker.free:
            sources.sort(key=lambda source: (source.finish_seconds(now, self._piece_bytes), source.peer_id))
            self._request_free_pieces(sources, now)
        # There is no endgame under a download limit, because duplicates would use up the limited rate.
        if not self._picker.free and not self._limit_bytes_per_second:
            self._request_duplicates(now)

    def _ready_sources(self, now: float) -> list[SourcePeer]:
        """Consume the candidate set, and return the connected peers that can take a request now."""
        candidates, self._peers.candidates = self._peers.candidates, set()
        sources = []
        for peer_id in candidates:
            source = self._peers.get(peer_id)
            if source is None or not source.is_connected:
                continue
            if source.available_at > now or self._is_spared(source, now):
                self._peers.candidates.add(peer_id)  # Keep the peer as a candidate until that ends.
            elif source.has_pipeline_capacity(self._piece_bytes, self._peers.connection_count):
                sources.append(source)
        return sources

    def _is_spared(self, source: SourcePeer, now: float) -> bool:
        if source.received_bytes < SPARING_BYTES_MIN or not self.may_spare(source.peer_id):
            return False
        others = sum(
            other.bytes_per_second(now)
            for other in self._peers.connected()
            if other.is_complete and other.is_available(now)
            if not other.has_sent_part and not self.may_spare(other.peer_id)
        )
        return others >= SPARING_FACTOR * source.bytes_per_second(now)

    def _request_free_pieces(self, sources: list[SourcePeer], now: float) -> None:
        """Deal requests round-robin until every pipeline is full or the total limit is reached."""
        limit = self._requests_max()
        # Streaming reads need specific pieces, so they never let the seeder choose.
        has_leechers = self._picker.order is None and self._peers.has_leechers()
        while sources:
            still_ready: list[SourcePeer] = []
            for source in sources:
                if len(self._requests) >= limit:
                    # These peers may still have capacity, so the next run must consider them again.
                    self._peers.candidates.update(waiting.peer_id for waiting in sources)
                    return
                is_requested = self._request_from(source, has_leechers, now)
                if is_requested and source.has_pipeline_capacity(
                    self._piece_bytes, self._peers.connection_count
                ):
                    still_ready.append(source)
            sources = still_ready

    def _requests_max(self) -> int:
        """Return the limit on open requests. More would only queue at the peers and use memory."""
        useful = max(2 * self._peers.connection_count, REQUEST_AHEAD_PIECES_MIN, self._ahead_pieces)
        limit = min(self._budget_pieces, useful)
        if self._limit_bytes_per_second:
            ahead = max(2, int(LIMITED_AHEAD_SECONDS * self._limit_bytes_per_second / self._piece_bytes))
            fast_enough = max(1, int(self._limit_bytes_per_second / BYTES_PER_SECOND_PER_REQUEST_MIN))
            limit = min(limit, ahead, fast_enough)
        return limit

    def _request_from(self, source: SourcePeer, has_leechers: bool, now: float) -> bool:
        """Request one free piece from a peer. Return False if the peer has none."""
        useful = self._picker.most_urgent(source.have)
        if not useful:
            return False
        if source.is_complete and source.can_choose and has_leechers:
            # A `RequestNext` has no index, and its piece stays free, until the seeder has chosen. Do not ask
            # for more choices than there are pieces to choose from.
            undecided = sum(request.index is None for request in source.requests.values())
            if undecided >= useful.bit_count():
                return False
            self._requests.request_next(source, useful, now)
            return True
        index = self._picker.pick(useful)
        assert index is not None
        self._requests.request_piece(source, index, now)
        return True

    def _request_duplicates(self, now: float) -> None:
        """Endgame: request from each idle peer a piece that is overdue at another peer."""
        for source in self._peers.sources.values():
            if not source.is_available(now) or source.in_flight:
                continue
            expected_seconds = source.finish_seconds(now, self._piece_bytes)
            # A request that was made at or before this time is overdue, compared with this peer.
            cutoff = now - min(OVERDUE_FACTOR * expected_seconds, OVERDUE_SECONDS_MAX)
            for request in self._requests:  # Oldest first.
                if request.requested_at > cutoff:
                    break
                if request.index is not None and self._may_request_duplicate(source, request.index, cutoff):
                    self._requests.request_piece(source, request.index, now)
                    break

    def _may_request_duplicate(self, source: SourcePeer, index: int, requested_before: float) -> bool:
        """Return whether the peer has the piece, and its few open requests are all overdue at other peers."""
        duplicates = self._requests.for_piece(index)
        return (
            bool(source.have >> index & 1)
            and len(duplicates) < COPIES_REQUESTED_MAX
            and all(
                request.requested_at <= requested_before
                and request.peer_id != source.peer_id
                and request.stage is not Stage.CHECKING
                for request in duplicates
            )
        )
