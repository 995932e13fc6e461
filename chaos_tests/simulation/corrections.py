"""Mutation tests for the simulation: each entry of `WITHOUT` disables one correction of a PySyncObj defect.

A simulated run must fail without any one correction, which shows that the checks can detect that defect. The
number in each name is the defect's number in the manual's page on Raft. Defects 7, 17 and 18 concern sockets
and encodings, which the simulation replaces, so unit tests cover them instead. The entries without a number
disable the handling of stalled disks, restored data and frozen nodes.

Most mutations patch the source text of a Raft method. Each pattern must occur exactly once in its method,
including the docstring and comments, so editing these methods may require updating the pattern.
"""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from cluster.consensus import ConsensusStartError
from cluster.raft.algorithm.elections import Elections
from cluster.raft.algorithm.follower import Follower
from cluster.raft.algorithm.raft import Raft
from cluster.raft.algorithm.replication import Replication
from cluster.raft.algorithm.state import RaftState
from cluster.raft.core import RaftCore
from cluster.raft.disk import Disk
from cluster.raft.disk_health import DiskHealth
from cluster.raft.membership.changes import MembershipChanges
from cluster.raft.membership.membership import Membership
from cluster.raft.proposals.proposals import Proposals
from cluster.raft.reads import ReadBarriers
from cluster.raft.recovery import startup
from cluster.raft.recovery.catch_up import CatchUp
from cluster.raft.snapshots.creation import SnapshotCreation
from cluster.raft.snapshots.installation import SnapshotInstallation
from cluster.raft.storage.journal import Journal


class _ClearsThenAdds(Journal):
    """Defect 3: compaction clears the log and rewrites it, so a crash in between loses entries."""

    def compact_to(self, index: int, keep_tail_bytes: int = 0) -> None:
        super().compact_to(index, keep_tail_bytes)
        _half_compacted.add(self.writer.disk)
        self.setCurrentTerm(self.getCurrentTerm(), self.getVotedForNodeId())
        self.flush()
        self.when_synced(self.last_lsn, lambda: _half_compacted.discard(self.writer.disk))


_half_compacted: set[object] = set()


