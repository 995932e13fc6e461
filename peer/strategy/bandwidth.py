"""Measured rates and round trips, and limits of rates.

The peer's client and its uploads keep their limits with `RateLimiter`; the scheduler and the upload slots measure peers
with the other classes. This module reads no clock and does not wait: callers pass the time, and wait.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

RATE_MEMORY_SECONDS: Final = 2.0
SILENCE_SECONDS_MAX: Final = 4.0  # then the rate that users see is 0
LATENCY_MEMORY_SECONDS: Final = 10.0
BURST_SECONDS: Final = 0.05
BURST_BYTES_MIN: Final = 64 * 1024


class RateMeter:
    """The recent rate of a transfer: an average in which old bytes lose weight with the time constant `RATE_MEMORY_SECONDS`.

    Only time in which bytes are expected counts, from `busy` to `idle`. The average is therefore right from the first bytes on,
    and pauses between requests do not lower it.
    """

    __slots__ = ("_bytes", "_last", "_seconds")

    def __init__(self) -> None:
        self._bytes = 0.0
        self._seconds = 0.0
        self._last: float | None = None  # up to when time is counted; None while idle

    def busy(self, now: float) -> None:
        """Start to count time: bytes are expected from now on."""
        if self._last is None:
            self._last = now

    def idle(self, now: float) -> None:
        """Stop counting time until `busy` is called again."""
        self.add(0, now)
        self._last = None

    def add(self, count: int, now: float) -> None:
        """Count `count` bytes that arrived since the last call."""
        self._bytes, self._seconds = self._decayed(now)
        if self._last is not None and now > self._last:
            self._last = now
        self._bytes += count

    def bytes_per_second(self, now: float) -> float:
        """Return the rate; 0 before the first measurement. Silence lowers it while bytes are expected."""
        carried_bytes, seconds = self._decayed(now)
        return carried_bytes / seconds if seconds >= 1e-6 else 0.0

    def _decayed(self, now: float) -> tuple[float, float]:
        """Return the weighted bytes and seconds as of `now`."""
        if self._last is None or now <= self._last:
            return self._bytes, self._seconds
        kept = math.exp(-(now - self._last) / RATE_MEMORY_SECONDS)
        return self._bytes * kept, self._seconds * kept + RATE_MEMORY_SECONDS * (1.0 - kept)


class Latency:
    """The shortest recent round trip. It shows how long the path takes when no data waits in queues (RTprop in BBR)."""

    __slots__ = ("_measured_at", "seconds")

    def __init__(self) -> None:
        self.seconds = 0.0  # 0 before the first measurement
        self._measured_at = 0.0

    def add(self, seconds: float, now: float) -> None:
        """Add a measured round trip."""
        if seconds <= 0:
            return
        if not self.seconds or seconds <= self.seconds or now - self._measured_at > LATENCY_MEMORY_SECONDS:
            self.seconds = seconds
            self._measured_at = now


class Delivery:
    """The highest recent rate of delivery (BtlBw in BBR): the bytes that arrived during a request, divided by its duration.

    When the number of open requests grows, this maximum follows within one round trip. An average would follow slowly.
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


class ShownRate:
    """The rate of uploads that `ps` and the page show. It begins anew after a pause."""

    def __init__(self) -> None:
        self._meter = RateMeter()
        self._silent_at = -math.inf

    def add(self, count: int, now: float) -> None:
        if now >= self._silent_at:
            self._meter = RateMeter()
            self._meter.busy(now - BURST_SECONDS)  # otherwise the first bytes would have taken no time
        self._meter.add(count, now)
        self._silent_at = now + SILENCE_SECONDS_MAX

    def bytes_per_second(self, now: float) -> int:
        return round(self._meter.bytes_per_second(now)) if now < self._silent_at else 0


class RateLimiter:
    """A limit in bytes per second; 0 means no limit.

    The limiter is a token bucket that may go into debt. A transfer takes the bytes that it is about to move, and waits until
    the debt is paid. Transfers that share a limiter get equal rates if they take equal amounts.
    """

    __slots__ = ("_at", "_credit", "bytes_per_second")

    def __init__(self, bytes_per_second: float = 0.0) -> None:
        self.bytes_per_second = bytes_per_second
        self._credit = self._burst()
        self._at: float | None = None

    def _burst(self) -> float:
        return max(BURST_BYTES_MIN, self.bytes_per_second * BURST_SECONDS)

    def set_rate(self, bytes_per_second: float, now: float) -> None:
        """Change the limit. A debt remains, and is paid at the new rate."""
        self._refill(now)
        self.bytes_per_second = bytes_per_second
        self._credit = min(self._credit, self._burst())

    def take(self, count: int, now: float) -> float:
        """Take `count` bytes. Return how many seconds to wait before they may be moved."""
        if not self.bytes_per_second:
            return 0.0
        self._refill(now)
        self._credit -= count
        return max(0.0, -self._credit / self.bytes_per_second)

    def _refill(self, now: float) -> None:
        if self._at is not None and now > self._at:
            self._credit = min(self._credit + (now - self._at) * self.bytes_per_second, self._burst())
        self._at = now


def take_all(limiters: Sequence[RateLimiter], count: int, now: float) -> float:
    """Take `count` bytes from each of several limiters. Return the longest wait."""
    return max((limiter.take(count, now) for limiter in limiters), default=0.0)
