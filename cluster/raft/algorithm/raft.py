"""The Raft algorithm for one node: message dispatch, timers, and applying committed entries.

Three actions must wait for an fsync: sending a vote, acknowledging entries, and counting the leader's own log
towards a majority.
"""

from __future__ import annotations

from cluster.raft.algorithm.elections import Elections
from cluster.raft.algorithm.follower import Follower
from cluster.raft.algorithm.replication import Replication
from cluster.raft.algorithm.state import RaftHost, RaftState
from cluster.raft.disk import DiskFullError
from cluster.raft.messages import Ack, AppendEntries, RequestVote, Vote
from cluster.raft.runtime import Runtime
from cluster.raft.settings import RaftSettings
from cluster.raft.storage.journal import Journal

_APPLY_ENTRIES = 64  # The number of entries read from the log at a time.
_JOURNAL_TICK_SECONDS = 1.0


class Raft:
    def __init__(self, host: RaftHost, journal: Journal, settings: RaftSettings, runtime: Runtime) -> None:
        self.state = RaftState(host, journal, settings, runtime)
        self.replication = Replication(self.state)
        self.elections = Elections(self.state, self.replication)
        self.follower = Follower(self.state, self.elections)
        self._applying = False  # Guards `apply_committed` against reentrant calls.
        self._journal_tick_at = 0.0

    def receive(self, node_id: str, message: AppendEntries | Ack | RequestVote | Vote) -> None:
        """Handle a message from `node_id`. A full disk sets `disk_full` instead of raising."""
        state = self.state
        if state.stopped:
            return
        try:
            if isinstance(message, AppendEntries):
                self.follower.on_append_entries(node_id, message)
            elif isinstance(message, Ack):
                self.replication.on_ack(node_id, message)
            elif isinstance(message, RequestVote):
                self.elections.on_request_vote(node_id, message)
            else:
                self.elections.on_vote(node_id, message)
        except DiskFullError:
            state.set_disk_full(True)
        state.notify_if_changed()

    def on_disconnected(self, node_id: str) -> None:
        self.replication.on_disconnected(node_id)
        if node_id == self.state.leader_id and not self.state.is_leader:
            self.elections.on_leader_disconnected()

    def tick(self, now: float) -> None:
        """Run the timers that are due at `now`, in monotonic seconds."""
        if self.state.stopped:
            return
        if self.state.is_leader:
            # This node may step down at any time, and must then still know when it last had a quorum.
            self.follower.quorum_contact_at = self.replication.quorum_contact_at()
            self.replication.tick(now)
        else:
            self.elections.tick(now)
        if now >= self._journal_tick_at:
            self._journal_tick_at = now + _JOURNAL_TICK_SECONDS
            self.state.journal.onOneSecondTimer()

    def apply_committed(self) -> None:
        """Apply committed entries to the state machine, yielding to the event loop every `apply_slice_seconds`."""
        state = self.state
        if self._applying or state.stopped or state.is_diverged:
            return
        started_at = state.runtime.now()
        until = started_at + state.settings.apply_slice_seconds
        self._applying = True
        try:
            while state.applied_index < state.commit_index and state.runtime.now() <= until:
                start = state.applied_index + 1 - state.first_index
                count = min(_APPLY_ENTRIES, state.commit_index - state.applied_index)
                for command, index, term in state.journal[start : start + count]:
                    state.host.apply(command, index, term)
                    if state.stopped:
                        return
                    # Advance before notifying callers, so that an exception in a callback cannot apply the
                    # entry twice.
                    state.applied_index = index
                    if state.runtime.now() > until:
                        break
                state.host.notify_applied()
        finally:
            self._applying = False
            state.replay_seconds += state.runtime.now() - started_at
        if state.applied_index < state.commit_index:
            state.runtime.call_soon(self.apply_committed)

    def restore(self, index: int) -> None:
        """Resume after a restart, from a loaded snapshot whose last included index is `index`."""
        self.state.applied_index = index
        self.state.set_commit_index(max(self.state.commit_index, index))

    def install(self, index: int, term: int) -> None:
        """Resume from the leader's snapshot, which must already be durable and loaded.

        The commit index may not advance any earlier. If the log contains the snapshot's last entry, the log
        is retained, because later entries may have been acknowledged (Raft paper, 7).
        """
        state = self.state
        if not state.has_entry(index, term):
            state.journal.reset_to(index, term)
            state.journal.flush()
        state.applied_index = index
        state.set_commit_index(max(state.commit_index, index))

    def quorum_age_seconds(self) -> float:
        """Return the seconds since the leader is last known to have reached a majority; `inf` if it never did."""
        now = self.state.runtime.now()
        if self.state.is_leader:
            return max(0.0, now - self.replication.quorum_contact_at())
        return now - self.follower.quorum_contact_at
