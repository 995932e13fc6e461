"""`Raft`, the algorithm of one node: its parts, the messages between nodes, and applying committed entries.

`RaftCore` (`cluster/raft/core.py`) creates it, and passes it the messages of other nodes (`cluster/raft/messages.py`).
What must be sent, applied or reported goes to the `RaftHost`. Three promises wait for the disk: a vote, an
acknowledgement, and the leader counting its own copy.

| module | owns |
|---|---|
| `state.py` | what all parts share: term, role, log, members |
| `syncobj_adapter.py` | PySyncObj behind plain names |
| `elections.py` | timer, pre-vote, votes |
| `replication.py` | the leader's part |
| `follower.py` | the follower's part |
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

_APPLY_ENTRIES = 64  # read from the log at once
_JOURNAL_TICK_SECONDS = 1.0


class Raft:
    def __init__(self, host: RaftHost, journal: Journal, settings: RaftSettings, runtime: Runtime) -> None:
        self.state = RaftState(host, journal, settings, runtime)
        self.replication = Replication(self.state)
        self.elections = Elections(self.state, self.replication)
        self.follower = Follower(self.state, self.elections)
        self._applying = False
        self._journal_tick_at = 0.0

    # -- events

    def receive(self, node_id: str, message: AppendEntries | Ack | RequestVote | Vote) -> None:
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
        if self.state.stopped:
            return
        if self.state.is_leader:
            self.replication.tick(now)
        else:
            self.elections.tick(now)
        if now >= self._journal_tick_at:
            self._journal_tick_at = now + _JOURNAL_TICK_SECONDS
            self.state.journal.onOneSecondTimer()

    # -- the replicated state

    def apply_committed(self) -> None:
        """Apply committed entries. After `apply_slice_seconds` let the event loop run, and continue then."""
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
                    # Before callers are answered: an exception in a callback must not repeat the entry.
                    state.applied_index = index
                    if state.runtime.now() > until:
                        break
                state.host.answer_applied()
        finally:
            self._applying = False
            state.replay_seconds += state.runtime.now() - started_at
        if state.applied_index < state.commit_index:
            state.runtime.call_soon(self.apply_committed)

    def restore(self, index: int) -> None:
        """Continue after the snapshot that a restarted node has loaded, whose last entry is `index`."""
        self.state.applied_index = index
        self.state.set_commit_index(max(self.state.commit_index, index))

    def install(self, index: int, term: int) -> None:
        """Continue after the leader's snapshot, which is on the disk and loaded. Only now may the commit index move.

        A log that has the snapshot's last entry stays, because later entries may have been acknowledged (Raft paper, 7).
        """
        state = self.state
        if not state.has_entry(index, term):
            state.journal.reset_to(index, term)
            state.journal.flush()
        state.applied_index = index
        state.set_commit_index(max(state.commit_index, index))

    # -- status

    def quorum_age_seconds(self) -> float:
        """Return the seconds since a majority was certainly reachable for the leader; `inf` if it never was."""
        now = self.state.runtime.now()
        if self.state.is_leader:
            return max(0.0, now - self.replication.quorum_contact_at())
        return now - self.follower.quorum_contact_at
