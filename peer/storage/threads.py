"""Runs long reads of local files in threads, so that they can be cancelled."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor
from contextlib import asynccontextmanager
from typing import TypeAlias, TypeVar
from weakref import WeakValueDictionary

from cluster.api.tasks import finish_even_if_cancelled

T = TypeVar("T")
OnRead: TypeAlias = Callable[[int], object]  # Takes the number of bytes that were just read.


class _StoppedError(Exception):
    """Ends the work in a thread whose caller was cancelled."""


class ThreadQuota:
    """Limits the work that other members cause in a pool of `threads`. Use it only on the event loop.

    One author gets half of the threads, and one thread stays free for the user's own commands.
    """

    def __init__(self, threads: int) -> None:
        self._total = asyncio.Semaphore(threads - 1)
        self._per_author_max = threads // 2
        # A semaphore exists only while a task holds it or waits for it.
        self._by_author: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def turn(self, author: str) -> AsyncIterator[None]:
        """Wait until the author's work may take another thread inside the block."""
        async with self._by_author.setdefault(author, asyncio.Semaphore(self._per_author_max)), self._total:
            yield


async def read_in_thread(
    executor: Executor, work: Callable[[OnRead], T], on_read: OnRead = lambda _: None
) -> T:
    """Run blocking work that reports the bytes it reads. If the caller is cancelled, it ends at its next report."""
    is_stopped = threading.Event()

    def report(size_bytes: int) -> None:
        if is_stopped.is_set():
            raise _StoppedError
        on_read(size_bytes)

    running = asyncio.get_running_loop().run_in_executor(executor, work, report)
    return await finish_even_if_cancelled(running, is_stopped.set)
