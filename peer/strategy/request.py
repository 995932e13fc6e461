"""The state of one outstanding piece request. Times are monotonic seconds."""

from __future__ import annotations

from enum import Enum
from typing import Final

from msgspec import Struct

from peer.bitfield import PieceSet

SLOWEST_BYTES_PER_SECOND: Final = 1024.0  # A slower response counts as stalled.
SLOWNESS_GRACE_SECONDS: Final = 10.0  # A response's rate is not judged before this time has passed.


class Stage(Enum):
    REQUESTED = "requested"  # No byte of the response has arrived.
    RECEIVING = "receiving"
    CHECKING = "checking"  # The whole piece has arrived, and the driver is verifying it.


class Request(Struct, gc=False, eq=False):
    """An open request. For a `RequestNext`, `index` is None until the peer has chosen a piece."""

    number: int
    peer_id: str
    index: int | None
    length_bytes: int
    requested_at: float
    last_received_at: float  # Equals `requested_at` until data arrives.
    started_at: float = 0.0  # When the first byte arrived.
    wanted: PieceSet = 0  # The pieces from which the peer may choose.
    received_bytes: int = 0
    stage: Stage = Stage.REQUESTED
    peer_bytes_before: int = 0  # The peer's `Delivery.total_bytes` when the request was made.
    is_latency_probe: bool = False  # Nothing was queued ahead, so the first byte measures the round trip.

    def mark_received(self, now: float) -> None:
        self.last_received_at = now
        if self.stage is Stage.REQUESTED:
            self.stage = Stage.RECEIVING
            self.started_at = now

    def is_too_slow(self, now: float, own_limit_bytes_per_second: float) -> bool:
        """Return whether the response is so slow that another peer should send the piece.

        `own_limit_bytes_per_second` is this request's share of the local download limit, or 0 for none.
        """
        seconds = now - self.started_at
        if self.stage is not Stage.RECEIVING or seconds < SLOWNESS_GRACE_SECONDS:
            return False
        slowest = SLOWEST_BYTES_PER_SECOND
        if own_limit_bytes_per_second:
            slowest = min(slowest, own_limit_bytes_per_second / 4)
        return self.received_bytes < slowest * seconds
