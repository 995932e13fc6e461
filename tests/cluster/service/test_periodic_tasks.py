"""Periodic tasks keep their rates, and wake the event loop together."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from cluster.service.periodic_tasks import COALESCING_SECONDS, PeriodicTasks


async def test_rounds_are_coalesced_and_keep_their_rates(monkeypatch: pytest.MonkeyPatch) -> None:
    now, wake_times, rounds = 0.0, set[float](), Counter[float]()
    finished = asyncio.Event()

    async def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds
        if now > started_at + 99.9:
            finished.set()
            await asyncio.Future()
        wake_times.add(round(now, 6))

    for interval in (0.25, 0.5, 10 / 3):

        async def count(interval: float = interval) -> None:
            rounds[interval] += 1

        tasks, now = PeriodicTasks(), interval / 10
        started_at = now
        finished.clear()
        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "sleep", sleep)
            patch.setattr(asyncio.get_running_loop(), "time", lambda: now)  # noqa: B023 - the shared clock
            tasks.add("count", count, interval)
            await finished.wait()
        await tasks.stop()
        assert rounds[interval] == pytest.approx(100 / interval, abs=1)
    assert all(time % COALESCING_SECONDS == 0 for time in wake_times)
