"""Iterates over the files of a group to count their replicas, without blocking the event loop.

`payer` is the request to charge, or None for work that is free, such as the metrics.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from typing import Final

from prometheus_client.core import Metric

from cluster.service.metrics import gauge, gauge_by
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine.copies import CopyCounter
from state_machine.state.meter import METER
from state_machine.state.rows import File

COPIES_PER_ROW: Final = 4  # Counting this many copies costs one row.
ACCESSES_PER_ROW: Final = 16  # This many table accesses, as counted by `METER`, cost one row.
SLICE_ROWS: Final = 500  # The work between two yields to the event loop.


async def in_slices[T](
    service: Service, group: str, items: Iterable[T], payer: Request | None
) -> AsyncIterator[tuple[CopyCounter, T]]:
    """Yield each item with an up-to-date `CopyCounter` for the group, pausing after each batch of work.

    The state may change during a pause, so the counter is rebuilt after it. Iteration stops early if the
    group is deleted. The caller's loop body must not await.

    The rows that the loop body reads are charged to `payer`, which must already have passed `RowRateLimit.admit`.
    A payer in debt is slowed down but never rejected, because the count of a large group could otherwise
    never finish.
    """

    def charge(rows: int) -> float:
        """Charge the payer, and return the seconds that it must wait."""
        return service.row_rate.charge_after(payer, rows) if payer else 0

    if group not in service.state.groups:
        return
    copy_counter, accesses = service.copy_counter(group), 0
    for item in items:
        accesses_before = METER.accesses
        yield copy_counter, item
        # `METER` counts the table accesses of the whole process. If the loop body awaited, the payer would be
        # charged for other tasks' work.
        body_accesses = METER.accesses - accesses_before
        accesses += ACCESSES_PER_ROW + body_accesses  # Every item costs at least one row.
        rows = accesses // ACCESSES_PER_ROW
        if rows >= SLICE_ROWS:
            await asyncio.sleep(charge(rows))
            if group not in service.state.groups:
                return
            copy_counter, accesses = service.copy_counter(group), 0
    charge(accesses // ACCESSES_PER_ROW)


async def file_histories(
    service: Service, group: str, payer: Request | None
) -> AsyncIterator[tuple[CopyCounter, str, list[File]]]:
    """Yield (copy counter, name, versions oldest first) for each file, in batches like `in_slices`.

    Raises `ProblemError` if `payer` is over its rate limit at the start.
    """
    state = service.state
    if payer:
        service.row_rate.admit(payer)  # Reject the request before paying for the sort.
    async for copy_counter, name in in_slices(service, group, sorted(state.files.rows(group)), payer):
        if history := state.history(group, name):
            yield copy_counter, name, history


async def replication_metrics(service: Service) -> list[Metric]:
    """Return gauges for the replicas by state, and for the files that are at risk or under-replicated.

    Files are counted only in groups with an accepted replica, because other groups have not opted in to
    replication.
    """
    replicas_by_state = Counter(
        dict.fromkeys(("online", "offline", "stale", "full", "stopped", "waiting"), 0)
    )
    groups, at_risk, under_replicated = [], 0, 0
    for group, rows in service.state.replicas.items():
        copy_counter = service.copy_counter(group)
        if any(replica.is_accepted for replica in rows.values()):
            groups.append(group)
        for peer_id, replica in rows.items():
            if not replica.is_accepted:
                replicas_by_state["waiting"] += 1
            elif copy_counter.offline_ms(peer_id):  # 0 while the peer is online.
                replicas_by_state["stale" if copy_counter.is_stale(peer_id) else "offline"] += 1
            elif replica.is_stopped:
                replicas_by_state["stopped"] += 1
            else:
                replicas_by_state["full" if replica.is_full else "online"] += 1
    for group in groups:
        async for copy_counter, name, history in file_histories(service, group, payer=None):
            file = history[-1]  # Only the newest version counts.
            at_risk += copy_counter.is_at_risk(name, file)
            under_replicated += copy_counter.replica_count(name, file) < copy_counter.target_replica_count(
                name, file
            )
    return [
        gauge_by("state", "trimaran_replicas", "Replicas in all groups, by state", replicas_by_state),
        gauge(
            "trimaran_files_at_risk",
            "Files stored on fewer than two devices, in groups with replicas",
            at_risk,
        ),
        gauge(
            "trimaran_files_under_replicated",
            "Files with fewer replicas than their group's target",
            under_replicated,
        ),
    ]
