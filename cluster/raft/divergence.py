"""Detection and repair of a state machine that has diverged from the majority's after an internal error.

Raft assumes that the state machine is deterministic. A bug can break this assumption: a command may raise an
exception on one node only, or succeed when an upgraded node replays it. See "Internal errors" in
docs/design/raft.md.

An error record (`internal_errors`) is the number of failed commands, and a checksum of them. Nodes with the
same record at the same log index have the same state. Nodes exchange their records in `ErrorReport` messages,
but send none until a command has failed. A node has *diverged* if its state differs from the majority's. It
stops applying entries and serving requests until it has loaded the leader's snapshot. Its log is intact, so
it continues to vote and to acknowledge entries.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from typing import Final

from cluster.consensus import ReplicatedStateMachine
from cluster.raft.algorithm.raft import Raft
from cluster.raft.membership.leadership_transfer import LeadershipTransfer
from cluster.raft.messages import ErrorReport
from cluster.raft.snapshots.creation import SnapshotCreation
from cluster.raft.snapshots.sending import SnapshotSending
from cluster.raft.storage.snapshot_store import SnapshotStore

log = logging.getLogger("cluster.raft")

_NO_ERRORS: Final = (0, 0)
# A client can repeat a failing command at will, so the snapshots that errors cause are rate-limited.
_SNAPSHOT_INTERVAL_SECONDS_MIN: Final = 1.0
_SNAPSHOT_BYTES_PER_SECOND: Final = 1 << 20


class DivergenceCheck:
    def __init__(
        self,
        raft: Raft,
        state_machine: ReplicatedStateMachine,
        store: SnapshotStore,
        creation: SnapshotCreation,
        sending: SnapshotSending,
        transfer: LeadershipTransfer,
    ) -> None:
        self._raft = raft
        self._state = raft.state
        self._state_machine = state_machine
        self._store = store
        self._creation = creation
        self._sending = sending
        self._transfer = transfer
        self.on_diverged: Callable[[], None] | None = None
        self._errors = state_machine.internal_errors
        # `_errors` is known to be unchanged since this index. A report covers the range from here to the
        # applied index, as its `first_index` and `last_index`. This is unrelated to the first index of the
        # log.
        self._first_index = self._state.applied_index
        self._received: dict[str, ErrorReport] = {}  # The latest report from each connected node.
        # The errors and `is_diverged` last sent to each node.
        self._sent: dict[str, tuple[tuple[int, int], bool]] = {}
        self._report_at = 0.0  # The earliest time to repeat a report.
        self._snapshot_at = 0.0  # The earliest time for another snapshot caused by an error.

    def on_applied(self, index: int) -> None:
        if self._state_machine.internal_errors != self._errors:
            self._errors, self._first_index = self._state_machine.internal_errors, index

    def on_snapshot_installed(self, index: int) -> None:
        if self._state.is_diverged:
            log.warning(
                "loaded the leader's snapshot up to entry %d; this node is serving requests again", index
            )
        self._state.is_diverged = False
        self._errors, self._first_index = self._state_machine.internal_errors, index

    def on_report(self, node_id: str, report: ErrorReport) -> None:
        self._received[node_id] = report

    def on_disconnected(self, node_id: str) -> None:
        self._received.pop(node_id, None)
        self._sent.pop(node_id, None)

    def tick(self, now: float) -> None:
        state = self._state
        if not state.is_diverged and self._is_outvoted():
            log.error(
                "an internal error has made this node's state differ from the majority's at entry %d; "
                "it serves no requests until it has loaded a snapshot from the leader",
                state.applied_index,
            )
            state.is_diverged = True
            if self.on_diverged is not None:
                self.on_diverged()
        self._send_reports(now)
        if state.is_diverged:
            self._give_up_leadership(now)
        else:
            self._snapshot_after_error(now)
        self._repair_followers()

    def _own_report(self) -> ErrorReport:
        state = self._state
        return ErrorReport(self._errors, self._first_index, state.applied_index, state.is_diverged)

    def _send_reports(self, now: float) -> None:
        """Report every change immediately. During a conflict, repeat the report, because its last index grows."""
        state = self._state
        has_conflict = any(report.errors != self._errors for report in self._received.values())
        is_due = has_conflict and now >= self._report_at
        if is_due:
            self._report_at = now + state.settings.heartbeat_seconds
        summary = (self._errors, state.is_diverged)
        for node_id in state.others:
            # The default keeps a healthy node without errors silent, until it receives a conflicting report.
            is_new = self._sent.get(node_id, (_NO_ERRORS, False)) != summary
            should_send = (is_due or is_new) and state.host.is_connected(node_id)
            if should_send and state.host.send(node_id, self._own_report()):
                self._sent[node_id] = summary

    def _is_outvoted(self) -> bool:
        """Whether a different error record wins the vote against this node's record.

        A record held by a majority of the voters always wins. Otherwise the decision waits for all connected
        voters, which must form a quorum. A tie goes to the record with fewer errors, because a client may
        have been told that those commands succeeded.
        """
        state, own = self._state, self._own_report()
        votes = Counter({own.errors: int(state.is_voter)})
        has_heard_all_connected = True
        for node_id in state.other_voters:
            report = self._received.get(node_id)
            if report is not None and report.is_diverged:
                continue  # That node has already lost a vote, so it abstains.
            if report is not None and _are_comparable(report, own):
                votes[report.errors] += 1
            elif state.host.is_connected(node_id):
                # Its report is missing or covers other entries, so a usable one may still arrive.
                has_heard_all_connected = False
        majority = (len(state.other_voters) + int(state.is_voter)) // 2 + 1
        # The most votes win. A record is (count, checksum), so a tie goes to the lower count and then to the
        # lower checksum, which is the same choice on every node.
        winner = min(votes, key=lambda errors: (-votes[errors], errors))
        wins_by_majority = votes[winner] >= majority
        wins_by_plurality = has_heard_all_connected and votes.total() >= majority
        return (wins_by_majority or wins_by_plurality) and winner != own.errors

    def _give_up_leadership(self, now: float) -> None:
        """Transfer leadership to a node that has not diverged, because only the leader sends snapshots."""
        state = self._state
        if not state.is_leader or self._transfer.is_running:
            return
        connected = [node_id for node_id in state.other_voters if state.host.is_connected(node_id)]
        if not all(node_id in self._received for node_id in connected):
            return  # Wait until it is known which of them are healthy.
        healthy = [node_id for node_id in connected if not self._received[node_id].is_diverged]
        if healthy:
            successor = max(healthy, key=lambda node_id: (state.match_index(node_id), node_id))
            # The outcome is ignored, because a later tick tries again if this node still leads.
            self._transfer.start(successor, now + state.settings.transfer_seconds_max, lambda *_: None)
        elif connected:
            log.error("all reachable nodes have diverged; the cluster continues with this leader's state")
            state.is_diverged = False
            self._raft.apply_committed()

    def _repair_followers(self) -> None:
        """Send each diverged follower a snapshot that covers every entry the follower has applied."""
        state = self._state
        can_repair = state.is_leader and not state.is_diverged
        covered_by_snapshot = set()
        for node_id, report in self._received.items():
            if not (can_repair and report.is_diverged and node_id in state.others):
                continue
            # A diverged follower has stopped applying at `report.last_index`.
            if self._snapshot_index() >= report.last_index:
                covered_by_snapshot.add(node_id)
            elif state.applied_index >= report.last_index:
                self._creation.begin()  # A later tick sends the new snapshot.
        # This also cancels the repair of every other follower, so it must run even with an empty set.
        self._sending.repair(covered_by_snapshot)

    def _snapshot_after_error(self, now: float) -> None:
        """Take a snapshot so that a failed command is never replayed, because a fixed build might let it succeed."""
        is_uncovered = self._errors != _NO_ERRORS and self._snapshot_index() < self._first_index
        if is_uncovered and now >= self._snapshot_at:
            latest = self._store.latest()
            size_bytes = 0 if latest is None else latest.size_bytes
            self._snapshot_at = now + _SNAPSHOT_INTERVAL_SECONDS_MIN + size_bytes / _SNAPSHOT_BYTES_PER_SECOND
            self._creation.begin()

    def _snapshot_index(self) -> int:
        latest = self._store.latest()
        return 0 if latest is None else latest.index


def _are_comparable(first: ErrorReport, second: ErrorReport) -> bool:
    """Whether two reports agree or cover a common log index. Otherwise one node may simply be lagging."""
    overlap = max(first.first_index, second.first_index) <= min(first.last_index, second.last_index)
    return overlap or first.errors == second.errors
