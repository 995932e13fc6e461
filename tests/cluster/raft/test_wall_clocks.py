"""A node detects its own clock skew by comparing its clock with the median of the cluster."""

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
        ([-HOUR_MS], 0),  # Two nodes cannot tell which of them is wrong.
        ([0, -HOUR_MS], 0),
        ([HOUR_MS, -HOUR_MS], 0),
        ([-HOUR_MS, -HOUR_MS], HOUR_MS),
        ([HOUR_MS, HOUR_MS, HOUR_MS], -HOUR_MS),
        ([0, 0, HOUR_MS, HOUR_MS], 0),
    ],
)
def test_skew_is_measured_against_the_median(others: list[int], ahead: int) -> None:
    machine: Any = Machine(10 * HOUR_MS)
    clocks = WallClocks(machine)
    for number, other in enumerate(others):
        clocks.record(f"n{number}", 10 * HOUR_MS + other)
    machine.seconds += 100
    assert clocks.ahead_ms() == ahead
    for number in range(len(others)):
        clocks.forget(f"n{number}")
    assert clocks.ahead_ms() == 0


def test_connecting_node_distrusts_its_own_clock() -> None:
    machine: Any = Machine(10 * HOUR_MS)
    clocks = WallClocks(machine)
    clocks.record("n2", 9 * HOUR_MS)
    assert clocks.ahead_ms() == HOUR_MS
    clocks.record("n3", 10 * HOUR_MS)
    assert clocks.ahead_ms() == 0
