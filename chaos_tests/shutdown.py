"""Graceful shutdown for long-running test programs.

The first SIGTERM or SIGINT cancels the main task, whose `finally` blocks remove trackers and namespaces. Later
signals are ignored, so that a second Ctrl-C does not interrupt the cleanup.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine, Iterable
from types import FrameType
from typing import Any, NoReturn

SIGNALS = (signal.SIGTERM, signal.SIGINT)


async def end(tasks: Iterable[asyncio.Task[Any]]) -> list[Exception]:
    """Cancel tasks repeatedly until all have finished, and return the exceptions that they raised.

    One cancellation is not enough: aiohttp can mistake it for a timeout that is due at the same moment, and swallow
    it.
    """
    tasks = list(tasks)
    while pending := [task for task in tasks if not task.done()]:
        for task in pending:
            task.cancel()
        await asyncio.wait(pending, timeout=0.2)
    raised = [None if task.cancelled() else task.exception() for task in tasks]
    return [error for error in raised if isinstance(error, Exception)]


def prepare() -> None:
    """Make SIGTERM and SIGINT raise `SystemExit` outside `run` too."""
    for number in SIGNALS:
        signal.signal(number, _exit)


def _exit(number: int, frame: FrameType | None) -> NoReturn:
    for signal_number in SIGNALS:
        signal.signal(signal_number, signal.SIG_IGN)
    raise SystemExit(128 + number)


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, but a signal cancels `main` and raises `SystemExit` with 128 plus the signal number."""
    received: list[int] = []

    async def guarded() -> T:
        task = asyncio.current_task()
        assert task is not None

        def on_signal(number: int) -> None:
            if not received:
                task.cancel()
            received.append(number)

        for number in SIGNALS:
            asyncio.get_running_loop().add_signal_handler(number, on_signal, number)
        return await main

    try:
        return asyncio.run(guarded())
    except asyncio.CancelledError:
        if not received:
            raise
        raise SystemExit(128 + received[0]) from None
    finally:
        prepare()
