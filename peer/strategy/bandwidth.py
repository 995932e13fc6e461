"""Bandwidth and round-trip estimators, and a token-bucket rate limiter.

Nothing here reads a clock or sleeps: callers pass `now` in monotonic seconds, and do any waiting.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

RATE_MEMORY_SECONDS: Final = 2.0
SILENCE_SECONDS_MAX: Final = 4.0  # After this long without data, the displayed rate is 0.
LATENCY_MEMORY_SECONDS: Final = 10.0
# Pieces are compressed on links slower than this. On faster links zstd would be the bottleneck, because it produces
# about 50 MB of output per second on one slow core.
SLOW_BYTES_PER_SECOND: Final = 30e6
MEASURED_BYTES_MIN: Final = (
    2 << 20
)  # Fewer bytes fit into buffers and bursts, and so make any link look fast.
SAMPLE_BYTES_MIN: Final = 128 << 10  # Fewer bytes cannot even show that a link is slow.
BURST_SECONDS: Final = 0.05
BURST_BYTES_MIN: Final = 64 * 1024


class RateMeter:
    """An exponentially weighted moving average of a transfer rate, with time constant `RATE_MEMORY_SECONDS`.

    Only the time between `busy` and `idle` counts. The average is therefore accurate from the first bytes,
    and pauses between requests do not lower it.
    """

    __slots__ = ("_bytes", "_seconds", "_updated_at")

    def __init__(self) -> None:
        self._bytes = 0.0
        self._seconds = 0.0
        # The time up to which the average is computed. None while idle.
        self._updated_at: float | None = None

    def busy(self, now: float) -> None:
        """Start counting time, because bytes are now expected."""
        if self._updated_at is None:
            self._updated_at = now

    def idle(self, now: float) -> None:
        """Stop counting time until `busy` is called again."""
        self.add(0, now)
        self._updated_at = None

    def add(self, count: int, now: float) -> None:
        """Count `count` bytes that arrived since the last call."""
        self._bytes, self._seconds = self._decayed(now)
        if self._updated_at is not None and now > self._updated_at:
            self._updated_at = now
        self._bytes += count

    def bytes_per_second(self, now: float) -> float:
        """Return the rate, or 0 before the first measurement. While busy, the rate decays if no bytes arrive."""
        weighted_bytes, seconds = self._decayed(now)
        return weighted_bytes / seconds if seconds >= 1e-6 else 0.0

    def _decayed(self, now: float) -> tuple[float, float]:
        """Return the weighted bytes and seconds as of `now`."""
        if self._updated_at is None or now <= self._updated_at:
            return self._bytes, self._seconds
        decay = math.exp(-(now - self._updated_at) / RATE_MEMORY_SECONDS)
        return self._bytes * decay, self._seconds * decay + RATE_MEMORY_SECONDS * (1.0 - decay)


class LinkMeter:
    """The throughput while at least one response body is arriving.

    If the time that peers spend reading and compressing were included, compression would make a fast link look slow.
    """

    def __init__(self) -> None:
        self._rate, self._arriving, self._total_bytes = RateMeter(), 0, 0

    def body_started(self, now: float) -> None:
        self._arriving += 1
        self._rate.busy(now)

    def body_ended(self, count: int, now: float) -> None:
        self._arriving -= 1
        self._total_bytes += count
        self._rate.add(count, now)
        if not self._arriving:
            self._rate.idle(now)

    def is_slow(self, now: float) -> bool:
        """An unmeasured link counts as slow, because a small download ends before its speed is known."""
        return (
            self._total_bytes < MEASURED_BYTES_MIN
            or self._rate.bytes_per_second(now) <= SLOW_BYTES_PER_SECOND
        )

    def sample_bytes(self, now: float) -> int:
        """Return how much more should be sent to learn whether the link is fast. That is little until it seems so."""
        if self._total_bytes < SAMPLE_BYTES_MIN:
            return 3 * SAMPLE_BYTES_MIN
        seems_fast = self._rate.bytes_per_second(now) > SLOW_BYTES_PER_SECOND
        return MEASURED_BYTES_MIN if seems_fast and self._total_bytes < MEASURED_BYTES_MIN else 0


class Latency:
    """The minimum recent round-trip time, which estimates the path delay without queueing (RTprop in BBR)."""

    __slots__ = ("_measured_at", "seconds")

    def __init__(self) -> None:
        self.seconds = 0.0  # 0 before the first measurement
        self._measured_at = 0.0

    def add(self, seconds: float, now: float) -> None:
        if seconds <= 0:
            return
        if not self.seconds or seconds <= self.seconds or now - self._measured_at > LATENCY_MEMORY_SECONDS:
            self.seconds = seconds
            self._measured_at = now


class Delivery:
    """The maximum recent delivery rate (BtlBw in BBR): the bytes received during a request, over its duration.

    When the pipeline deepens, a maximum adapts within one round trip, whereas an average would lag. The
    caller adds received bytes to `total_bytes`.
    """

    __slots__ = ("_measured_at", "bytes_per_second", "total_bytes")

    def __init__(self) -> None:
        self.bytes_per_second = 0.0  # 0 before the first measurement
        self._measured_at = 0.0
        self.total_bytes = 0

    def sample(self, bytes_before: int, requested_at: float, now: float) -> None:
        """Measure a request that ends now. `bytes_before` is the value of `total_bytes` when it was made."""
        rate = (self.total_bytes - bytes_before) / max(now - requested_at, 1e-4)
        if rate >= self.bytes_per_second or now - self._measured_at > RATE_MEMORY_SECONDS:
            self.bytes_per_second = rate
            self._measured_at = now


class DisplayRate:
    """A transfer rate for `transfer list` and the web UI. It resets after a pause."""

    def __init__(self) -> None:
        self._meter = RateMeter()
        self._silent_at = -math.inf

    def add(self, count: int, now: float) -> None:
        if now >= self._silent_at:
            self._meter = RateMeter()
            # Backdate the start, or the first bytes would appear to take no time.
            self._meter.busy(now - BURST_SECONDS)
        self._meter.add(count, now)
        self._silent_at = now + SILENCE_SECONDS_MAX

    def bytes_per_second(self, now: float) -> int:
        return round(self._meter.bytes_per_second(now)) if now < self._silent_at else 0


class RateLimiter:
    """A token bucket that limits bytes per second. A rate of 0 means unlimited.

    The bucket may go into debt: a transfer takes tokens for the bytes that it is about to move, and then
    waits until the debt is repaid. Transfers that share a limiter get equal rates if they take equal amounts.
    """

    __slots__ = ("_refilled_at", "_tokens", "bytes_per_second")

    def __init__(self, bytes_per_second: float = 0.0) -> None:
        self.bytes_per_second = bytes_per_second
        self._tokens = self._burst()
        self._refilled_at = 0.0  # The bucket starts full, so the first refill adds nothing.

    def _burst(self) -> float:
        return max(BURST_BYTES_MIN, self.bytes_per_second * BURST_SECONDS)

    def set_rate(self, bytes_per_second: float, now: float) -> None:
        """Change the limit. A debt is cancelled, because its transfers already wait for it at the old rate."""
        self._refill(now)
        self.bytes_per_second = bytes_per_second
        self._tokens = max(self._tokens, 0.0)

    def take(self, count: int, now: float) -> float:
        """Take `count` bytes. Return how many seconds to wait before they may be moved."""
        if not self.bytes_per_second:
            return 0.0
        self._refill(now)
        self._tokens -= count
        return max(0.0, -self._tokens / self.bytes_per_second)

    def _refill(self, now: float) -> None:
        new_tokens = max(0.0, now - self._refilled_at) * self.bytes_per_second
        self._tokens = min(self._tokens + new_tokens, self._burst())
        self._refilled_at = now


def take_all(limiters: Sequence[RateLimiter], count: int, now: float) -> float:
    """Take `count` bytes from each of several limiters. Return the longest wait."""
    return max((limiter.take(count, now) for limiter in limiters), default=0.0)
