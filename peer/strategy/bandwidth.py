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
    """The recent rate of a transfer: an average in which old bytes lose weight with the time constant `memory_seconds`.

    Only time in which bytes are expected counts, from `busy` to `idle`. The average is therefore right from the first bytes on,
    and pauses between requests do not lower it.
    """

    __slots__ = ("_bytes", "_last", "_memory", "_seconds")

    def __init__(self, memory_seconds: float = RATE_MEMORY_SECONDS) -> None:
        self._memory = memory_seconds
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
        kept = math.exp(-(now - self._last) / self._memory)
        return self._bytes * kept, self._seconds * kept + self._memory * (1.0 - kept)


class Latency:
    """The shortest recent round trip. It shows how long the path takes when no data waits in queues (RTprop in BBR)."""

    __slots__ = ("_measured_at", "_memory", "_shortest")

    def __init__(self, memory_seconds: float = LATENCY_MEMORY_SECONDS) -> None:
        self._memory = memory_seconds
        self._shortest = 0.0
        self._measured_at = 0.0

    def add(self, seconds: float, now: float) -> None:
        """Add a measured round trip."""
        if seconds <= 0:
            return
        if not self._shortest or seconds <= self._shortest or now - self._measured_at > self._memory:
            self._shortest = seconds
            self._measured_at = now

    @property
    def seconds(self) -> float:
        """The round trip; 0 before the first measurement."""
        return self._shortest


class Delivery:
    """The highest recent rate of delivery (BtlBw in BBR): the bytes that arrived during a request, divided by its duration.

    When the number of open requests grows, this maximum follows within one round trip. An average would follow slowly.
    """

    __slots__ = ("_highest", "_measured_at", "_memory", "total_bytes")

    def __init__(self, memory_seconds: float = RATE_MEMORY_SECONDS) -> None:
        self._memory = memory_seconds
        self._highest = 0.0
        self._measured_at = 0.0
        self.total_bytes = 0

    def sample(self, bytes_before: int, requested_at: float, now: float) -> None:
        """Measure a request that ends now. `bytes_before` is the value of `total_bytes` when it was made."""
        rate = (self.total_bytes - bytes_before) / max(now - requested_at, 1e-4)
        if rate >= self._highest or now - self._measured_at > self._memory:
            self._highest = rate
            self._measured_at = now

    @property
    def bytes_per_second(self) -> float:
        """The rate; 0 before the first measurement."""
        return self._highest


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

    __slots__ = ("_at", "_credit", "_rate")

    def __init__(self, bytes_per_second: float = 0.0) -> None:
        self._rate = bytes_per_second
        self._credit = self._burst()
        self._at: float | None = None

    def _burst(self) -> float:
        return max(BURST_BYTES_MIN, self._rate * BURST_SECONDS)

    @property
    def bytes_per_second(self) -> float:
        return self._rate

    def set_rate(self, bytes_per_second: float, now: float) -> None:
        """Change the limit. A debt remains, and is paid at the new rate."""
        self._refill(now)
        self._rate = bytes_per_second
        self._credit = min(self._credit, self._burst())

    def take(self, count: int, now: float) -> float:
        """Take `count` bytes. Return how many seconds to wait before they may be moved."""
        if not self._rate:
            return 0.0
        self._refill(now)
        self._credit -= count
        return max(0.0, -self._credit / self._rate)

    def _refill(self, now: float) -> None:
        if self._at is not None and now > self._at:
            self._credit = min(self._credit + (now - self._at) * self._rate, self._burst())
        self._at = now


def take_all(limiters: Sequence[RateLimiter], count: int, now: float) -> float:
    """Take `count` bytes from each of several limiters. Return the longest wait."""
    return max((limiter.take(count, now) for limiter in limiters), default=0.0)
