"""Virtual time for the discrete-event simulation: one global event queue, and each process's view of it.

Events with the same timestamp run in the order in which they were scheduled, so a seed determines the whole
run.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable

from cluster.raft.disk import Syncer


class Event:
    """A scheduled callback that can be cancelled."""

    __slots__ = ("callback", "cancelled")

    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback = callback
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


class Clock:
    """The global event queue. `now` is in virtual seconds, and `steps` counts the events that have run."""

    def __init__(self) -> None:
        self.now = 0.0
        self.steps = 0
        self._queue: list[tuple[float, int, Event]] = []
        self._count = 0

    def at(self, time: float, callback: Callable[[], None]) -> Event:
        event = Event(callback)
        self._count += 1
        heapq.heappush(self._queue, (max(time, self.now), self._count, event))
        return event

    def later(self, seconds: float, callback: Callable[[], None]) -> Event:
        return self.at(self.now + seconds, callback)

    def run_until(self, end: float) -> None:
        while self._queue and self._queue[0][0] <= end:
            time, _, event = heapq.heappop(self._queue)
            if not event.cancelled:
                self.now = time
                self.steps += 1
                event.callback()
        self.now = max(self.now, end)


class ProcessRuntime:
    """The `Runtime` of one simulated process.

    Callbacks are dropped once the process has died, and are deferred while it is paused. Like a real
    monotonic clock, `now` starts at an arbitrary value. Each call to `now` advances it slightly, so that
    time-sliced loops terminate.
    """

    def __init__(self, clock: Clock, seed: random.Random, syncer: Syncer) -> None:
        self.random = random.Random(seed.getrandbits(64))
        self.syncer = syncer
        self.alive = True
        self.paused = False
        # Wraps every callback, to catch crashes and check invariants.
        self.wrapper: Callable[[Callable[[], None]], None] = lambda callback: callback()
        self._clock = clock
        self.offset = self.random.uniform(10, 10_000)
        self._spent = 0.0
        self._held: list[Event] = []  # Events deferred by a pause.

    def now(self) -> float:
        self._spent += 2e-6
        return self.offset + self._clock.now + self._spent

    def wall_ms(self) -> int:
        return round(self._clock.now * 1000) + 1

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Event:
        return self._schedule(max(0.0, seconds), callback)

    def call_soon(self, callback: Callable[[], None]) -> Event:
        return self._schedule(0.0, callback)

    def _schedule(self, seconds: float, callback: Callable[[], None]) -> Event:
        inner = Event(callback)
        self._clock.later(seconds, lambda: self.run(inner))
        return inner

    def run(self, event: Event) -> None:
        if event.cancelled or not self.alive:
            return
        if self.paused:
            self._held.append(event)
            return
        self.wrapper(event.callback)

    def resume(self) -> None:
        self.paused = False
        held, self._held = self._held, []
        for event in held:
            self._clock.later(0.0, lambda event=event: self.run(event))  # type: ignore[misc]
