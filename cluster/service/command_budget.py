"""Admission control for writes: limits how much state machine time one caller's commands can use.

The cost of a command is known only after it has run. Every node therefore charges the caller's token bucket
when it applies a command, whichever node proposed it, and a caller in debt must wait before proposing more.
Debt alone would not stop a burst of concurrent requests, so a caller's commands are also queued and proposed
one at a time, unless they are known to be cheap.

Each command type has its own buckets and queues, so removing a member, revoking a key or changing a password
never waits behind other kinds of request. This state is local to the node, and never affects the result of a
command.

An empty user name is neither queued nor charged. Costs are measured in accesses to the state's tables, and charged in
rows.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from cluster.api import problems as kinds
from cluster.service.problems import ProblemError
from cluster.service.rate_limits import ROWS_BURST_SECONDS, RateLimit, creator_quota, resolve_quota_owner
from cluster.service.settings import ServiceSettings
from state_machine import commands as c
from state_machine import limits
from state_machine.machine import StateMachine
from state_machine.state.rows import file_key
from state_machine.state.state import State
from trimaran.tasks import KeyedLocks

WAIT_SECONDS_MAX: Final = 3.0  # The longest wait in a queue. Well below the client's timeout per attempt.
# This many accesses cost one row. Reads get more per row, because a command delays writes on every node.
_ACCESSES_PER_ROW: Final = 4
_FREE_ACCESSES_MAX: Final = 200  # Cheaper commands are not charged: they cost less than the request overhead.
_SMALL_FILE_ROWS_MAX: Final = 100  # Versions plus swarm entries of a file that is still cheap to publish.
_KEY_PEERS_HEADROOM: Final = 2_500  # More than the number of concurrent requests that one key may have.


def is_small(state: State, command: c.AnyCommand) -> bool:
    """Return whether a command is certain to be cheap, so that it may bypass the caller's queue.

    Only the command types that well-behaved clients send at high rates need to be listed here.
    """
    match command:
        case c.AcknowledgeRevocations() | c.PutSyncReport() | c.ReportPeer():
            return True
        case c.PublishVersion():  # Publishing may prune old versions together with their swarms.
            key = file_key(command.group, command.name)
            return (
                len(state.versions.rows(key)) + state.entry_counts_by_file.get(key, 0) <= _SMALL_FILE_ROWS_MAX
            )
        case c.PutKeyPeer():  # A key at its peer limit scans all its peers to find one to evict.
            # The creator's peers include this key's, so their number is an upper bound.
            peers = state.key_peers_by_creator.get(state.key_creator(command.user), ())
            return len(peers) + _KEY_PEERS_HEADROOM < limits.PEERS_PER_KEY_MAX
        case _:
            return False


class CommandBudget:
    """Token buckets and FIFO queues, by caller and command type.

    A command of an access key is charged both to the key and to an account shared by all keys of its creator.
    """

    def __init__(
        self, machine: StateMachine, settings: ServiceSettings, monotonic: Callable[[], float]
    ) -> None:
        def bucket(rows_per_second: int) -> RateLimit:
            return RateLimit("rows", ROWS_BURST_SECONDS * rows_per_second, rows_per_second, monotonic)

        self._machine = machine
        self._per_user = bucket(settings.user_rows_per_second)
        self._per_key = bucket(settings.key_rows_per_second)
        self._per_creator = bucket(creator_quota(settings.key_rows_per_second))
        # Each account's queue is a lock, which is fair. It disappears once nobody holds or awaits it.
        self._queues = KeyedLocks()

    def charge(self, user: str, command_type: type[c.Command], accesses: int) -> None:
        """Charge a user or access key for an applied command, in row accesses as counted by `METER`.

        `user` is empty for the node's own commands, which are free.
        """
        if user and accesses > _FREE_ACCESSES_MAX:
            for account, bucket in self._accounts(user, command_type):
                bucket.charge_after(account, accesses // _ACCESSES_PER_ROW)

    @asynccontextmanager
    async def wait_for_turn(
        self, user: str, command_type: type[c.Command], *, is_small: bool
    ) -> AsyncIterator[None]:
        """Wait until the user's earlier commands of this type are finished and paid for.

        Later commands wait until the `with` block exits. A small command skips the queue unless the user is
        in debt. Raises `ProblemError` (`overloaded`, which clients retry) instead of waiting longer than
        `WAIT_SECONDS_MAX`.
        """
        accounts = self._accounts(user, command_type) if user else []
        # Owing 0 charges nothing, and returns the current debt in seconds.
        if is_small and not any(bucket.charge_after(account, 0) for account, bucket in accounts):
            yield
            return
        deadline = asyncio.get_running_loop().time() + WAIT_SECONDS_MAX
        async with AsyncExitStack() as held:
            for account, bucket in accounts:
                try:
                    async with asyncio.timeout_at(deadline):
                        await held.enter_async_context(self._queues(account))
                except TimeoutError:
                    raise _overloaded(1.0) from None
                if debt_seconds := bucket.charge_after(account, 0):
                    if asyncio.get_running_loop().time() + debt_seconds > deadline:
                        raise _overloaded(debt_seconds)
                    await asyncio.sleep(debt_seconds)
            yield

    def _accounts(self, user: str, command_type: type[c.Command]) -> list[tuple[str, RateLimit]]:
        """Return the name and bucket of each account to charge, in locking order: a key's own account first."""
        owner, prefix = resolve_quota_owner(self._machine.state, user), command_type.__name__
        if owner == user:  # Only an access key has a quota owner other than itself.
            return [(f"{prefix} {user}", self._per_user)]
        return [(f"{prefix} {user}", self._per_key), (f"{prefix} {owner}", self._per_creator)]


def _overloaded(retry_after_seconds: float) -> ProblemError:
    return ProblemError(
        kinds.OVERLOADED,
        "Too many expensive changes of this kind by this caller; nothing was done.",
        retry_after_seconds=retry_after_seconds,
    )
