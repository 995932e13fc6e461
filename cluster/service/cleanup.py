"""Background cleanup that makes progress although a command fails with an internal error.

A command that fails is rolled back as a whole, and would fail again in the next round. These helpers narrow the failure
down to the rows that cause it, so that all other rows are still cleaned up. The failing rows are retried, and so are
cleaned up once an upgrade fixes the bug.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from cluster.api import problems as kinds
from cluster.service.problems import ProblemError
from state_machine.commands import AnyCommand, ExpirePeers, ForgetKeyPeers, Prune, RenewPeers
from state_machine.machine import StateMachine
from state_machine.rules.sweeps import Mark, mark_of, next_sweep

Write = Callable[[AnyCommand], Awaitable[object]]
"""Proposes a command. Raises `ProblemError` unless it was applied."""

BATCH_FIELDS: Final[dict[type[AnyCommand], str]] = {
    ExpirePeers: "peers",
    ForgetKeyPeers: "peer_ids",
    Prune: "steps",
    RenewPeers: "peer_ids",
}
"""The commands that consist of independent items, and the field that holds the items."""

SWEEP_RETRY_SECONDS: Final = 60.0


async def write_batch(write: Write, command: AnyCommand) -> None:
    """Apply a batch command. After an internal error, bisect it and skip the items that fail on their own.

    Raises `ProblemError` for every other failure.
    """
    try:
        await write(command)
    except ProblemError as problem:
        if problem.kind is not kinds.INTERNAL:
            raise
        field = BATCH_FIELDS[type(command)]
        items = getattr(command, field)
        if middle := len(items) // 2:
            await write_batch(write, replace(command, **{field: items[:middle]}))
            await write_batch(write, replace(command, **{field: items[middle:]}))


class Sweeper:
    """Removes the rows that kicks and deletions have left behind, one small command at a time."""

    def __init__(self, machine: StateMachine, write: Write, monotonic: Callable[[], float]) -> None:
        self._machine = machine
        self._write = write
        self._monotonic = monotonic
        self._failed: set[Mark] = set()
        self._retry_at = 0.0

    async def run(self, is_leader: Callable[[], bool]) -> None:
        """Sweep until nothing is left, this node loses leadership, or the cluster takes no writes."""
        if self._monotonic() >= self._retry_at:
            self._failed.clear()
            self._retry_at = self._monotonic() + SWEEP_RETRY_SECONDS
        while is_leader() and (command := next_sweep(self._machine.state, self._failed)) is not None:
            try:
                await self._write(command)
            except ProblemError as problem:
                if problem.kind is not kinds.INTERNAL:
                    return
                self._failed.add(mark_of(command))
            await asyncio.sleep(0)
