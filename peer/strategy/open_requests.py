"""The table of a download's outstanding piece requests, indexed by request number and by piece.

The table maintains two invariants:

- A piece is in `PiecePicker.free` exactly while it is missing and has no open request.
- `SourcePeer.in_flight` equals the number of that peer's open requests whose piece has not fully arrived.

With `RequestNext`, the seeder chooses the piece, and the request's `index` is None until it has. A request
stays open while its piece is verified (`Stage.CHECKING`).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from peer.bitfield import PieceSet
from peer.strategy import events as ev
from peer.strategy.events import Action
from peer.strategy.peer_list import PeerList
from peer.strategy.peer_stats import SourcePeer
from peer.strategy.piece_picker import PiecePicker
from peer.strategy.request import Request, Stage


@dataclass(eq=False)
class OpenRequests:
    """Creates, tracks and ends requests. It appends the resulting driver actions to the shared `actions` list."""

    _picker: PiecePicker
    _peers: PeerList
    _piece_bytes: int
    _size_bytes: int
    _actions: list[Action]

    def __post_init__(self) -> None:
        self._by_piece: dict[int, list[Request]] = {}
        self._by_number: dict[int, Request] = {}
        self._next_number = 1

    def __len__(self) -> int:
        return len(self._by_number)

    def __iter__(self) -> Iterator[Request]:
        """Iterate over a snapshot, oldest first, so that the caller may end requests meanwhile."""
        return iter(list(self._by_number.values()))

    def get(self, number: int) -> Request | None:
        return self._by_number.get(number)

    def for_piece(self, index: int) -> list[Request]:
        return list(self._by_piece.get(index, ()))

    def piece_length(self, index: int) -> int:
        """Return the length of a piece in bytes; the last piece may be shorter."""
        return min(self._piece_bytes, self._size_bytes - index * self._piece_bytes)

    def request_piece(self, source: SourcePeer, index: int, now: float) -> None:
        request = self._add(source, index, self.piece_length(index), wanted=0, now=now)
        self._assign_piece(request, index)
        self._actions.append(ev.RequestPiece(request.number, source.peer_id, index))

    def request_next(self, source: SourcePeer, wanted: PieceSet, now: float) -> None:
        """Request a piece that the peer chooses from `wanted`."""
        request = self._add(source, index=None, length_bytes=self._piece_bytes, wanted=wanted, now=now)
        self._actions.append(ev.RequestNext(request.number, source.peer_id, wanted))

    def peer_chose(self, request: Request, index: int) -> None:
        length = self.piece_length(index)
        self._peers[request.peer_id].in_flight_bytes += length - request.length_bytes
        request.index = index
        request.wanted = 0
        request.length_bytes = length
        self._assign_piece(request, index)

    def bytes_arrived(self, request: Request, count: int, now: float) -> None:
        """Record `count` received bytes, and update the peer's rate estimates."""
        if request.stage is Stage.CHECKING:
            return
        request.mark_received(now)
        count = min(count, request.length_bytes - request.received_bytes)
        request.received_bytes += count
        source = self._peers[request.peer_id]
        source.in_flight_bytes -= count
        source.rate.add(count, now)
        source.delivery.total_bytes += count

    def piece_arrived(self, request: Request, now: float) -> None:
        """Record that a piece has fully arrived. The peer can take another request while the driver verifies it."""
        if request.stage is Stage.CHECKING:
            return
        self.bytes_arrived(request, request.length_bytes, now)
        source = self._peers[request.peer_id]
        source.delivery.sample(request.peer_bytes_before, request.requested_at, now)
        self._remove_from_flight(source, request, now)
        request.stage = Stage.CHECKING
        source.has_sent_piece = True
        self._peers.candidates.add(request.peer_id)

    def cancel(self, request: Request, now: float) -> None:
        """End a request whose piece is no longer wanted from its peer, and tell the driver."""
        if self.end(request, now):
            self._actions.append(ev.CancelRequest(request.number))

    def end(self, request: Request, now: float) -> bool:
        """Remove a request. Its piece becomes free if it is still missing and not requested elsewhere.

        Return False if the request has already ended.
        """
        if self._by_number.pop(request.number, None) is None:
            return False
        source = self._peers[request.peer_id]
        del source.requests[request.number]
        if request.stage is not Stage.CHECKING:
            self._remove_from_flight(source, request, now)
        self._peers.candidates.add(request.peer_id)
        if request.index is not None:
            self._unassign_piece(request, request.index)
        return True

    def _add(
        self, source: SourcePeer, index: int | None, length_bytes: int, wanted: PieceSet, now: float
    ) -> Request:
        is_first = not source.in_flight
        request = Request(
            number=self._next_number,
            peer_id=source.peer_id,
            index=index,
            length_bytes=length_bytes,
            requested_at=now,
            last_received_at=now,
            wanted=wanted,
            peer_bytes_before=source.delivery.total_bytes,
            # The very first request includes a TLS handshake, so it would overstate the latency.
            is_latency_probe=is_first and source.has_sent_piece,
        )
        self._next_number += 1
        self._by_number[request.number] = request
        source.requests[request.number] = request
        if is_first:
            source.rate.busy(now)
        source.in_flight += 1
        source.in_flight_bytes += length_bytes
        return request

    def _remove_from_flight(self, source: SourcePeer, request: Request, now: float) -> None:
        source.in_flight -= 1
        source.in_flight_bytes -= request.length_bytes - request.received_bytes
        if not source.in_flight:
            source.rate.idle(now)

    def _assign_piece(self, request: Request, index: int) -> None:
        self._by_piece.setdefault(index, []).append(request)
        self._picker.mark_requested(index)

    def _unassign_piece(self, request: Request, index: int) -> None:
        others = self._by_piece[index]
        others.remove(request)
        if not others:
            del self._by_piece[index]
            if not self._picker.has(index):
                self._picker.release(index)
                self._peers.add_all_candidates()
