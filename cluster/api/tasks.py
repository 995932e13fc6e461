"""The end of background tasks, for trackers and peers."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar


async def cancel_and_wait(*tasks: asyncio.Task[object] | None) -> None:
    """Cancel tasks and wait until they have ended; their errors are dropped. None is a task that was never started."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


T = TypeVar("T")


async def finish_even_if_cancelled(work: Awaitable[T], hurry: Callable[[], object] = lambda: None) -> T:
    """Return the result of `work`. If the caller is cancelled, call `hurry`, wait for the end of `work`, and then raise
    CancelledError. For work in a thread, which cannot be cancelled."""
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        hurry()
        while not task.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait({task})
        if not task.cancelled():
            task.exception()  # or asyncio would log it
        raise
