"""When the computers of the simulated year are off. The year begins on a Monday, and all times are in ticks."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Final

from msgspec import Struct

TICK_MS: Final = 5 * 60_000  # half the patience of a claim
HOUR: Final = 3_600_000 // TICK_MS
DAY: Final = 24 * HOUR
YEAR: Final = 365 * DAY

Absences = Iterator[tuple[int, int]]  # from when until when; they may overlap
Habit = Callable[[random.Random], Absences]


def _nights(chance: random.Random, days: range) -> Absences:
    """From between 17 and 19 o'clock until between 8 and 10."""
    for day in days:
        evening = day * DAY + 17 * HOUR + chance.randrange(2 * HOUR)
        yield evening, (day + 1) * DAY + 8 * HOUR + chance.randrange(2 * HOUR)


def server(chance: random.Random) -> Absences:
    """Off for a night each month."""
    return _nights(chance, range(chance.randrange(30), 365, 30))


def neglected_server(chance: random.Random) -> Absences:
    """As a server, and twice a year nobody switches it on for two to four days."""
    yield from server(chance)
    for begin in (chance.randrange(YEAR) for _ in range(2)):
        yield begin, begin + chance.randrange(2 * DAY, 4 * DAY)


def desktop(chance: random.Random) -> Absences:
    """Off each night."""
    return _nights(chance, range(365))


def laptop(chance: random.Random) -> Absences:
    """Off each night, each weekend, and for three holidays of one or two weeks."""
    yield from desktop(chance)
    for saturday in range(5 * DAY, YEAR, 7 * DAY):
        yield saturday, saturday + 2 * DAY
    for monday in (chance.randrange(52) * 7 * DAY for _ in range(3)):
        yield monday, monday + chance.choice((7, 14)) * DAY


class Team(Struct, frozen=True):
    """Twenty computers. Those that are no keepers are laptops."""

    keepers: int
    habit: Habit  # of the keepers


COMPUTERS: Final = 20
TEAMS: Final = {
    "servers": Team(5, server),
    "neglected-servers": Team(5, neglected_server),
    "desktops": Team(20, desktop),
    "laptops": Team(20, laptop),
}
