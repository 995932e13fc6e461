"""Helpers for cancelling asyncio tasks, shared by trackers and peers."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar


async def cancel_and_wait(*tasks: asyncio.Task[object] | None) -> None:
    """Cancel the tasks and wait for them to finish. Exceptions are discarded, and None is skipped."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


T = TypeVar("T")


async def finish_even_if_cancelled(work: Awaitable[T], hurry: Callable[[], object] = lambda: None) -> T:
    """Await `work`, and let it finish even if the caller is cancelled.

    On cancellation, call `hurry` (to ask the work to stop early), wait for `work`, and re-raise
    CancelledError. Use this for work in a thread, which cannot be cancelled.
    """
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        hurry()
        while not task.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait({task})
        if not task.cancelled():
            task.exception()  # Retrieve the exception, so that asyncio does not log it.
        raise
