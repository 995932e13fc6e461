"""One peer as a source of pieces: which pieces it has, how fast it sends them, and when to request again.

`peer_list.py` has one `SourcePeer` for each peer. The measurements decide how many requests the peer gets at once, when
a piece from it would arrive, and how long the scheduler waits after a failure.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from peer.bitfield import PieceSet
from peer.strategy.bandwidth import Delivery, Latency, RateMeter
from peer.strategy.events import Fault
from peer.strategy.request import Request

PIPELINE_DEPTH_MAX: Final = 64
MANY_CONNECTIONS: Final = 6  # with this many connections, a leecher always has other downloaders to send to
BYTES_PER_CONNECTION_MIN: Final = 4 << 20  # in a crowd, a peer must send so much for each further connection
ASSUMED_BYTES_PER_SECOND: Final = 64 * 1024.0  # of a peer that has not sent anything yet
STALL_SECONDS_MIN: Final = 3.0
QUEUED_SECONDS_MIN: Final = 12.0  # before the first byte: the request may wait for an upload slot
STALL_READ_BYTES: Final = 256 * 1024
CONNECTION_RETRY_SECONDS: Final = 0.5
CONNECTION_RETRY_SECONDS_MAX: Final = 30.0
REQUEST_RETRY_SECONDS: Final = 0.5
REQUEST_RETRY_SECONDS_MAX: Final = 30.0


class Contact(Enum):
    """The state of the swarm connection to a peer."""

    NONE = auto()
    CONNECTING = auto()
    CONNECTED = auto()


@dataclass(slots=True, eq=False)
class SourcePeer:
    """A peer that has pieces, or may have some later."""

    peer_id: str
    addresses: tuple[str, ...] = ()  # as the trackers or the peer itself named them
    unverified_addresses: tuple[str, ...] = ()  # as another peer named them last
    is_listed: bool = False  # a tracker or another peer says that it is in the swarm
    contact: Contact = Contact.NONE
    connect_failures: int = 0  # in a row
    connect_at: float = 0.0  # no connection is opened before
    is_leaving: bool = False
    have: PieceSet = 0
    is_complete: bool = False
    can_choose: bool = True  # it may still answer `RequestNext` with a piece
    rate: RateMeter = field(default_factory=RateMeter)
    delivery: Delivery = field(default_factory=Delivery)
    latency: Latency = field(default_factory=Latency)
    requests: dict[int, Request] = field(default_factory=dict)  # all open requests, by number
    in_flight: int = 0  # open requests whose piece has not arrived completely
    in_flight_bytes: int = 0
    pipeline_depth_max: int = PIPELINE_DEPTH_MAX  # lowered by failures, raised by each verified piece
    has_sent_piece: bool = False
    failures: int = 0  # of requests, since the last verified piece
    is_refusing: bool = False  # it did not accept our token
    available_at: float = 0.0  # nothing is requested before
    reported: set[Fault] = field(default_factory=set)
    received_bytes: int = 0  # in verified pieces

    @property
    def is_connected(self) -> bool:
        return self.contact is Contact.CONNECTED

    @property
    def all_addresses(self) -> tuple[str, ...]:
        """All addresses to try, in this order."""
        return tuple(dict.fromkeys(self.addresses + self.unverified_addresses))

    def is_available(self, now: float) -> bool:
        """Return whether pieces may be requested from the peer now."""
        return self.is_connected and not self.is_leaving and now >= self.available_at

    def has_room(self, piece_bytes: int, connection_count: int) -> bool:
        """Return whether one more request would make the download from this peer faster."""
        return self.in_flight < self._pipeline_depth(piece_bytes, connection_count)

    def _pipeline_depth(self, piece_bytes: int, connection_count: int) -> int:
        """Return how many requests keep the connection busy: twice the product of bandwidth and delay, plus one or two.

        The second extra request waits while the peer sends the first one. A leecher in a crowd does not get it: it sends
        to other downloaders in between, and another peer may have the piece sooner. A peer that has not sent anything yet
        gets one request.

        Each open request has its own connection. In a crowd most peers send only a few pieces, and further TLS handshakes
        would cost more than these pieces. So there the depth grows with what the peer has sent.
        """
        if not self.has_sent_piece:
            return 1
        on_path = int(2.0 * self.latency.seconds * self.delivery.bytes_per_second / piece_bytes)
        is_crowd = connection_count >= MANY_CONNECTIONS
        if is_crowd:
            on_path = min(on_path, self.received_bytes // BYTES_PER_CONNECTION_MIN)
        extra = 1 if is_crowd and not self.is_complete else 2
        return min(on_path + extra, self.pipeline_depth_max)

    def bytes_per_second(self, now: float) -> float:
        """Return the measured rate, or a low assumption that falls with each failure."""
        measured = self.rate.bytes_per_second(now) if self.received_bytes else 0.0
        if measured > 0:
            return measured
        return ASSUMED_BYTES_PER_SECOND / (1 + self.failures)

    def finish_seconds(self, now: float, length_bytes: int) -> float:
        """Return how long a new request for `length_bytes` would take, behind the requests that are already open."""
        return self.latency.seconds + (self.in_flight_bytes + length_bytes) / self.bytes_per_second(now)

    def silence_seconds_max(self, now: float, has_started: bool, own_limit_bytes_per_second: float) -> float:
        """Return how long an answer may pause before its request counts as stalled.

        The limit depends on the measured rate. `own_limit_bytes_per_second` is the request's share of our own download
        limit; 0 without a limit.
        """
        rate = self.bytes_per_second(now) if self.received_bytes else 0.0
        if own_limit_bytes_per_second and (not rate or own_limit_bytes_per_second < rate):
            rate = own_limit_bytes_per_second
        if not has_started:
            waiting = 4 * self.in_flight_bytes / rate if rate else 0.0
            return max(QUEUED_SECONDS_MIN, min(waiting, 60.0))
        reading = 4 * STALL_READ_BYTES / rate if rate else 0.0
        return max(STALL_SECONDS_MIN, min(reading, 60.0))

    def request_failed(self, now: float, rng: random.Random, seconds_min: float = 0.0) -> None:
        """Request nothing for a while; the pause doubles with each failure in a row."""
        self.failures += 1
        pause = min(REQUEST_RETRY_SECONDS * 2 ** min(self.failures - 1, 8), REQUEST_RETRY_SECONDS_MAX)
        self.available_at = max(self.available_at, now + max(pause * (0.5 + rng.random()), seconds_min))
        is_lowered = self.pipeline_depth_max < PIPELINE_DEPTH_MAX
        self.pipeline_depth_max = max(1, self.pipeline_depth_max // 2) if is_lowered else 2

    def answered_busy(self, now: float, rng: random.Random, retry_after_seconds: float) -> None:
        """Request nothing until the time that the peer named, and then fewer pieces at once. This is not a failure."""
        pause = min(max(retry_after_seconds, 0.02), 60.0)
        self.available_at = max(self.available_at, now + pause * (1.0 + 0.25 * rng.random()))
        self.pipeline_depth_max = max(1, self.in_flight)

    def piece_verified(self, length_bytes: int) -> None:
        """Note that a piece from this peer was right."""
        self.failures = 0
        self.is_refusing = False
        self.pipeline_depth_max = min(self.pipeline_depth_max + 1, PIPELINE_DEPTH_MAX)
        self.received_bytes += length_bytes

    def connection_failed(self, now: float, rng: random.Random) -> None:
        """Set the time of the next attempt. It is random, so that the peers of a swarm do not all return at once."""
        self.connect_failures += 1
        pause = min(
            CONNECTION_RETRY_SECONDS * 2 ** min(self.connect_failures - 1, 8), CONNECTION_RETRY_SECONDS_MAX
        )
        self.connect_at = now + pause * (0.5 + rng.random())
