"""Per-peer download state: the peer's bitfield, its measured speed, and its backoff timers.

All times are monotonic seconds.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from peer.bitfield import PieceSet
from peer.strategy.bandwidth import Delivery, Latency, RateMeter
from peer.strategy.events import Misbehavior
from peer.strategy.request import Request
from trimaran.network.backoff import backoff_seconds

PIPELINE_DEPTH_MAX: Final = 64
MANY_CONNECTIONS: Final = 6  # With this many connections, the swarm counts as large.
BYTES_PER_CONNECTION_MIN: Final = 4 << 20  # In a large swarm, bytes to deliver per extra pipelined request.
ASSUMED_BYTES_PER_SECOND: Final = 64 * 1024.0  # For a peer that has not delivered anything yet.
STALL_SECONDS_MIN: Final = 3.0
QUEUED_SECONDS_MIN: Final = 12.0  # The timeout for the first byte, which may wait for an upload slot.
STALL_READ_BYTES: Final = 256 * 1024  # The amount of data that a response in progress should deliver next.
_STALL_FACTOR: Final = 4  # A request is stalled after this multiple of the expected wait.
_STALL_SECONDS_MAX: Final = 60.0
CONNECTION_RETRY_SECONDS: Final = 0.5
CONNECTION_RETRY_SECONDS_MAX: Final = 30.0
REQUEST_RETRY_SECONDS: Final = 0.5
REQUEST_RETRY_SECONDS_MAX: Final = 30.0


class ConnectionState(Enum):
    NONE = auto()
    CONNECTING = auto()
    CONNECTED = auto()


@dataclass(slots=True, eq=False)
class SourcePeer:
    peer_id: str
    addresses: tuple[str, ...] = ()  # From the trackers or the peer itself.
    unverified_addresses: tuple[str, ...] = ()  # From the latest PEX message.
    is_listed: bool = False  # A tracker or PEX reports the peer as being in the swarm.
    contact: ConnectionState = ConnectionState.NONE
    connect_failures: int = 0  # Consecutive failures.
    connect_at: float = 0.0  # The earliest time to connect again.
    have: PieceSet = 0  # Empty while the peer is not connected.
    is_complete: bool = False  # The peer is a seeder. Before it connects, this is only a hint.
    can_choose: bool = True  # Whether `RequestNext` may still yield a piece.
    rate: RateMeter = field(default_factory=RateMeter)  # The average rate, for arrival times and timeouts.
    delivery: Delivery = field(default_factory=Delivery)  # The recent peak rate, for the pipeline depth.
    latency: Latency = field(default_factory=Latency)
    requests: dict[int, Request] = field(default_factory=dict)  # All open requests, by number.
    in_flight: int = 0  # Open requests whose piece has not fully arrived.
    in_flight_bytes: int = 0  # What those requests have yet to receive. `OpenRequests` updates all three.
    pipeline_depth_max: int = PIPELINE_DEPTH_MAX  # Lowered by failures, and raised by each verified piece.
    pipeline_depth_min: int = 1  # Raised for streaming reads. `pipeline_depth_max` takes precedence.
    has_sent_piece: bool = False  # A whole piece has arrived, whether or not it was verified.
    has_sent_part: bool = False  # Its rate means little, because only a part of a response may have been new.
    failures: int = 0  # Failed requests since the last verified piece.
    is_rejecting: bool = False  # The peer rejected our token.
    available_at: float = 0.0  # The earliest time for the next request.
    reported: set[Misbehavior] = field(default_factory=set)  # The faults that were reported to the trackers.
    received_bytes: int = 0  # Counts only verified pieces.

    @property
    def is_connected(self) -> bool:
        return self.contact is ConnectionState.CONNECTED

    @property
    def all_addresses(self) -> tuple[str, ...]:
        """All addresses to try, in this order."""
        return tuple(dict.fromkeys(self.addresses + self.unverified_addresses))

    def is_available(self, now: float) -> bool:
        """Return whether pieces may be requested from the peer now."""
        return self.is_connected and now >= self.available_at

    def has_pipeline_capacity(self, piece_bytes: int, connection_count: int) -> bool:
        return self.in_flight < self._pipeline_depth(piece_bytes, connection_count)

    def _pipeline_depth(self, piece_bytes: int, connection_count: int) -> int:
        """Return the number of requests that keeps the peer busy: twice the bandwidth-delay product, plus one or two.

        The second extra request is queued while the peer sends the first. A leecher in a large swarm does not
        get it, because it serves other downloaders in between and another peer may deliver sooner. A peer
        that has not delivered a piece yet gets one request.

        Each open request needs its own connection. In a large swarm most peers send only a few pieces, which
        does not repay extra TLS handshakes, so there the depth grows with the bytes delivered.
        """
        if not self.has_sent_piece:
            return min(self.pipeline_depth_min, self.pipeline_depth_max)
        bdp_pieces = int(2.0 * self.latency.seconds * self.delivery.bytes_per_second / piece_bytes)
        is_large_swarm = connection_count >= MANY_CONNECTIONS
        if is_large_swarm:
            bdp_pieces = min(bdp_pieces, self.received_bytes // BYTES_PER_CONNECTION_MIN)
        extra = 1 if is_large_swarm and not self.is_complete else 2
        return min(max(bdp_pieces + extra, self.pipeline_depth_min), self.pipeline_depth_max)

    def bytes_per_second(self, now: float) -> float:
        """Return the measured rate, or else a conservative default that shrinks with each failure."""
        measured = self.rate.bytes_per_second(now) if self.received_bytes else 0.0
        if measured > 0:
            return measured
        return ASSUMED_BYTES_PER_SECOND / (1 + self.failures)

    def finish_seconds(self, now: float, length_bytes: int) -> float:
        """Return how long a new request for `length_bytes` would take, behind the requests that are already open."""
        return self.latency.seconds + (self.in_flight_bytes + length_bytes) / self.bytes_per_second(now)

    def silence_seconds_max(self, now: float, has_started: bool, own_limit_bytes_per_second: float) -> float:
        """Return how long a response may be silent before its request counts as stalled.

        The timeout scales with the measured rate. `own_limit_bytes_per_second` is the request's share of the
        local download limit, or 0 without a limit.
        """
        rate = self.bytes_per_second(now) if self.received_bytes else 0.0
        if own_limit_bytes_per_second and (not rate or own_limit_bytes_per_second < rate):
            rate = own_limit_bytes_per_second
        # A rate of 0 means that it is unknown, and the minimum timeout applies.
        if not has_started:  # The response may be queued behind all other requests to this peer.
            waiting = _STALL_FACTOR * self.in_flight_bytes / rate if rate else 0.0
            return max(QUEUED_SECONDS_MIN, min(waiting, _STALL_SECONDS_MAX))
        reading = _STALL_FACTOR * STALL_READ_BYTES / rate if rate else 0.0
        return max(STALL_SECONDS_MIN, min(reading, _STALL_SECONDS_MAX))

    def request_failed(self, now: float, rng: random.Random, seconds_min: float = 0.0) -> None:
        """Pause requests with exponential backoff, for at least `seconds_min`, and shrink the pipeline."""
        self.failures += 1
        pause = backoff_seconds(self.failures, REQUEST_RETRY_SECONDS, REQUEST_RETRY_SECONDS_MAX)
        self.available_at = max(self.available_at, now + max(pause * (0.5 + rng.random()), seconds_min))
        if self.pipeline_depth_max < PIPELINE_DEPTH_MAX:
            self.pipeline_depth_max = max(1, self.pipeline_depth_max // 2)
        else:  # The actual depth is usually far below the maximum, so halving that would have no effect.
            self.pipeline_depth_max = 2

    def record_busy(self, now: float, rng: random.Random, retry_after_seconds: float) -> None:
        """Honor the peer's retry-after time, and cap the pipeline at its current depth. This is not a failure."""
        pause = min(max(retry_after_seconds, 0.02), 60.0)
        self.available_at = max(self.available_at, now + pause * (1.0 + 0.25 * rng.random()))
        self.pipeline_depth_max = max(1, self.in_flight)

    def piece_verified(self, length_bytes: int) -> None:
        """Record a verified piece: reset the backoff, and let the pipeline grow by one."""
        self.failures = 0
        self.is_rejecting = False
        self.pipeline_depth_max = min(self.pipeline_depth_max + 1, PIPELINE_DEPTH_MAX)
        self.received_bytes += length_bytes

    def connection_failed(self, now: float, rng: random.Random) -> None:
        """Schedule the next attempt with exponential backoff. Jitter keeps a swarm from reconnecting all at once."""
        self.connect_failures += 1
        pause = backoff_seconds(self.connect_failures, CONNECTION_RETRY_SECONDS, CONNECTION_RETRY_SECONDS_MAX)
        self.connect_at = now + pause * (0.5 + rng.random())
