"""Round-robin scheduling of request handlers on the event loop.

asyncio runs every ready task before it polls sockets and timers again. A thousand cheap requests of one caller can
therefore block Raft's heartbeats, and all other callers, for seconds. This scheduler measures the time that each caller's
handlers run. A caller who has used up a time slice continues in a later iteration of the loop.

It never leaves the loop idle, so a caller who is alone still gets the whole node. Because it measures time, it also covers
work that no quota counts.
"""

from __future__ import annotations

import asyncio
import time
import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Hashable
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

T = TypeVar("T")

SLICE_SECONDS: Final = 0.004
_WAKEUPS_MAX: Final = 32  # of one caller's waiting handlers in one iteration


@dataclass(slots=True)
class _Account:
    used_seconds: float = 0.0  # in the current iteration of the loop
    waiting: deque[asyncio.Future[None]] = field(default_factory=deque)


class TimeSlices:
    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock = clock
        self._accounts: dict[Hashable, _Account] = {}  # of the callers who have just run, or who wait

    @types.coroutine
    def run(self, caller: Hashable, handler: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
        """Await `handler`, and charge each of its steps (the code between two suspensions) to `caller`."""
        error: BaseException | None = None
        while True:
            try:
                if error is None:  # a cancellation is delivered without delay
                    yield from self._wait_for_slice(caller)
            except BaseException as interruption:
                error = interruption
            started_at = self._clock()
            try:
                awaited = handler.send(None) if error is None else handler.throw(error)
            except StopIteration as end:
                result: T = end.value
                return result
            finally:
                error = None
                self._account(caller).used_seconds += self._clock() - started_at
            try:
                yield awaited
            except BaseException as interruption:
                error = interruption

    def _wait_for_slice(self, caller: Hashable) -> Generator[Any, None, None]:
        account = self._account(caller)
        must_wait, enqueue = bool(account.waiting), account.waiting.append
        while must_wait or account.used_seconds >= SLICE_SECONDS:
            turn = asyncio.get_running_loop().create_future()
            enqueue(turn)
            yield from turn
            # A handler that was woken in vain keeps its place at the front.
            account = self._account(caller)
            must_wait, enqueue = False, account.waiting.appendleft

    def _account(self, caller: Hashable) -> _Account:
        if (account := self._accounts.get(caller)) is None:
            if not self._accounts:
                asyncio.get_running_loop().call_soon(self._begin_round)
            account = self._accounts[caller] = _Account()
        return account

    def _begin_round(self) -> None:
        """Give every caller a new slice. Runs once in each iteration of the loop while any handler is active."""
        for caller, account in list(self._accounts.items()):
            account.used_seconds = 0.0
            if not account.waiting:
                del self._accounts[caller]
            for _ in range(min(_WAKEUPS_MAX, len(account.waiting))):
                turn = account.waiting.popleft()
                if not turn.done():
                    turn.set_result(None)
        if self._accounts:
            asyncio.get_running_loop().call_soon(self._begin_round)