def _clears_then_adds(disk: Disk, *arguments: Any, **options: Any) -> Journal:
    journal = _ClearsThenAdds.open(disk, *arguments, **options)
    if disk in _half_compacted:
        _half_compacted.discard(disk)
        journal.deleteEntriesFrom(max(1, len(journal) // 2))
    return journal


def _forgets_its_vote(*arguments: Any, **options: Any) -> Journal:
    """Defect 11: a restart loses the term and the vote."""
    journal = Journal.open(*arguments, **options)
    journal.writer.term, journal.writer.voted_for = (journal[-1][2] if len(journal) else 0), None
    return journal


def _rejects_torn_tail(*arguments: Any, **options: Any) -> Journal:
    """Defect 10: a torn write prevents the node from starting."""
    journal = Journal.open(*arguments, **options)
    if journal.dropped_bytes:
        raise ConsensusStartError("the journal's tail is torn")
    return journal


@dataclass(frozen=True, slots=True)
class Corrections:
    """The variant of the code that a run uses. By default, all corrections are enabled."""

    open_journal: Callable[..., Journal] = Journal.open
    deduplicates_requests: bool = True  # Defect 14: retried requests are deduplicated.
    rejects_by_value: bool = True  # Defect 12: a rejected command returns a result instead of raising.
    think_seconds: float = 0.03  # The clients' mean pause between operations.
    # Source patches as (class or module, function name, original text, replacement).
    patches: tuple[tuple[type | ModuleType, str, str, str], ...] = ()

    def apply_patches(self) -> list[tuple[type | ModuleType, str, Any]]:
        """Recompile the functions named in `patches`. Return (owner, name, previous function) for each patch."""
        originals = []
        for owner, name, pattern, replacement in self.patches:
            method = vars(owner)[name]
            source = getattr(method, "source", None) or textwrap.dedent(inspect.getsource(method))
            assert source.count(pattern) == 1, f"{owner.__name__}.{name} must contain {pattern!r} once"
            source = source.replace(pattern, replacement)
            namespace: dict[str, Any] = {}
            exec(f"from __future__ import annotations\n{source}", method.__globals__, namespace)
            namespace[name].source = source  # Lets a second patch build on this patch.
            setattr(owner, name, namespace[name])
            originals.append((owner, name, method))
        return originals

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply the patches for the duration of the `with` block."""
        originals = self.apply_patches()
        try:
            yield
        finally:
            for owner, name, method in reversed(originals):
                setattr(owner, name, method)


WITHOUT: dict[str, Corrections] = {
    "1-snapshot_never_commits": Corrections(
        patches=(
            (
                SnapshotInstallation,
                "on_chunk",
                "    if state.disk_full:",
                "    state.set_commit_index(max(state.commit_index, min(m.commit_index, state.last_index)))\n"
                "    state.host.on_committed()\n    if state.disk_full:",
            ),
        )
    ),
    "4-wait_for_sync": Corrections(
        patches=(
            (
                RaftState,
                "when_durable",
                "    journal, term =",
                "    return action()\n    journal, term =",
            ),
            (Replication, "_advance_commit", "state.journal.synced_index", "state.last_index"),
            (Follower, "_acknowledge_when_durable", "state.journal.synced_index >= verified", "True"),
        )
    ),
    "13-read_barrier": Corrections(
        patches=(
            (
                ReadBarriers,
                "barrier",
                "    def confirmed(",
                "    return self._runtime.call_soon(lambda: done(True))\n\n    def confirmed(",
            ),
        )
    ),
    "20-pre_vote": Corrections(
        patches=(
            (
                Elections,
                "tick",
                "    self._pre_vote_round += 1",
                "    return self._start_election(is_unanimous=False)",
            ),
        )
    ),
    "22-learner_first": Corrections(
        patches=(
            (
                MembershipChanges,
                "add",
                "current.with_learner(node)",
                "current.with_learner(node).with_voter(node)",
            ),
        )
    ),
    "23-keep_tail": Corrections(
        patches=(
            (SnapshotCreation, "_on_written", "self._settings.keep_tail_bytes", "0"),
            (SnapshotCreation, "tick", "latest is None", "True"),
        )
    ),
    "2-keep_suffix_after_snapshot": Corrections(
        patches=(
            (startup, "_fit_to_snapshot", "journal.last_index < meta.index", "journal[0][1] != meta.index"),
            (
                startup,
                "_fit_to_snapshot",
                "journal.reset_to(meta.index, meta.term)",
                "journal.clear(); journal.add(b'', meta.index, meta.term)",
            ),
        )
    ),
    "5-truncate_only_conflicts": Corrections(
        patches=(
            (
                Follower,
                "_new_entries",
                "state.has_entry(previous_index, previous_term)",
                "False",
            ),
        )
    ),
    "6-compact_behind_snapshot_only": Corrections(
        patches=(
            (
                SnapshotCreation,
                "begin",
                "self._runtime.call_soon(",
                "state.journal.compact_to(index, 0)\n    self._runtime.call_soon(",
            ),
        )
    ),
    "8-acks_carry_term": Corrections(
        patches=(
            (Replication, "on_ack", "m.term > state.term", "False"),
            (Replication, "on_ack", "m.term < state.term", "False"),
            (Replication, "on_ack", "m.sent_at < progress.since", "False"),
        )
    ),
    "15-deadlines": Corrections(
        patches=(
            (Proposals, "tick", "    for batch in", "    return\n    for batch in"),
            (Proposals, "_reject_expired", "    for item in", "    return\n    for item in"),
        )
    ),
    "16-stable_repair_hint": Corrections(
        patches=(
            (
                Follower,
                "on_append_entries",
                "self.request_from_commit(node_id, m.sent_at)",
                "self._respond(node_id, min(m.previous_index, state.last_index + 1), m.sent_at, reset=True)",
            ),
            (
                Replication,
                "on_ack",
                "    if m.reset:",
                "    if m.reset:\n        progress.next_index = m.next_index\n        return\n    if m.reset:",
            ),
        )
    ),
    "19-disk_full_survived": Corrections(
        patches=(
            (
                RaftState,
                "set_disk_full",
                "    self.disk_full = full",
                "    if full:\n        raise DiskFullError('no space left')\n    self.disk_full = full",
            ),
        )
    ),
    "21-apply_before_answer": Corrections(
        patches=(
            (
                Raft,
                "apply_committed",
                "state.applied_index = index",
                "state.host.notify_applied(); state.applied_index = index",
            ),
            (Proposals, "report_results", "suppress(Exception)", "suppress()"),
            (RaftCore, "on_message", "self.state.stopped = True", "raise"),
        )
    ),
    "22-membership_from_log": Corrections(
        patches=((Membership, "recover", "self._read_log(self.current_index + 1)", "pass"),)
    ),
    "22-one_change_at_a_time": Corrections(
        patches=(
            (
                MembershipChanges,
                "_reason_to_reject",
                "self._membership.current_index > state.commit_index",
                "False",
            ),
            (MembershipChanges, "_reason_to_wait", "self._transfer.is_running", "False"),
            (MembershipChanges, "add", "current.learners and found is None", "False"),
            (MembershipChanges, "remove", "reachable <= len(remaining) / 2", "False"),
        )
    ),
    "22-removed_is_told": Corrections(
        patches=(
            (Membership, "notify_if_removed", "self.current_index <= self._state.commit_index", "False"),
        )
    ),
    "stall-give_way": Corrections(
        patches=(
            (DiskHealth, "tick", "self._measure(now)", "return"),
            (Proposals, "_append_batches", "state.commit_index < state.last_index", "True"),
        )
    ),
    "restore-does_not_vote": Corrections(patches=((CatchUp, "_note", "if is_restored:", "if False:"),)),
    "restore-old_copy_is_barred": Corrections(
        patches=(
            (CatchUp, "_record_generations", "current.members", "()"),
            (CatchUp, "_is_committed", "<= 0", "< 1e99"),
        )
    ),
    "restore-conflict_stops": Corrections(
        patches=((Follower, "on_append_entries", "self._contradicts_committed(m)", "False"),)
    ),
    "status-leader_judges": Corrections(
        patches=((Replication, "_update_lagging", "not state.keeps_up(node_id)", "False"),)
    ),
    "3-compaction_is_one_step": Corrections(open_journal=_clears_then_adds),
    "10-torn_tail_is_dropped": Corrections(open_journal=_rejects_torn_tail),
    "11-vote_is_durable": Corrections(open_journal=_forgets_its_vote),
    "12-rejections_are_values": Corrections(rejects_by_value=False),
    "14-requests_are_remembered": Corrections(deduplicates_requests=False),
}
