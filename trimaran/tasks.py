"""Helpers for starting, awaiting and cancelling asyncio tasks, shared by trackers and peers."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any
from weakref import WeakValueDictionary


def is_worker_thread() -> bool:
    """Return whether the caller runs in a thread that neither has an event loop, nor is the main thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return threading.current_thread() is not threading.main_thread()
    return False


def assert_on_event_loop() -> None:
    """Check the rule that a worker thread changes no state of the event loop. Call this wherever such state changes."""
    assert not is_worker_thread(), "only the event loop may change this state"


async def cancel_and_wait(*tasks: asyncio.Task[object] | None) -> None:
    """Cancel the tasks and wait for them to finish. Exceptions are discarded, and None is skipped."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


AsyncCallback = Callable[[], Awaitable[None]]


async def shielded[T](future: asyncio.Future[T]) -> T:
    """Return the result of a future, which continues if the caller is cancelled.

    Use this instead of `asyncio.shield`, which then logs the future's exception even if its owner handles that.
    """
    if not future.done():
        await asyncio.wait({future})
    return future.result()


async def finish_even_if_cancelled[T](work: Awaitable[T], hurry: Callable[[], object] = lambda: None) -> T:
    """Await `work`, and let it finish even if the caller is cancelled.

    On cancellation, call `hurry` (to ask the work to stop early), wait for `work`, and re-raise
    CancelledError. Use this for work in a thread, which cannot be cancelled.
    """
    task = asyncio.ensure_future(work)
    try:
        return await shielded(task)
    except asyncio.CancelledError:
        hurry()
        while not task.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait({task})
        if not task.cancelled():
            task.exception()  # Retrieve the exception, so that asyncio does not log it.
        raise


async def finish_in_thread[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, but a cancelled caller waits until the function has returned."""
    return await finish_even_if_cancelled(asyncio.to_thread(function, *args, **kwargs))


async def wait_for_event(event: asyncio.Event, timeout_seconds: float | None = None) -> None:
    """Wait until an event is set or the timeout has passed. The daemon's watchdog counts this wait as idle time."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_seconds):
            await event.wait()


# The acquisitions of an `OwnedLock` by the running task, or by the task that has started it.
_acquisitions: ContextVar[frozenset[object]] = ContextVar("acquisitions", default=frozenset())


class OwnedLock:
    """An `asyncio.Lock` that knows who holds it. Use it in an `async with` statement.

    Until it is released, the tasks and threads that inherit the holder's context count as holders too.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._acquisition: object | None = None

    async def __aenter__(self) -> None:
        await self._lock.acquire()
        self._acquisition = object()
        _acquisitions.set(_acquisitions.get() | {self._acquisition})

    async def __aexit__(self, *_: object) -> None:
        _acquisitions.set(_acquisitions.get() - {self._acquisition})
        self._acquisition = None
        self._lock.release()

    def locked(self) -> bool:
        """Return whether anyone holds the lock."""
        return self._lock.locked()

    def is_held_by_caller(self) -> bool:
        """Return whether the calling task or thread holds the lock."""
        return self._acquisition in _acquisitions.get()


class KeyedLocks(WeakValueDictionary[Hashable, asyncio.Lock]):
    """One lock for each key. A lock exists only while a task holds it or waits for it."""

    def __call__(self, key: Hashable) -> asyncio.Lock:
        return self.setdefault(key, asyncio.Lock())


class TaskSet(set[asyncio.Task[Any]]):
    """The running tasks of one owner. The event loop alone does not keep a task from being garbage collected."""

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in a task, which stays in the set until it has ended."""
        task = asyncio.create_task(work)
        self.add(task)
        task.add_done_callback(self.discard)
        return task
