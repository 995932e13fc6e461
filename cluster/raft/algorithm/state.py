"""The state of one Raft node (Raft paper, figure 2), shared by all of its components.

The journal's changes are buffered, so any message that depends on one must be sent through `when_durable`.
Code that may have changed the role, term or leader must call `notify_if_changed`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from cluster.consensus import NodeInfo
from cluster.raft.algorithm.progress import Progress
from cluster.raft.algorithm.syncobj_adapter import FOLLOWER, SyncObjAdapter
from cluster.raft.disk import DiskFullError
from cluster.raft.messages import Message, TimeoutNow
from cluster.raft.runtime import Runtime
from cluster.raft.settings import RaftSettings
from cluster.raft.storage.journal import Journal

# How long a follower may lack a committed entry. Equally slow disks can differ by several seconds.
_LAG_SECONDS_MAX = 10.0


class RaftHost(Protocol):
    """The algorithm's interface to the network, the state machine and the node's other components."""

    def send(self, node_id: str, message: Message) -> bool:
        """Send a message. Return False if there is no connection."""

    def is_connected(self, node_id: str) -> bool: ...

    def apply(self, command: bytes, index: int, term: int) -> None:
        """Apply one committed entry to the state machine."""

    def notify_applied(self) -> None:
        """Notify the callers that are waiting for the entries just applied."""

    def send_snapshot(self, node_id: str) -> None:
        """Send a snapshot to a follower that needs entries which have been compacted."""

    def on_state_changed(self) -> None:
        """Called when the role, term or leader has changed."""

    def on_log_changed(self, index: int) -> None:
        """Called when the entries from `index` onwards were appended or overwritten."""

    def on_committed(self) -> None:
        """Called when the commit index has advanced."""

    def on_acknowledged(self, node_id: str) -> None:
        """Called when a follower's match index has advanced."""

    def on_quorum_lost(self) -> None:
        """Called when this leader has stepped down because no majority responds."""

    def on_conflict(self) -> None:
        """Called when the leader's log contradicts what this node has committed or acknowledged."""

    def fatal(self, reason: str) -> None:
        """Stop the node. `reason` is shown to the operator as it is."""

    def fail(self, reason: str) -> None:
        """Stop the node because of an unexpected condition, such as a violated invariant."""


