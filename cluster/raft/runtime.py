"""The injectable clock, timers and random numbers of a Raft node.

`AsyncioRuntime` implements `Runtime` with asyncio, and the simulation implements it with virtual time. To
keep the simulation deterministic, the Raft core must not read a clock, schedule a call or draw a random
number in any other way. The transport is exempt, because the simulation replaces it.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from typing import Protocol

from cluster.raft.disk import Syncer


class Handle(Protocol):
    def cancel(self) -> None: ...


class Runtime(Protocol):
    """A scheduler that runs all callbacks sequentially on one thread."""

    random: random.Random
    syncer: Syncer

    def now(self) -> float:
        """Return monotonic time in seconds. Values from different processes are not comparable."""

    def wall_ms(self) -> int:
        """Return wall-clock time in milliseconds since the Unix epoch. It may be wrong, and may jump."""

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Handle: ...

    def call_soon(self, callback: Callable[[], None]) -> Handle: ...


class AsyncioRuntime:
    def __init__(self, syncer: Syncer, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop if loop is not None else asyncio.get_running_loop()
        self.syncer = syncer
        self.random = random.Random()  # noqa: S311 - not used for secrets
        self.now: Callable[[], float] = self._loop.time

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Handle:
        return self._loop.call_later(seconds, callback)

    def call_soon(self, callback: Callable[[], None]) -> Handle:
        return self._loop.call_soon(callback)
