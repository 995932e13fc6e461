"""Background cleanup that isolates poison items, so that one bug cannot stall all garbage collection.

A command that hits an internal error is rolled back as a whole, and would fail again in the next round.
`BatchWriter` and `Sweeper` narrow the failure down to one peer, partition or tombstone, and clean up
everything else. A failed item is retried after a minute, so it is cleaned up once an upgrade fixes the bug.

All these commands are safe to repeat and to split.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Final

from msgspec.structs import replace

from cluster.api import problems as kinds
from cluster.service.problems import ProblemError
from state_machine.commands import AnyCommand, ExpirePeers, Prune, RemoveKeyPeers, RenewPeers
from state_machine.machine import StateMachine
from state_machine.rules.sweeps import next_sweep, sweep_tombstone

Write = Callable[[AnyCommand], Awaitable[object]]
"""Proposes a command. Raises `ProblemError` unless it was applied."""

BATCH_FIELDS: Final[dict[type[AnyCommand], str]] = {
    ExpirePeers: "peers",
    RemoveKeyPeers: "peer_ids",
    Prune: "partitions",
    RenewPeers: "peer_ids",
}
"""The commands that consist of independent items, and the field that holds the items."""

RETRY_SECONDS: Final = 60.0


class _RecentFailures:
    """The set of recently failed items. Cleanup skips them, because every node logs every failed attempt."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._retry_at: dict[Hashable, float] = {}

    def __contains__(self, item: object) -> bool:
        return item in self._retry_at and self._monotonic() < self._retry_at[item]

    def add(self, item: Hashable) -> None:
        self._retry_at = {failed: retry_at for failed, retry_at in self._retry_at.items() if failed in self}
        self._retry_at[item] = self._monotonic() + RETRY_SECONDS


class BatchWriter:
    """Applies batch commands. After an internal error, it bisects the batch to find the items that fail."""

    def __init__(self, write: Write, monotonic: Callable[[], float]) -> None:
        self._write = write
        self._failed = _RecentFailures(monotonic)

    async def write(self, command: AnyCommand) -> None:
        """Apply every item that can be applied.

        Raises `ProblemError` for any failure except an internal error.
        """
        kind = type(command)
        field = BATCH_FIELDS[kind]
        items = tuple(item for item in getattr(command, field) if (kind, item) not in self._failed)
        if not items:
            return
        try:
            await self._write(replace(command, **{field: items}))
        except ProblemError as problem:
            if problem.kind is not kinds.INTERNAL:
                raise
            if len(items) == 1:
                self._failed.add((kind, items[0]))
                return
            middle = len(items) // 2
            await self.write(replace(command, **{field: items[:middle]}))
            await self.write(replace(command, **{field: items[middle:]}))


class Sweeper:
    """Garbage-collects the rows behind tombstones, one small command at a time."""

    def __init__(self, machine: StateMachine, write: Write, monotonic: Callable[[], float]) -> None:
        self._machine = machine
        self._write = write
        self._failed = _RecentFailures(monotonic)

    async def run(self, is_leader: Callable[[], bool]) -> None:
        """Sweep until nothing is left, this node loses leadership, or the cluster rejects a write."""
        while is_leader():
            command = next_sweep(self._machine.state, self._failed)
            if command is None:
                return
            try:
                await self._write(command)
            except ProblemError as problem:
                if problem.kind is not kinds.INTERNAL:
                    return
                self._failed.add(sweep_tombstone(command))
            await asyncio.sleep(0)
