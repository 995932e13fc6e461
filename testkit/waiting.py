"""Polling helpers that wait for a condition, with a timeout."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable

# A deadline that only turns a hang into a failure. It is shorter than the periodic rescan, which would hide a lost event.
HANG_SECONDS = 30.0
_PAUSE_SECONDS_MAX = 0.05


def _pause_seconds(waited_seconds: float, seconds_min: float) -> float:
    """Return the pause before the next poll: at least `seconds_min`, and longer as the wait goes on.

    Many conditions read a whole folder or call a daemon, which takes the CPU from what the test is waiting for.
    """
    return max(seconds_min, min(waited_seconds / 10, _PAUSE_SECONDS_MAX))


async def until(
    condition: Callable[[], object],
    seconds: float = HANG_SECONDS,
    what: str = "the condition",
    *,
    poll_seconds: float | None = None,
) -> float:
    """Poll a function or coroutine function until it returns a true value. Return the elapsed seconds.

    Raises `TimeoutError` after `seconds`. The default is generous, so that tests pass on a slow machine. Polls
    become less frequent during a long wait, so pass a fixed `poll_seconds` to measure a time.
    """
    started_at = time.monotonic()
    while True:
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        waited = time.monotonic() - started_at
        if result:
            return waited
        if waited > seconds:
            raise TimeoutError(f"{what}: not within {seconds:g} s")
        await asyncio.sleep(poll_seconds or _pause_seconds(waited, 0.005))


async def eventually[T](
    fetch: Callable[[], Awaitable[T]], condition: Callable[[T], object] = bool, seconds: float = HANG_SECONDS
) -> T:
    """Fetch a value until it satisfies a condition, and return it. The `TimeoutError` shows the last value."""
    started_at = time.monotonic()
    while not condition(value := await fetch()):
        waited = time.monotonic() - started_at
        if waited > seconds:
            raise TimeoutError(f"after {seconds:g} s, the value is still {value!r}")
        await asyncio.sleep(_pause_seconds(waited, 0.02))
    return value
