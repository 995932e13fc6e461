"""Generates the log entries of a fuzzer run: valid commands, corrupted variants, retries and sweeps."""

from __future__ import annotations

from collections import deque
from collections.abc import Container
from hashlib import sha256
from itertools import accumulate
from random import Random
from typing import Final, NamedTuple
from uuid import UUID

from state_machine import codec
from state_machine import commands as c
from state_machine.draft import Draft
from state_machine.errors import RuleError
from state_machine.machine import RULES
from state_machine.rules.sweeps import next_sweep
from state_machine.state.state import State

from .arguments import DAY_MS, Arguments, corrupt, corrupt_field

# Relative frequencies; the default is 1. Without them, deletions would keep the state nearly empty.
_WEIGHTS: Final[dict[type[c.Command], float]] = {
    c.AnnouncePeers: 3,
    c.CreateInvite: 5,  # One for each type of grant.
    c.RevokeInvite: 4,
    c.ReportPeer: 4,
    c.ChangeClaims: 2,
    c.RestoreFile: 2,
    c.RevertFile: 2,
    c.ClaimTracker: 0.3,
    c.RemoveMember: 0.5,
    c.RemoveReplica: 0.5,
    c.DeleteUser: 0.2,
    c.DeleteGroup: 0.3,
    c.LeaveGroup: 0.3,
    c.DisableUser: 0.3,
    c.RecoverUser: 0.3,
    c.RemovePeer: 0.5,
    c.RevokeAllInvites: 0.3,
    c.RecoverFromRollback: 0.2,
    c.RepeatRemoval: 0.3,
}

# Most rules need a populated group. While a table has fewer rows than this, the command that fills it is preferred.
_POPULATION: Final[tuple[tuple[str, int, type[c.Command]], ...]] = (
    ("users", 4, c.RegisterUser),
    ("groups", 1, c.CreateGroup),
    ("join_requests", 1, c.RequestJoin),
    ("members", 5, c.AcceptRequest),
    ("files", 2, c.PublishVersion),
    ("versions", 2, c.PublishVersion),
    ("peers", 6, c.PutPeer),
    ("credential_counts", 1, c.CreateInvite),
    ("key_peers", 1, c.PutKeyPeer),
    ("swarm_entries", 10, c.AnnouncePeers),
    ("replicas", 2, c.PutReplica),
    ("claims", 2, c.ChangeClaims),
)
_FOCUS_WEIGHT: Final = 15
_ATTEMPTS: Final = 6  # Attempts to find arguments with which a command changes the state.
_PAUSE_COMMANDS: Final = 40  # Commands to wait after a failed attempt to fill a table.


class Proposal(NamedTuple):
    command: c.Command
    data: bytes  # The encoded entry, which may have a request id.


class Generator:
    """Generates proposals. Each run weights the commands differently (swarm testing; Groce et al., ISSTA 2012)."""

    def __init__(self, rng: Random, focus: Container[type[c.Command]] = ()) -> None:
        self.arguments = Arguments(rng)
        self._rng = rng
        self._types = list(RULES)
        weights = (_WEIGHTS.get(command, 1) * rng.choice((0.2, 1, 1, 3)) for command in self._types)
        self._cumulative_weights = list(
            accumulate(
                _FOCUS_WEIGHT if command in focus else weight
                for command, weight in zip(self._types, weights, strict=True)
            )
        )
        self._sweep_rate = rng.choice((0.01, 0.05, 0.3))
        self._count = 0
        self._paused_until: dict[str, int] = {}
        self._pending: deque[c.Command] = deque()
        self._recent: deque[Proposal] = deque(maxlen=40)

    def next(self, state: State) -> Proposal:
        """Return the next proposal.

        Trial commands are applied to `state` and rolled back, which may reorder its rows.
        """
        rng = self._rng
        self._count += 1
        self.arguments.state = state
        self.arguments.now_ms += rng.randrange(1000)
        if not self._pending:
            if self._recent and rng.random() < 0.05:
                return rng.choice(self._recent)  # A client retries, or a stale command arrives late.
            if rng.random() < 0.005:
                self.arguments.now_ms += rng.choice((DAY_MS // 12, 2 * DAY_MS, 35 * DAY_MS, 100 * DAY_MS))
            self._plan(state)
        proposal = self._encode(self._pending.popleft())
        self._recent.append(proposal)
        return proposal

    def _plan(self, state: State) -> None:
        """Queue a command, sometimes preceded by variants that each have one corrupted field."""
        rng = self._rng
        command: c.Command | None = next_sweep(state) if rng.random() < self._sweep_rate else None
        if command is None and rng.random() < 0.6:
            command = self._populate(state)
        if command is None:
            [command_type] = rng.choices(self._types, cum_weights=self._cumulative_weights)
            command = self._search(state, command_type) if rng.random() < 0.85 else None
            if command is None:
                untested = self.arguments.struct(command_type)
                self._pending.append(corrupt(rng, untested) if rng.random() < 0.3 else untested)
                return
        # A variant of a command that would succeed gets furthest into the rule before it is rejected.
        if rng.random() < 0.25:
            fields = rng.sample(command.__struct_fields__, len(command.__struct_fields__))
            self._pending.extend(corrupt_field(rng, command, field) for field in fields)
        self._pending.append(command)

    def _populate(self, state: State) -> c.Command | None:
        """Return a command that adds a row to an underpopulated table, or None."""
        goals = [
            (table, command_type)
            for table, rows, command_type in _POPULATION
            if len(getattr(state, table)) < rows and self._paused_until.get(table, 0) <= self._count
        ]
        if not goals:
            return None
        table, command_type = self._rng.choice(goals)
        command = self._search(state, command_type, table)
        if command is None:  # A limit or a missing row prevents the command.
            self._paused_until[table] = self._count + _PAUSE_COMMANDS
        return command

    def _search(
        self, state: State, command_type: type[c.Command], table: str | None = None
    ) -> c.Command | None:
        candidates = (self.arguments.struct(command_type) for _ in range(_ATTEMPTS))
        return next((command for command in candidates if has_effect(state, command, table)), None)

    def _encode(self, command: c.Command) -> Proposal:
        rng = self._rng
        if rng.random() < 0.7:
            return Proposal(command, codec.encode(command))
        # Few random bits and a coarse time make different requests share an id now and then.
        created_ms = self.arguments.now_ms // 10_000 * 10_000 + rng.choice(
            (0, 0, 0, 0, 0, 0, -DAY_MS, DAY_MS)
        )
        request_id = str(UUID(int=created_ms << 80 | 7 << 76 | 2 << 62 | rng.randrange(16)))
        caller, request_hash = getattr(command, "actor", ""), sha256(codec.encode(command)).digest()
        if rng.random() < 0.03:
            request_id = corrupt(rng, request_id)
        if rng.random() < 0.01:
            request_hash = corrupt(rng, request_hash)
        data = codec.encode(command, caller=caller, request_id=request_id, request_hash=request_hash)
        return Proposal(command, data)


def has_effect(state: State, command: c.Command, table: str | None = None) -> bool:
    """Return whether the command would add a row to `table` or, without one, change anything. Rolls it back."""
    scalars = state.scalars()
    rows = len(getattr(state, table)) if table else 0
    state.begin()
    try:
        RULES[type(command)](state, command, Draft(state.revision + 1, has_subscriber=False))
        if table:
            return len(getattr(state, table)) > rows
        return state.undo.has_changes or state.scalars() != scalars
    except RuleError:
        return False
    except Exception:
        return True  # The failure is reported when the command is applied.
    finally:
        state.roll_back()
