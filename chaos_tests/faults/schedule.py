"""Chooses the order of the faults in a run, and the pauses between them."""

from __future__ import annotations

import random


class Schedule:
    """A seeded fault schedule.

    Every kind comes once, in random order. After that, the schedule alternates between retrying a kind that has had
    no effect yet and a random kind. A seed gives the same schedule as long as the same faults have an effect.
    """

    def __init__(self, kinds: list[str], seed: int, pause_seconds: tuple[float, float]) -> None:
        self._rng = random.Random(f"faults/{seed}")
        self._kinds, self._pause_seconds = kinds, pause_seconds
        self._order = self._rng.sample(kinds, len(kinds))
        self._without_effect = list(self._order)
        self._is_retry_turn = False

    def next(self) -> tuple[float, str]:
        """Return the pause in seconds, and the kind of fault to inject after the pause."""
        pause = self._rng.uniform(*self._pause_seconds)
        if self._order:
            return pause, self._order.pop()
        self._is_retry_turn = not self._is_retry_turn
        if self._without_effect and self._is_retry_turn:
            return pause, self._without_effect[0]
        return pause, self._rng.choice(self._kinds)

    def done(self, kind: str, had_effect: bool) -> None:
        """Record whether a fault had an effect. A kind that never had one moves to the back of the retry queue."""
        if kind in self._without_effect:
            self._without_effect.remove(kind)
            if not had_effect:
                self._without_effect.append(kind)
