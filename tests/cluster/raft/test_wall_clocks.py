"""A node finds out that its own clock is wrong, and never takes the clocks of the others for wrong."""

from __future__ import annotations

from typing import Any

import pytest

from cluster.raft.wall_clocks import WallClocks

HOUR_MS = 3_600_000


class Machine:
    def __init__(self, wall_ms: int) -> None:
        self._wall_ms, self.seconds = wall_ms, 0.0

    def now(self) -> float:
        return self.seconds

    def wall_ms(self) -> int:
        return self._wall_ms + round(self.seconds * 1000)


@pytest.mark.parametrize(
    ("others", "ahead"),
    [
        ([], 0),
        ([-HOUR_MS], 0),  # two nodes cannot tell which of them is wrong
        ([0, -HOUR_MS], 0),
        ([HOUR_MS, -HOUR_MS], 0),
        ([-HOUR_MS, -HOUR_MS], HOUR_MS),
        ([HOUR_MS, HOUR_MS, HOUR_MS], -HOUR_MS),
        ([0, 0, HOUR_MS, HOUR_MS], 0),
    ],
)
def test_the_majority_of_clocks_is_right(others: list[int], ahead: int) -> None:
    machine: Any = Machine(10 * HOUR_MS)
    clocks = WallClocks(machine)
    for number, other in enumerate(others):
        clocks.heard(f"n{number}", 10 * HOUR_MS + other)
    machine.seconds += 100
    assert clocks.ahead_ms() == ahead
    for number in range(len(others)):
        clocks.forget(f"n{number}")
    assert clocks.ahead_ms() == 0


def test_a_node_that_has_just_heard_its_first_other_clock_doubts_its_own() -> None:
    machine: Any = Machine(10 * HOUR_MS)
    clocks = WallClocks(machine)
    clocks.heard("n2", 9 * HOUR_MS)
    assert clocks.ahead_ms() == HOUR_MS
    clocks.heard("n3", 10 * HOUR_MS)
    assert clocks.ahead_ms() == 0
