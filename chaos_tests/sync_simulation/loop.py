"""An asyncio event loop with virtual time, on which several simulated processes run in a reproducible order."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import os
import random
import socket
import time
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar
from typing import Any, Final

EPOCH_SECONDS: Final = 1_780_000_000  # The Unix time at which the virtual clock starts.
_TICK_SECONDS: Final = 1e-5  # Each iteration takes this long, so that a loop that polls the clock ends.
_JOB_SECONDS: Final = 0.004
_SLOW_JOB_SECONDS: Final = 0.5


class Process:
    """One run of a daemon or tracker. After `is_alive` is cleared, none of its callbacks run, as after SIGKILL."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address
        self.is_alive = True
        self.context = Context()
        self.context.run(current_process.set, self)

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in this process. The task never ends if the process is killed."""
        return LOOP.create_task(work, context=self.context.copy())


# None while the simulation's own code runs.
current_process: ContextVar[Process | None] = ContextVar("current_process", default=None)


class _Task(asyncio.Task[Any]):
    """A task whose position in a set does not depend on its memory address."""

    _numbers = itertools.count()

    def __init__(self, work: Any, **options: Any) -> None:
        self._number = next(self._numbers)
        super().__init__(work, **options)

    def __hash__(self) -> int:
        return self._number


class VirtualLoop(asyncio.BaseEventLoop):
    """Jumps to the next timer whenever it is idle, and runs the jobs of executors inline after a random delay."""

    _ready: deque[Any]

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.slow_job_rate = 0.0
        self._timers: list[tuple[float, int, Any]] = []
        self._numbers = itertools.count()
        # Garbage collection would run the `finally` blocks of a killed process.
        self._unfinished: set[_Task] = set()

    def time(self) -> float:
        return self.now

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = _Task(coro, loop=self, **options)
        self._unfinished.add(task)
        task.add_done_callback(self._unfinished.discard)
        return task

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._numbers), handle))
        return handle

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        future: asyncio.Future[T] = self.create_future()

        def finish(setter: Callable[[Any], None], value: object) -> None:
            if not future.cancelled():
                setter(value)

        def run() -> None:
            # Like a thread, the job runs even if its caller has been cancelled.
            try:
                result = func(*args)
            except Exception as error:
                self.call_at(self._after_delay(), finish, future.set_exception, error)
            else:
                self.call_at(self._after_delay(), finish, future.set_result, result)

        self.call_at(self._after_delay(), run)
        return future

    def _after_delay(self) -> float:
        is_slow = random.random() < self.slow_job_rate
        return self.now + random.random() * (_SLOW_JOB_SECONDS if is_slow else _JOB_SECONDS)

    def _run_once(self) -> None:
        ready, timers = self._ready, self._timers
        if not ready:
            self.now = max(self.now, timers[0][0])
        self.now += _TICK_SECONDS
        while timers and timers[0][0] <= self.now:
            ready.append(heapq.heappop(timers)[2])
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                process = handle._context.get(current_process)
                if process is None or process.is_alive:
                    self._run_handle(handle, process)

    def _run_handle(self, handle: Any, process: Process | None) -> None:
        try:
            handle._context.run(handle._callback, *handle._args)
        except BaseException as error:
            if process is None or process.is_alive:
                self.call_exception_handler({"message": "a callback failed", "exception": error})


LOOP: Final = VirtualLoop()


def patch(owner: object, **replacements: object) -> None:
    """Replace attributes for the rest of the process. Raises AttributeError if one no longer exists."""
    for name, replacement in replacements.items():
        getattr(owner, name)
        setattr(owner, name, replacement)


def install() -> None:
    """Take all clocks from `LOOP`, and all randomness from the `random` module's global generator.

    Call this before the product is imported, because it binds clocks as default arguments.
    """
    patch(
        time,
        monotonic=LOOP.time,
        perf_counter=LOOP.time,
        thread_time=LOOP.time,
        time=lambda: EPOCH_SECONDS + LOOP.now,
        time_ns=lambda: EPOCH_SECONDS * 10**9 + int(LOOP.now * 1e9),
        sleep=lambda _: None,
    )
    random.seed(0)
    seed = random.Random.seed
    patch(random.Random, seed=lambda self, a=None: seed(self, random.getrandbits(64) if a is None else a))
    patch(random, _urandom=random.randbytes)
    patch(os, urandom=random.randbytes, cpu_count=lambda: 2)
    patch(socket, gethostname=lambda: getattr(current_process.get(), "name", "simulation"))
