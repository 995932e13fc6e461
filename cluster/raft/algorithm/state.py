"""The state of one Raft node, which the algorithm, the membership, proposals and snapshots share.

`RaftState` adds to PySyncObj's state (`syncobj_adapter.py`): the other nodes and their progress, whether the disk is
full, and the two steps that every part needs: to wait for the disk, and to step down. `RaftHost` is the node around
the algorithm; `cluster/raft/core.py` implements it.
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


class RaftHost(Protocol):
    """What the algorithm calls on the node around it."""

    def send(self, node_id: str, message: Message) -> bool:
        """Send a message. Returns False if there is no connection."""

    def is_connected(self, node_id: str) -> bool: ...

    def apply(self, command: bytes, index: int, term: int) -> None:
        """Apply one committed entry to the replicated state."""

    def answer_applied(self) -> None:
        """Answer the callers whose commands `apply` has just executed."""

    def send_snapshot(self, node_id: str) -> None:
        """Send a snapshot to a follower that needs entries which the log no longer has."""

    def on_state_changed(self) -> None:
        """Role, term or leader changed."""

    def on_log_changed(self, index: int) -> None:
        """The entries from `index` on were added or replaced."""

    def on_committed(self) -> None: ...

    def on_acknowledged(self, node_id: str) -> None:
        """A follower has more entries on its disk than before."""

    def on_quorum_lost(self) -> None:
        """This leader stepped down because no majority answers it."""

    def fatal(self, reason: str) -> None:
        """Stop the node, for a reason that tells the operator what to do."""

    def fail(self, reason: str) -> None:
        """Stop the node: it is in a state that must not occur."""


class RaftState(SyncObjAdapter):
    def __init__(self, host: RaftHost, journal: Journal, settings: RaftSettings, runtime: Runtime) -> None:
        super().__init__(settings.node.node_id, journal)
        self.host = host
        self.settings = settings
        self.runtime = runtime
        self.applied_index = self.first_index
        self.replay_seconds = (
            0.0  # spent applying entries since the latest snapshot; a restart would repeat it
        )
        self.stopped = False
        self.disk_full = False
        self.is_diverged = False  # the replica differs from the majority's, so no entries are applied to it
        self.is_voter = False
        self.other_voters: tuple[str, ...] = ()  # sorted
        self.others: tuple[str, ...] = ()  # voters and learners, sorted
        self.progress: dict[str, Progress] = {}
        self._notified: tuple[int, int, str | None] | None = None  # role, term and leader

    @property
    def has_committed_in_term(self) -> bool:
        """Leader that committed an entry of its term, so that its commit index is the cluster's (Raft paper, 8)."""
        return self.is_leader and self.noop_index is not None and self.commit_index >= self.noop_index

    @property
    def is_acting_leader(self) -> bool:
        """Leader that applied an entry of its term, so that its replicated state is current."""
        return self.is_leader and self.noop_index is not None and self.applied_index >= self.noop_index

    def match_index(self, node_id: str) -> int:
        """The index up to which a follower has the leader's log on its disk; 0 if that is not known."""
        progress = self.progress.get(node_id)
        return 0 if progress is None else progress.match_index

    def is_reachable(self, node_id: str) -> bool:
        """Whether a node is connected and has answered this leader within `leader_fallback_seconds`."""
        progress = self.progress.get(node_id)
        if progress is None or not self.host.is_connected(node_id):
            return False
        return self.runtime.now() - progress.contact_at < self.settings.leader_fallback_seconds

    def set_members(self, voters: Iterable[NodeInfo], learners: Iterable[NodeInfo]) -> None:
        """Put a configuration in force. Learners receive the log and are counted in no majority."""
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
        """Run `action` once everything written so far is on the disk, unless the term has changed by then."""
        journal, term = self.journal, self.term
        journal.flush()

        def run() -> None:
            if not self.stopped and self.term == term:
                action()
                self.notify_if_changed()

        journal.when_synced(journal.last_position, run)

    def step_down(self, term: int | None = None) -> None:
        """Become a follower without a leader; with `term`, enter that term if it is newer."""
        self.become_follower()
        if term is not None and term > self.term:
            try:
                self.set_term(term)
            except DiskFullError:
                self.set_disk_full(True)
        self.notify_if_changed()

    def set_disk_full(self, full: bool) -> None:
        """While the disk is full, this node neither leads nor votes nor appends. It keeps what it acknowledged."""
        self.disk_full = full
        if not full or self.role == FOLLOWER:
            return
        if self.is_leader and self.other_voters:
            # The follower with the longest log can replace this leader without waiting for its election timer.
            successor = max(self.other_voters, key=lambda node_id: (self.match_index(node_id), node_id))
            self.host.send(successor, TimeoutNow(self.term))
        self.step_down()

    def notify_if_changed(self) -> None:
        """Tell the host if role, term or leader changed since the last call."""
        now = (self.role, self.term, self.leader_id)
        if now != self._notified:
            self._notified = now
            self.host.on_state_changed()
