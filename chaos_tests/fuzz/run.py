"""One fuzzer run: two state machines apply the same generated entries, and are compared and checked throughout."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from dataclasses import dataclass, field
from random import Random
from typing import Final

import msgspec

from state_machine import codec
from state_machine import commands as c
from state_machine.cluster_version import UnsupportedClusterVersionError
from state_machine.errors import Error
from state_machine.events import Change
from state_machine.machine import RULES, StateMachine
from state_machine.outcomes import Applied, Outcome, RuleRejection
from state_machine.rules.sweeps import next_sweep
from state_machine.schema.invites import GRANTS, Grant

from .arguments import DAY_MS
from .generator import Generator, Proposal
from .invariants import check_caches, check_indexes, check_references, fingerprint, restore
from .reads import compare_queries
from .tiny_limits import tiny_limits

COMMANDS_PER_RUN: Final = 4_000

# The rules of these commands ignore what they cannot use, so they reject nothing.
_NEVER_REJECTED: Final = {
    *(c.AnnouncePeers, c.ClaimTracker, c.FinishOperatorAction, c.RevokeAllInvites),
    *(c.ExpirePeers, c.RemoveKeyPeers, c.ForgetNode, c.PutDiscoverySecret, c.AcknowledgeRevocations, c.Prune),
    *(c.RaiseClusterVersion, c.RenewPeers, c.SetPolicy, c.SweepFiles, c.SweepSwarmEntries),
    *(c.BeginTimeline, c.RecoverFromRollback, c.ConfirmAccess, c.RepeatRemoval, c.RepeatWithdrawal),
}


class FuzzError(Exception):
    """A run found a bug. The cause is the failed check, or the exception that the state machine raised."""


@dataclass
class Coverage:
    """What a number of runs have exercised."""

    commands: int = 0
    changed: Counter[type[c.Command]] = field(default_factory=Counter)
    # Only rejections by the command's rule.
    rejected: Counter[type[c.Command]] = field(default_factory=Counter)
    errors: Counter[Error] = field(default_factory=Counter)
    # The `CreateInvite` and `RevokeInvite` commands that changed the state, by invite type.
    invites: Counter[tuple[type[c.Command], str]] = field(default_factory=Counter)

    def rarest(self, count: int) -> list[type[c.Command]]:
        """Return the commands with the fewest state changes or, if they can be rejected, the fewest rejections."""

        def occurrences(command: type[c.Command]) -> int:
            if command in _NEVER_REJECTED:
                return self.changed[command]
            return min(self.changed[command], self.rejected[command])

        return sorted(RULES, key=occurrences)[:count]

    def gaps(self) -> list[str]:
        """Describe each command that never changed the state, or was never rejected although it can be."""
        unchanged = [command for command in RULES if not self.changed[command]]
        accepted = [
            command for command in RULES if not self.rejected[command] and command not in _NEVER_REJECTED
        ]
        return [
            *(f"{command.__name__} never changed the state" for command in unchanged),
            *(f"{command.__name__} was never rejected" for command in accepted),
            *(
                f"{command.__name__} never changed the state with the type {invite_type}"
                for command in (c.CreateInvite, c.RevokeInvite)
                for invite_type in GRANTS
                if not self.invites[command, invite_type]
            ),
        ]


def new_machine() -> StateMachine:
    """Return an empty machine that is one cluster version behind, so that `RaiseClusterVersion` has an effect."""
    machine = StateMachine()
    machine.state.cluster_version -= 1
    return machine


def fuzz(seed: int, coverage: Coverage, focus: Container[type[c.Command]] = ()) -> None:
    """Execute the run with this seed, and add to `coverage`. Raises `FuzzError` at the first failed check.

    The commands in `focus` are generated much more often, so that a short test reaches rare cases.
    """
    rng = Random(seed)
    with tiny_limits(rng):
        run = _Run(rng, coverage, Generator(rng, focus))
        try:
            run.execute()
        except Exception as error:
            raise FuzzError(f"seed {seed}, command {run.applied}, {run.last_command}: {error!r}") from error


class _Run:
    """Applies each entry to a primary and a secondary state machine.

    The primary is never reloaded, so errors accumulate in its indexes and caches. The secondary is often
    reloaded from a shuffled snapshot, and the generator rolls back its trial commands there.
    """

    def __init__(self, rng: Random, coverage: Coverage, generator: Generator) -> None:
        self.applied = 0
        self.last_command: c.Command | None = None
        self._rng = rng
        self._coverage = coverage
        self._generator = generator
        self._changes: list[Change] = []
        self._internal_errors: list[Exception] = []
        self._primary = self._observe(new_machine())
        self._secondary = self._observe(new_machine())
        self._fingerprint = fingerprint(self._primary.state)
        self._frozen = (self._primary.freeze(), self._fingerprint)

    def _observe(self, machine: StateMachine) -> StateMachine:
        machine.subscribe(self._changes.append, lambda: None)
        machine.on_internal_error = lambda _command, error: self._internal_errors.append(error)
        return machine

    def execute(self) -> None:
        rng = self._rng
        while self.applied < COMMANDS_PER_RUN:
            self._apply(self._generator.next(self._secondary.state))
            if rng.random() < 0.1:
                compare_queries(self._generator.arguments, self._primary.state, self._secondary.state)
            if rng.random() < 0.03:
                check_references(self._primary.state)
            if rng.random() < 0.01:
                self._reload_secondary()
            if rng.random() < 0.003:
                self._check_frozen_snapshot()
            if rng.random() < 0.002:
                self._finish_sweeps()
        self._finish_cleanup()
        check_references(self._primary.state)
        self._reload_secondary()
        self._check_frozen_snapshot()

    def _apply(self, proposal: Proposal) -> None:
        self.applied += 1
        self._coverage.commands += 1
        self.last_command = proposal.command
        revision = self._primary.revision
        outcome, changes = self._apply_to(self._primary, proposal.data)
        on_secondary = self._apply_to(self._secondary, proposal.data)
        assert (outcome, changes) == on_secondary, f"{outcome, changes}, but {on_secondary} on the secondary"

        before, self._fingerprint = self._fingerprint, fingerprint(self._primary.state)
        if isinstance(outcome, Applied) and outcome.revision > revision:
            self._coverage.changed[type(proposal.command)] += 1
            match proposal.command:
                case c.CreateInvite(grant=Grant(type=invite_type)) | c.RevokeInvite(invite_type=invite_type):
                    self._coverage.invites[type(proposal.command), invite_type] += 1
            [change] = changes
            for event in change.events:
                msgspec.json.encode(event)
            msgspec.msgpack.encode(outcome)
            check_caches(self._primary.state)
        else:
            assert self._fingerprint == before and not changes, f"the state changed despite {outcome}"
        if isinstance(outcome, RuleRejection):
            self._count_rejection(proposal.command, outcome)

    def _apply_to(self, machine: StateMachine, data: bytes) -> tuple[Outcome | None, list[Change]]:
        """Return the outcome and the delivered changes. The outcome is None if the entry needs a newer build."""
        self._changes.clear()
        try:
            [outcome] = machine.apply([data])
        except UnsupportedClusterVersionError:
            assert isinstance(self.last_command, c.RaiseClusterVersion)
            return None, list(self._changes)
        if self._internal_errors:
            raise self._internal_errors[0]
        return outcome, list(self._changes)

    def _count_rejection(self, command: c.Command, outcome: RuleRejection) -> None:
        description = outcome.describe()
        assert description.message
        self._coverage.errors[outcome.error] += 1
        is_request_id_error = outcome.error.startswith(("request_", "invalid_request"))
        if outcome.error is not Error.MALFORMED_COMMAND and not is_request_id_error:
            self._coverage.rejected[type(command)] += 1

    def _reload_secondary(self) -> None:
        assert fingerprint(self._secondary.state) == self._fingerprint, "the secondary has diverged"
        rebuilt = restore(self._primary.freeze(), shuffle=self._rng)
        assert fingerprint(rebuilt.state) == self._fingerprint, "the snapshot differs from the state"
        check_indexes(self._primary.state, rebuilt.state)
        check_indexes(self._secondary.state, rebuilt.state)
        self._secondary = self._observe(rebuilt)

    def _check_frozen_snapshot(self) -> None:
        """Encode the snapshot that was frozen many commands ago, and freeze the next one."""
        snapshot, expected = self._frozen
        assert fingerprint(restore(snapshot).state) == expected, "a frozen snapshot has changed"
        self._frozen = (self._primary.freeze(), self._fingerprint)

    def _apply_own(self, command: c.Command) -> None:
        self._apply(Proposal(command, codec.encode(command)))

    def _finish_sweeps(self) -> None:
        """Sweep as the leader does. Each step must remove a row, which proves that sweeping ends."""
        state = self._primary.state

        def rows_left() -> int:
            return (
                len(state.swarm_entries)
                + len(state.files)
                + len(state.swarm_tombstones)
                + len(state.deleted_groups)
            )

        while (sweep := next_sweep(self._secondary.state)) is not None:
            before = rows_left()
            self._apply_own(sweep)
            assert rows_left() < before, "a sweep made no progress"
        assert not state.swarm_tombstones and not state.deleted_groups, "sweeping stopped early"

    def _finish_cleanup(self) -> None:
        """Expire all leases and let years pass. The leader's cleanup must then remove the peers' swarm entries."""
        state, now_ms = self._primary.state, self._generator.arguments.now_ms
        self._apply_own(c.ExpirePeers(tuple(state.leases.items()), now_ms))
        later_ms = now_ms + 1000 * DAY_MS
        self._apply_own(c.Prune(later_ms))
        self._apply_own(c.RemoveKeyPeers(tuple(peer_id for peer_id, _ in state.key_peers.items()), later_ms))
        self._finish_sweeps()
        assert not state.leases, "leases remain after their expiry"
        for peer_id in state.swarms_by_peer:
            peer = state.peers.get(peer_id)
            # A corrupted timestamp can put the end of a lease beyond the reach of `Prune`.
            assert peer is not None and not 0 < peer.offline_since_ms <= now_ms, (
                f"swarm entries of {peer} remain"
            )
