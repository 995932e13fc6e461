"""One request for a piece: to which peer, for which piece, and how much of the answer has arrived.

The scheduler updates it, and `open_requests.py` keeps it while it is open.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from msgspec import Struct

from peer.bitfield import PieceSet

SLOWEST_BYTES_PER_SECOND: Final = 1024.0  # a slower answer counts as stalled
SLOWNESS_GRACE_SECONDS: Final = 10.0  # the rate of an answer is not judged earlier


class Stage(Enum):
    """How far a request is."""

    REQUESTED = "requested"  # nothing of the answer has arrived
    RECEIVING = "receiving"
    CHECKING = "checking"  # the whole piece has arrived; the driver compares its hash


class Request(Struct, gc=False, eq=False):
    """One request that has not ended. `index` is None until the peer has chosen a piece."""

    number: int
    peer_id: str
    index: int | None
    length_bytes: int
    requested_at: float
    last_received_at: float  # the time of the request, until something arrives
    started_at: float = 0.0  # when the answer began to arrive
    wanted: PieceSet = 0  # the pieces from which the peer may choose
    received_bytes: int = 0
    stage: Stage = Stage.REQUESTED
    peer_bytes_before: int = 0  # what the peer had delivered in total when the request was made
    is_latency_probe: bool = False  # the only request to its peer: its first byte measures the round trip

    def mark_received(self, now: float) -> None:
        """Note that a part of the answer has arrived."""
        self.last_received_at = now
        if self.stage is Stage.REQUESTED:
            self.stage = Stage.RECEIVING
            self.started_at = now

    def is_too_slow(self, now: float, own_limit_bytes_per_second: float) -> bool:
        """Return whether the answer arrives so slowly that another peer should send the piece.

        `own_limit_bytes_per_second` is this request's share of our own download limit; 0 without a limit.
        """
        seconds = now - self.started_at
        if self.stage is not Stage.RECEIVING or seconds < SLOWNESS_GRACE_SECONDS:
            return False
        slowest = SLOWEST_BYTES_PER_SECOND
        if own_limit_bytes_per_second:
            slowest = min(slowest, own_limit_bytes_per_second / 4)
        return self.received_bytes < slowest * seconds