class RaftState(SyncObjAdapter):
    """The node's mutable Raft state. Only the event loop's thread may access it."""

    def __init__(self, host: RaftHost, journal: Journal, settings: RaftSettings, runtime: Runtime) -> None:
        super().__init__(settings.node.node_id, journal)
        self.host = host
        self.settings = settings
        self.runtime = runtime
        self.applied_index = self.first_index  # The paper's lastApplied.
        # Time spent applying entries since the latest snapshot, which a restart would have to spend again.
        self.replay_seconds = 0.0
        self.stopped = False
        self.disk_full = False
        self.stalled_nodes: set[str] = set()  # The members with a stalled disk, which may include this node.
        self.restored_nodes: set[str] = set()  # The members that may have forgotten data. See `CatchUp`.
        self.is_emptied = False  # This node is restored, and its configuration may be any earlier one.
        # The members that do not keep up, each with whether it still responds. A follower has this from the leader.
        self.lagging: dict[str, bool] | None = None
        # While the state machine differs from the majority's, no entries are applied.
        self.is_diverged = False
        self.is_voter = False
        self.other_voters: tuple[str, ...] = ()  # Sorted ids, without this node.
        self.others: tuple[str, ...] = ()  # Sorted ids of voters and learners, without this node.
        self.progress: dict[str, Progress] = {}  # Has a record for every id in `others`.
        # The role, term and leader last reported to the host.
        self._notified: tuple[int, int, str | None] | None = None

    @property
    def is_stalled(self) -> bool:
        """Whether this node's disk is stalled, as `DiskHealth` defines it."""
        return self.node_id in self.stalled_nodes

    @property
    def is_restored(self) -> bool:
        return self.node_id in self.restored_nodes

    @property
    def may_stand(self) -> bool:
        """Whether this node may stand for election."""
        return self.is_voter and not self.disk_full and not self.is_stalled and not self.is_emptied

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this leader has committed an entry of its term, so its commit index is current (Raft paper, 8)."""
        return self.is_leader and self.noop_index is not None and self.commit_index >= self.noop_index

    @property
    def is_acting_leader(self) -> bool:
        """Whether this leader has applied an entry of its term, so its state machine is current."""
        return self.is_leader and self.noop_index is not None and self.applied_index >= self.noop_index

    def reached_by_quorum[T: float](self, own: T, of_other: Callable[[str], T]) -> T:
        """Return the highest value that a majority of the voters has reached. `own` is this node's value.

        A restored node counts only if all members, including the learners, have reached the value.
        """
        values = {node_id: of_other(node_id) for node_id in self.other_voters}
        if self.is_voter:
            values[self.node_id] = own
        majority = len(values) // 2 + 1
        intact = sorted(value for node_id, value in values.items() if node_id not in self.restored_nodes)
        return intact[-majority] if len(intact) >= majority else min([own, *map(of_other, self.others)])

    def match_index(self, node_id: str) -> int:
        """Return the index up to which a follower's durable log matches the leader's; 0 if unknown."""
        progress = self.progress.get(node_id)
        return 0 if progress is None else progress.match_index

    def is_reachable(self, node_id: str) -> bool:
        """Whether a node is connected and has responded to this leader within `leader_fallback_seconds`."""
        progress = self.progress.get(node_id)
        if progress is None or not self.host.is_connected(node_id):
            return False
        return self.runtime.now() - progress.contact_at < self.settings.leader_fallback_seconds

    def keeps_up(self, node_id: str) -> bool:
        """Whether a node responds to this leader, stores its entries in time, and could elect the next leader."""
        if not self.is_reachable(node_id) or node_id in self.restored_nodes or node_id in self.stalled_nodes:
            return False
        progress = self.progress[node_id]
        is_late = self.runtime.now() - progress.awaited_since > _LAG_SECONDS_MAX
        return not progress.disk_full and not (is_late and progress.match_index < progress.awaited_index)

    def set_members(self, voters: Iterable[NodeInfo], learners: Iterable[NodeInfo]) -> None:
        """Activate a configuration. Learners receive the log but do not count towards majorities."""
        voter_ids = {node.node_id for node in voters}
        learner_ids = {node.node_id for node in learners}
        self.is_voter = self.node_id in voter_ids
        self.other_voters = tuple(sorted(voter_ids - {self.node_id}))
        self.others = tuple(sorted((voter_ids | learner_ids) - {self.node_id}))
        self.set_other_voters(self.other_voters)
        now, next_index = self.runtime.now(), self.last_index + 1
        self.progress = {
            node_id: self.progress.get(node_id) or Progress(next_index=next_index, since=now, contact_at=now)
            for node_id in self.others
        }

    def when_durable(self, action: Callable[[], object]) -> None:
        """Run `action` once everything written so far is on disk, unless the term has changed by then."""
        journal, term = self.journal, self.term
        journal.flush()

        def run() -> None:
            if not self.stopped and self.term == term:
                action()
                self.notify_if_changed()

        journal.when_synced(journal.last_lsn, run)

    def step_down(self, term: int | None = None) -> None:
        """Become a follower with no known leader, and advance to `term` if it is newer."""
        self.become_follower()
        if term is not None and term > self.term:
            try:
                self.set_term(term)
            except DiskFullError:
                self.set_disk_full(True)
        self.notify_if_changed()

    def set_disk_full(self, full: bool) -> None:
        """Set the disk-full flag. While it is set, this node does not lead, vote or append, but keeps its log."""
        self.disk_full = full
        if not full or self.role == FOLLOWER:
            return
        if self.is_leader and self.other_voters:
            # Let the most up-to-date follower take over without waiting for its election timeout.
            successor = max(
                self.other_voters,
                key=lambda node_id: (self.keeps_up(node_id), self.match_index(node_id), node_id),
            )
            self.host.send(successor, TimeoutNow(self.term))
        self.step_down()

    def notify_if_changed(self) -> None:
        """Notify the host if the role, term or leader has changed since the last call."""
        current = (self.role, self.term, self.leader_id)
        if current != self._notified:
            self._notified = current
            self.host.on_state_changed()
