"""Polling helpers that wait for a condition, with a timeout."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

T = TypeVar("T")


async def until(
    condition: Callable[[], object],
    seconds: float = 30.0,
    what: str = "the condition",
    *,
    poll_seconds: float = 0.005,
) -> float:
    """Poll a function or coroutine function until it returns a true value. Return the elapsed seconds.

    Raises `TimeoutError` after `seconds`. The default is generous, so that tests pass on a slow machine.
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
        await asyncio.sleep(poll_seconds)


async def eventually(
    fetch: Callable[[], Awaitable[T]], condition: Callable[[T], object] = bool, seconds: float = 30.0
) -> T:
    """Fetch a value until it satisfies a condition, and return it. The `TimeoutError` shows the last value."""
    deadline = time.monotonic() + seconds
    while not condition(value := await fetch()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"after {seconds:g} s, the value is still {value!r}")
        await asyncio.sleep(0.02)
    return value
