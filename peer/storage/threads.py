"""Runs long reads of local files in threads, so that they can be cancelled."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Executor
from typing import TypeAlias, TypeVar

from cluster.api.tasks import finish_even_if_cancelled

T = TypeVar("T")
OnRead: TypeAlias = Callable[[int], object]  # Takes the number of bytes that were just read.


class _StoppedError(Exception):
    """Ends the work in a thread whose caller was cancelled."""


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
