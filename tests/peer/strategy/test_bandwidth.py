"""Tests of the bandwidth and latency estimators and the rate limiter."""

from __future__ import annotations

from peer.strategy.bandwidth import Delivery, DisplayRate, Latency, RateLimiter, RateMeter, take_all


def test_a_limiter_keeps_its_rate_and_divides_it_evenly() -> None:
    limiter = RateLimiter(1_000_000)
    free_at = {"a": 0.0, "b": 0.0}
    moved = {"a": 0, "b": 0}
    while min(free_at.values()) < 10:
        who = min(free_at, key=lambda name: free_at[name])
        now = free_at[who]
        free_at[who] = now + limiter.take(65536, now) + 1e-9
        moved[who] += 65536
    assert 0.97 <= sum(moved.values()) / 10_000_000 <= 1.05
    assert abs(moved["a"] - moved["b"]) <= 3 * 65536


def test_several_limits_apply_together_and_change_at_once() -> None:
    slow, fast = RateLimiter(100_000), RateLimiter()
    assert take_all([slow, fast], 64 * 1024, 0.0) == 0.0
    assert take_all([slow, fast], 100_000, 0.0) == 1.0
    slow.set_rate(1_000_000, 0.0)
    assert slow.take(100_000, 0.0) == 0.1
    slow.set_rate(0, 0.0)
    assert slow.take(1 << 40, 0.0) == 0.0


def test_a_lower_limit_does_not_apply_to_bytes_that_were_already_taken() -> None:
    """Otherwise the next transfer would sleep for hours, even if the limit is lifted meanwhile."""
    limiter = RateLimiter(100_000_000)
    assert 0 < limiter.take(25_000_000, 0.0) < 1
    limiter.set_rate(1000, 0.0)
    assert limiter.take(1000, 0.0) == 1.0


def test_a_lower_limit_also_lowers_the_burst() -> None:
    limiter = RateLimiter(100_000_000)
    limiter.set_rate(1000, 0.0)
    assert limiter.take(64 * 1024 + 1000, 0.0) == 1.0


def test_rate_meter_is_accurate_from_the_first_sample_and_adapts() -> None:
    rate = RateMeter()
    rate.busy(0.0)
    rate.add(1_000_000, 0.1)
    assert 9e6 < rate.bytes_per_second(0.1) < 11e6
    rate.idle(0.1)
    assert 9e6 < rate.bytes_per_second(100.0) < 11e6, "idle time does not count"
    rate.busy(100.0)
    for tick in range(100):
        rate.add(100_000, 100 + 0.1 * (tick + 1))
    assert 0.9e6 < rate.bytes_per_second(110.0) < 1.2e6


def test_latency_is_the_recent_minimum_and_delivery_the_recent_maximum() -> None:
    latency = Latency()
    for seconds, now in ((0.2, 0.0), (0.05, 1.0), (0.3, 2.0)):
        latency.add(seconds, now)
    assert latency.seconds == 0.05
    latency.add(0.3, 20.0)
    assert latency.seconds == 0.3
    delivery = Delivery()
    delivery.total_bytes = 1_000_000
    delivery.sample(0, 0.0, 1.0)
    delivery.sample(0, 0.0, 2.0)
    assert delivery.bytes_per_second == 1e6
    delivery.sample(0, 0.0, 4.0)
    assert delivery.bytes_per_second == 0.25e6


def test_displayed_rate_drops_to_zero_and_resets_after_a_pause() -> None:
    sent = DisplayRate()
    assert sent.bytes_per_second(0) == 0
    for start in (0, 100):
        for step in range(1, 101):
            sent.add(1000, start + step / 100)
        assert 95_000 < sent.bytes_per_second(start + 1) < 102_000
        assert sent.bytes_per_second(start + 10) == 0
