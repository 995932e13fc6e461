"""Fair CPU scheduling for request handlers: round-robin time slices on top of the asyncio event loop.

asyncio runs every ready task before it polls sockets and timers again. A thousand cheap requests from one
caller could therefore delay Raft's heartbeats and all other callers for seconds. Trackers and peers run handlers
through `TimeSlices`, which measures how long each caller's handlers run. Once a caller has used up its slice,
its handlers wait for a later iteration of the loop.

The scheduler is work-conserving: a lone caller still gets the whole node. Because it measures time, it also
covers work that no quota counts.
"""

from __future__ import annotations

import asyncio
import time
import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Hashable
from dataclasses import dataclass, field
from typing import Any, Final

SLICE_SECONDS: Final = 0.004  # The longest run time per caller in one iteration of the event loop.
_WAKEUPS_MAX: Final = 32  # The waiting handlers of one caller that are woken per iteration.
_SLICE_PARTS_MAX: Final = 16


def slice_seconds(backlogged: int) -> float:
    """Return the slice for an iteration after one in which this many callers had work left over.

    They divide one slice among them, so that a flood from several addresses does not lengthen the iterations.
    """
    return SLICE_SECONDS / max(1, min(backlogged, _SLICE_PARTS_MAX))


@dataclass(slots=True)
class _Account:
    used_seconds: float = 0.0  # Run time in the current iteration of the event loop.
    waiting: deque[asyncio.Future[None]] = field(default_factory=deque)


class TimeSlices:
    """Drives coroutines step by step, and delays the steps of callers that have used up their time slice."""

    def __init__(self, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock = clock
        self._slice_seconds = SLICE_SECONDS
        self._accounts: dict[Hashable, _Account] = {}  # Only the callers that have just run or are waiting.

    @types.coroutine
    def run[T](self, caller: Hashable, handler: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
        """Await `handler`, and charge each of its steps (the code between two suspensions) to `caller`."""
        # This loop does what `await handler` would do (PEP 380), with a wait and a measurement around each
        # step. An exception that the task throws into this generator, such as a cancellation, is kept in
        # `error` and thrown into the handler as its next step, so that the handler's cleanup always runs.
        error: BaseException | None = None
        while True:
            try:
                if error is None:  # A cancellation or other exception is delivered without waiting.
                    yield from self._wait_for_slice(caller)
            except BaseException as interruption:
                error = interruption
            started_at = self._clock()
            try:
                awaited = handler.send(None) if error is None else handler.throw(error)
            except StopIteration as stop:
                result: T = stop.value
                return result
            finally:
                error = None
                self._account(caller).used_seconds += self._clock() - started_at
            try:
                # Pass whatever the handler awaits on to the asyncio task, as `await` would.
                yield awaited
            except BaseException as interruption:
                error = interruption

    def _wait_for_slice(self, caller: Hashable) -> Generator[Any]:
        """Wait until the caller has time left. Does not suspend if it has time and no handler is queued."""
        account = self._account(caller)
        must_wait = bool(account.waiting)  # Do not overtake the caller's queued handlers.
        was_woken = False
        while must_wait or account.used_seconds >= self._slice_seconds:
            turn = asyncio.get_running_loop().create_future()
            if was_woken:
                # The slice ran out before this handler could run, so it keeps its position at the front.
                account.waiting.appendleft(turn)
            else:
                account.waiting.append(turn)
            yield from turn
            account = self._account(caller)  # A later round may have deleted the previous account.
            must_wait = False
            was_woken = True

    def _account(self, caller: Hashable) -> _Account:
        """Return the caller's account, creating it if necessary.

        Invariant: exactly one call of `_begin_round` is scheduled while `_accounts` is not empty. The first
        account schedules it here, and `_begin_round` reschedules itself until it has deleted the last
        account.
        """
        if (account := self._accounts.get(caller)) is None:
            if not self._accounts:
                asyncio.get_running_loop().call_soon(self._begin_round)
            account = self._accounts[caller] = _Account()
        return account

    def _begin_round(self) -> None:
        """Give every caller a new slice. Runs once in each iteration of the loop while any handler is active."""
        self._slice_seconds = slice_seconds(sum(bool(account.waiting) for account in self._accounts.values()))
        wakeups_max = round(_WAKEUPS_MAX * self._slice_seconds / SLICE_SECONDS)
        for caller, account in list(self._accounts.items()):
            account.used_seconds = 0.0
            if not account.waiting:
                del self._accounts[caller]
            for _ in range(min(wakeups_max, len(account.waiting))):
                turn = account.waiting.popleft()
                if not turn.done():  # The waiting handler may have been cancelled.
                    turn.set_result(None)
        if self._accounts:
            asyncio.get_running_loop().call_soon(self._begin_round)
