"""Waiting for a condition with a deadline."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

T = TypeVar("T")


async def until(condition: Callable[[], object], seconds: float = 30.0, what: str = "the condition") -> float:
    """Wait until the condition (a function, or a coroutine function) holds; returns the seconds it took.

    Raises `TimeoutError` after `seconds`. The default is long, so that a slow machine fails no test.
    """
    begun = time.monotonic()
    while True:
        answer = condition()
        if inspect.isawaitable(answer):
            answer = await answer
        waited = time.monotonic() - begun
        if answer:
            return waited
        if waited > seconds:
            raise TimeoutError(f"{what}: not within {seconds:g} s")
        await asyncio.sleep(0.005)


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
