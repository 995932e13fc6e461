"""Downtime patterns of the devices in the simulated year. The year starts on a Monday, and all times are in ticks."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Final

from msgspec import Struct

TICK_MS: Final = 5 * 60_000  # Half the timeout of a replica assignment.
HOUR: Final = 3_600_000 // TICK_MS
DAY: Final = 24 * HOUR
YEAR: Final = 365 * DAY

OfflineIntervals = Iterator[tuple[int, int]]  # Offline intervals as (start, end). They may overlap.
DowntimePattern = Callable[[random.Random], OfflineIntervals]


def _nights(rng: random.Random, days: range) -> OfflineIntervals:
    """Yield overnight downtime that starts between 17:00 and 19:00, and ends between 08:00 and 10:00."""
    for day in days:
        evening = day * DAY + 17 * HOUR + rng.randrange(2 * HOUR)
        yield evening, (day + 1) * DAY + 8 * HOUR + rng.randrange(2 * HOUR)


def server(rng: random.Random) -> OfflineIntervals:
    """Offline for one night each month."""
    return _nights(rng, range(rng.randrange(30), 365, 30))


def neglected_server(rng: random.Random) -> OfflineIntervals:
    """Like a server, but also offline for two to four days, twice a year."""
    yield from server(rng)
    for begin in (rng.randrange(YEAR) for _ in range(2)):
        yield begin, begin + rng.randrange(2 * DAY, 4 * DAY)


def desktop(rng: random.Random) -> OfflineIntervals:
    """Offline every night."""
    return _nights(rng, range(365))


def laptop(rng: random.Random) -> OfflineIntervals:
    """Offline every night, every weekend, and for three holidays of one or two weeks."""
    yield from desktop(rng)
    for saturday in range(5 * DAY, YEAR, 7 * DAY):
        yield saturday, saturday + 2 * DAY
    for monday in (rng.randrange(52) * 7 * DAY for _ in range(3)):
        yield monday, monday + rng.choice((7, 14)) * DAY


class Team(Struct, frozen=True):
    """A team of twenty devices. Devices without a replica follow the laptop pattern."""

    replicas: int  # The number of devices with a replica.
    downtime: DowntimePattern  # The downtime pattern of those devices.


DEVICES: Final = 20
TEAMS: Final = {
    "servers": Team(5, server),
    "neglected-servers": Team(5, neglected_server),
    "desktops": Team(20, desktop),
    "laptops": Team(20, laptop),
}
