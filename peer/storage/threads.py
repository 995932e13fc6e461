"""Runs long work on local files in threads, so that it can be cancelled and no member can take all threads."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Hashable
from contextlib import AsyncExitStack
from contextvars import copy_context
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from peer.supervision.jobs import JobPool, note_progress
from trimaran.tasks import finish_even_if_cancelled

type OnRead = Callable[[int], object]  # Takes the number of bytes that were just read.

_THREADS_MAX: Final = 256  # Threads start only on demand, so the quotas determine their actual number.


class _StoppedError(Exception):
    """Ends the work in a thread whose caller was cancelled."""


class Author(NamedTuple):
    """The member whose version causes a job."""

    group: str
    user: str  # Empty for work that is charged to the group as a whole.


class FileThreads:
    """A thread pool with quotas. Use it only on the event loop.

    Each group may run `quota` jobs at once, and one author half of them. The user's own work has a separate quota.
    """

    def __init__(self, quota: int) -> None:
        self._quota = quota
        self._executor = JobPool(_THREADS_MAX, thread_name_prefix="files")
        # A semaphore exists only while a job holds it or waits for it.
        self._semaphores: WeakValueDictionary[Hashable, asyncio.Semaphore] = WeakValueDictionary()

    async def run[T](
        self, work: Callable[[OnRead], T], on_read: OnRead = lambda _: None, *, author: Author | None
    ) -> T:
        """Run blocking work that reports the bytes it reads. If the caller is cancelled, it ends at its next report.

        `author` is None for the user's own work. Work that another member can trigger must have an author.
        """
        is_stopped = threading.Event()

        def report(size_bytes: int) -> None:
            if is_stopped.is_set():
                raise _StoppedError
            note_progress()
            on_read(size_bytes)

        limits: dict[Hashable, int] = (
            {None: self._quota} if author is None else {author: self._quota // 2, author.group: self._quota}
        )
        async with AsyncExitStack() as turns:
            for key, limit in limits.items():
                await turns.enter_async_context(self._semaphores.setdefault(key, asyncio.Semaphore(limit)))
            # As in `asyncio.to_thread`, the work gets the caller's context, and with it the caller's locks.
            running = asyncio.get_running_loop().run_in_executor(
                self._executor, copy_context().run, work, report
            )
            return await finish_even_if_cancelled(running, is_stopped.set)

    def close(self) -> None:
        """Accept no more work. This does not wait for running jobs."""
        self._executor.shutdown(wait=False, cancel_futures=True)
