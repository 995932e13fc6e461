"""A clock for Raft nodes that run inside the test process, which does not count the pauses of that process.

On a busy machine, the process can pause for longer than the election timeout. All nodes would then miss their
heartbeats at once, and hold an election that the test has not caused.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest import mock

from cluster.raft.runtime import AsyncioRuntime

STEP_SECONDS_MAX: Final = 0.1  # A running node reads its clock several times within this interval.


class _SteadyRuntime(AsyncioRuntime):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._read_at = self._steady_time = self._loop.time()
        self.now = self._advance

    def _advance(self) -> float:
        previous, self._read_at = self._read_at, self._loop.time()
        self._steady_time += min(self._read_at - previous, STEP_SECONDS_MAX)
        return self._steady_time


@contextmanager
def steady_raft_clocks() -> Iterator[None]:
    """Give this clock to the Raft nodes that are started inside the block."""
    with mock.patch("cluster.raft.node.AsyncioRuntime", _SteadyRuntime):
        yield
