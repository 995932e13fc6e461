"""Counts of the copies of many files, in slices, so that a large group does not block the event loop."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from typing import Final, TypeVar

from prometheus_client.core import Metric

from cluster.service.metrics import gauge, gauge_by
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine.copies import Census
from state_machine.state.meter import METER
from state_machine.state.rows import File

COPIES_PER_ROW: Final = 4  # that are counted in the time in which one file is listed
ACCESSES_PER_ROW: Final = 16  # the same for row accesses, which `METER` counts
SLICE_ROWS: Final = 500  # that are counted before other tasks may run

T = TypeVar("T")


async def in_slices(
    service: Service, group: str, items: Iterable[T], payer: Request | None
) -> AsyncIterator[tuple[Census, T]]:
    """Yield each item with a census, because the state may change between two of them.

    The request `payer`, which the caller has admitted, is charged for the rows that the loop's body reads, which
    must not wait for anything. A count that has begun slows down,
    but is not refused: that of a large group would never end.
    """

    def pay(rows: int) -> float:
        return service.row_rate.owe(payer, rows) if payer else 0

    if group not in service.machine.state.groups:
        return
    census, accesses = service.census(group), 0
    for item in items:
        accesses_before = METER.accesses
        yield census, item
        accesses += ACCESSES_PER_ROW + METER.accesses - accesses_before
        if (rows := accesses // ACCESSES_PER_ROW) >= SLICE_ROWS:
            await asyncio.sleep(pay(rows))
            if group not in service.machine.state.groups:
                return
            census, accesses = service.census(group), 0
    pay(accesses // ACCESSES_PER_ROW)


async def histories(
    service: Service, group: str, payer: Request | None
) -> AsyncIterator[tuple[Census, str, list[File]]]:
    """Yield the files of a group, as `in_slices` does. Raises `ProblemError`."""
    state = service.machine.state
    if payer:
        service.row_rate.admit(payer)  # before the names are sorted
    async for census, name in in_slices(service, group, sorted(state.files.rows(group)), payer):
        if history := state.history(group, name):
            yield census, name, history


async def copy_metrics(service: Service) -> list[Metric]:
    """Count the keepers, and the files of the groups that have an accepted one. Other groups have not asked for copies."""
    keepers = Counter(dict.fromkeys(("online", "off", "silent", "full", "waiting"), 0))
    groups, at_risk, short = [], 0, 0
    for group, rows in service.machine.state.keepers.items():
        census = service.census(group)
        if any(each.is_accepted for each in rows.values()):
            groups.append(group)
        for peer_id, keeper in rows.items():
            if not keeper.is_accepted:
                keepers["waiting"] += 1
            elif census.off_ms(peer_id):
                keepers["silent" if census.is_silent(peer_id) else "off"] += 1
            else:
                keepers["full" if keeper.is_full else "online"] += 1
    for group in groups:
        async for census, name, (*_, file) in histories(service, group, payer=None):
            at_risk += census.is_at_risk(name, file)
            short += census.kept(name, file) < census.wanted_for(name, file)
    return [
        gauge_by("state", "trimaran_keepers", "Keepers of all groups", keepers),
        gauge("trimaran_files_at_risk", "Files on fewer than two computers, in groups with keepers", at_risk),
        gauge("trimaran_files_short", "Files that fewer keepers hold than their group wants", short),
    ]
