"""Clocks for code that runs inside the test process, which do not count the pauses of that process.

On a busy machine, the process can pause for longer than a short timeout. Raft nodes would then hold an election that
the test has not caused, and a client would give up before a tracker in the same process has had a turn.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest import mock

from cluster.raft.runtime import AsyncioRuntime

STEP_SECONDS_MAX: Final = 0.1  # Running code reads its clock several times within this interval.


class _SteadyClock:
    def __init__(self) -> None:
        self._read_at = self._steady_time = time.monotonic()

    def __call__(self) -> float:
        previous, self._read_at = self._read_at, time.monotonic()
        self._steady_time += min(self._read_at - previous, STEP_SECONDS_MAX)
        return self._steady_time


class _SteadyRuntime(AsyncioRuntime):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.now = _SteadyClock()


@contextmanager
def steady_raft_clocks() -> Iterator[None]:
    """Give this clock to the Raft nodes that are started inside the block."""
    with mock.patch("cluster.raft.node.AsyncioRuntime", _SteadyRuntime):
        yield


@contextmanager
def steady_event_loop() -> Iterator[None]:
    """Give this clock to the running event loop, and so to all of its timeouts, inside the block."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def tick() -> None:
        """Wake the loop, so that an idle period does not look like a pause."""
        nonlocal timer
        timer = loop.call_later(STEP_SECONDS_MAX / 4, tick)

    with mock.patch.object(loop, "time", _SteadyClock()):
        timer = loop.call_later(0, tick)
        try:
            yield
        finally:
            timer.cancel()
