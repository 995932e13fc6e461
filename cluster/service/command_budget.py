"""Limits the time that one caller's commands take from the state machine.

The cost of a command is known only after it has run. Each node therefore charges the caller when it applies the command,
wherever it was proposed, and a caller in debt must wait before proposing more. That alone would not stop a burst of
concurrent requests, so a caller's commands also take turns, unless they are known to be small.

Debts and turns are separate for each type of command. A kick, a key revocation or a password change therefore never waits
for another kind of request. They are local to the node, and never affect the outcome of a command.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

from cluster.api import problems as kinds
from cluster.service.budget import ROWS_SAVED_SECONDS, RateLimit, for_maker, owner_of
from cluster.service.problems import ProblemError
from cluster.service.settings import ServiceSettings
from state_machine import commands as c
from state_machine import limits
from state_machine.machine import StateMachine
from state_machine.state.rows import file_key
from state_machine.state.state import State

WAIT_SECONDS_MAX: Final = 3.0  # for a turn; well below the client's timeout for one attempt
_ACCESSES_PER_ROW: Final = 4  # fewer than in a read, because a command delays the writes of every node
_FREE_ACCESSES_MAX: Final = 200  # they take no longer than the rest of the request
_SMALL_FILE_ROWS_MAX: Final = 100  # versions and holdings
_KEY_PEERS_HEADROOM: Final = 2_500  # more than one key may have requests in progress


def is_small(state: State, command: c.AnyCommand) -> bool:
    """Whether a command is certain to be cheap, so that many of one caller may be proposed at once.

    Only the types that honest callers send at high rates need to be listed.
    """
    match command:
        case c.NoteHeard() | c.PutFollower() | c.ReportPeer():
            return True
        case c.PublishVersion():  # it may prune versions, together with their swarms
            key = file_key(command.group, command.name)
            return len(state.versions.rows(key)) + state.holdings_by_file.get(key, 0) <= _SMALL_FILE_ROWS_MAX
        case c.PutKeyPeer():  # a full key scans all its peers to make room
            peers = state.key_peers_by_maker.get(state.maker_of(command.user), ())
            return len(peers) + _KEY_PEERS_HEADROOM < limits.PEERS_PER_KEY_MAX
        case _:
            return False


class CommandBudget:
    """Token buckets and FIFO queues by caller and command type. An access key also pays for all keys of its maker."""

    def __init__(
        self, machine: StateMachine, settings: ServiceSettings, monotonic: Callable[[], float]
    ) -> None:
        def bucket(rows_per_second: int) -> RateLimit:
            return RateLimit("rows", ROWS_SAVED_SECONDS * rows_per_second, rows_per_second, monotonic)

        self._machine = machine
        self._of_users = bucket(settings.user_rows_per_second)
        self._of_keys = bucket(settings.key_rows_per_second)
        self._of_makers = bucket(for_maker(settings.key_rows_per_second))
        self._queues: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def charge(self, user: str, command_type: type[c.Command], accesses: int) -> None:
        """Charge a user or key for work that is done, in the unit of `METER`. The node's own commands have no user."""
        if user and accesses > _FREE_ACCESSES_MAX:
            for account, bucket in self._accounts(user, command_type):
                bucket.owe(account, accesses // _ACCESSES_PER_ROW)

    @asynccontextmanager
    async def turn(self, user: str, command_type: type[c.Command], *, is_small: bool) -> AsyncIterator[None]:
        """Wait until the user's earlier commands of this type are done and paid for, and hold back the later ones.

        A small command waits only while the user is in debt. Raises the `ProblemError` `overloaded`, which clients
        retry, rather than wait longer than `WAIT_SECONDS_MAX`.
        """
        accounts = self._accounts(user, command_type) if user else []
        if is_small and not any(bucket.owe(account, 0) for account, bucket in accounts):
            yield
            return
        deadline = asyncio.get_running_loop().time() + WAIT_SECONDS_MAX
        async with AsyncExitStack() as held:
            for account, bucket in accounts:
                try:
                    async with asyncio.timeout_at(deadline):
                        await held.enter_async_context(self._queues.setdefault(account, asyncio.Lock()))
                except TimeoutError:
                    raise _overloaded(1.0) from None
                if debt_seconds := bucket.owe(account, 0):
                    if asyncio.get_running_loop().time() + debt_seconds > deadline:
                        raise _overloaded(debt_seconds)
                    await asyncio.sleep(debt_seconds)
            yield

    def _accounts(self, user: str, command_type: type[c.Command]) -> list[tuple[str, RateLimit]]:
        """Return the name and the bucket of each account that pays. A key's own account comes before the shared one."""
        owner, prefix = owner_of(self._machine.state, user), command_type.__name__
        if owner == user:
            return [(f"{prefix} {user}", self._of_users)]
        return [(f"{prefix} {user}", self._of_keys), (f"{prefix} {owner}", self._of_makers)]


def _overloaded(retry_after_seconds: float) -> ProblemError:
    return ProblemError(
        kinds.OVERLOADED,
        "Too many expensive changes of this kind by this caller; nothing was done.",
        retry_after_seconds=retry_after_seconds,
    )
