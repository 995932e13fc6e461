"""The follower's part: taking entries from the leader, and acknowledging what is on the disk.

`Raft` (`raft.py`) passes AppendEntries to it. Read barriers and snapshots report messages of the leader through
`accept_leader`, and answer it through the `reject` and `acknowledge` methods.
"""

from __future__ import annotations

from cluster.raft.algorithm.elections import Elections
from cluster.raft.algorithm.state import RaftState
from cluster.raft.disk import DiskFullError
from cluster.raft.messages import Ack, AppendEntries, Entry, index_of
from trimaran.hints import command_line


class Follower:
    def __init__(self, state: RaftState, elections: Elections) -> None:
        self._state = state
        self._elections = elections
        self._runtime = state.runtime
        self.quorum_contact_at = float("-inf")  # as the leader reported, by this node's clock

    def accept_leader(self, node_id: str, term: int) -> bool:
        """Follow the sender of a message that only a leader sends. Returns False if its `term` has passed."""
        state = self._state
        if term < state.term:
            return False
        self._elections.on_leader_contact()
        try:
            state.follow(node_id, term)
        except DiskFullError:
            state.set_disk_full(True)
        state.notify_if_changed()
        return True

    def on_append_entries(self, node_id: str, m: AppendEntries) -> None:
        state = self._state
        if m.term < state.term:
            self.reject(node_id, m.sent_at)  # the answer tells a deposed leader the newer term
            return
        self._elections.on_leader_contact()
        if m.quorum_age_seconds >= 0:
            self.quorum_contact_at = max(self.quorum_contact_at, self._runtime.now() - m.quorum_age_seconds)
        if state.disk_full:
            state.follow(node_id, m.term)
            self.reject(node_id, m.sent_at)
            return
        previous_index, previous_term, entries, verified = self._new_entries(m)
        is_before_commit = previous_index < min(state.commit_index, state.last_index)
        contradicts_commit = is_before_commit and state.has_entry(previous_index, previous_term)
        if (entries and contradicts_commit) or self._has_other_log(m):
            state.host.fatal(
                f"This node has another log than the leader {node_id}, so one of the two was put back from an old copy. "
                f"If the other nodes go on, replace this one: `{command_line('cluster remove', 'NODE')}`, then `{command_line('invite create', tracker=True)}`. If all "
                "nodes were put back from copies, begin a new cluster with the copy that has the most: "
                f"`{command_line('tracker doctor', 'DIR')}`, then `{command_line('tracker restore', 'DIR')}`."
            )
            return
        committed_before, commit_index = state.commit_index, min(m.commit_index, verified)
        try:
            if state.append_entries(node_id, m.term, previous_index, previous_term, entries, commit_index):
                self._acknowledge_when_durable(node_id, m, verified)
            else:
                self.request_from_commit(node_id, m.sent_at)
        finally:
            # Also if the disk became full half-way: the entries that are in the log count.
            if entries:
                state.host.on_log_changed(previous_index + 1)
        if state.commit_index != committed_before:
            state.host.on_committed()

    def _new_entries(self, m: AppendEntries) -> tuple[int, int, list[Entry], int]:
        """Leave out the entries that the log has already.

        PySyncObj deletes everything after the previous entry, even if it equals what the leader sent. A late message
        would delete acknowledged entries.

        Returns index and term of the previous entry, the entries after it, and the index up to which log and leader agree
        once they are appended.
        """
        state = self._state
        first, last = state.first_index, state.last_index
        previous_index, previous_term, entries = m.previous_index, m.previous_term, m.entries
        if previous_index < first:  # everything up to the log's first entry is committed, hence equal
            entries = [entry for entry in entries if index_of(entry) > first]
            previous_index, previous_term = first, state.term_at(first)
        verified = previous_index + len(entries)
        if state.has_entry(previous_index, previous_term):
            equal = 0
            for _, index, term in entries:
                if index > last or state.term_at(index) != term:
                    break
                equal += 1
            entries = entries[equal:]
            previous_index = previous_index + equal if entries else last
            previous_term = state.term_at(previous_index)
        return previous_index, previous_term, entries, verified

    def _has_other_log(self, m: AppendEntries) -> bool:
        """Whether an entry of the leader differs from this node's entry with the same index and term.

        In Raft that is impossible, unless a node has forgotten what it acknowledged.
        """
        state = self._state
        first, last = state.first_index, state.last_index
        if m.previous_hash and state.has_entry(m.previous_index, m.previous_term):
            own_hash = state.journal.hash_at(m.previous_index)
            if own_hash not in (0, m.previous_hash):
                return True
        for command, index, term in m.entries:
            if index > last:
                break
            if index > first:
                own_command, _, own_term = state.journal[index - first]
                if own_term == term and own_command != command:
                    return True
        return False

    # -- answers

    def _acknowledge_when_durable(self, node_id: str, m: AppendEntries, verified: int) -> None:
        """Acknowledge the entries once they are on the disk."""
        state = self._state
        if state.journal.synced_index >= verified:
            self.acknowledge(node_id, verified, m.sent_at)
            return
        if not m.entries:
            self.reject(node_id, m.sent_at)  # answers the heartbeat at once, and acknowledges nothing yet
        state.when_durable(lambda: self.acknowledge(node_id, verified, m.sent_at))

    def acknowledge(self, node_id: str, index: int, sent_at: float) -> None:
        """Report that this node has the leader's log up to `index` on its disk."""
        self._answer(node_id, index + 1, sent_at, success=True)

    def request_from_commit(self, node_id: str, sent_at: float) -> None:
        """Ask for the entries after the committed ones. The leader has these for certain."""
        first_wanted = max(self._state.commit_index, self._state.first_index) + 1
        self._answer(node_id, first_wanted, sent_at, reset=True)

    def reject(self, node_id: str, sent_at: float) -> None:
        """Acknowledge nothing; report only this node's term, and that it is alive."""
        self._answer(node_id, 0, sent_at)

    def _answer(
        self, node_id: str, next_index: int, sent_at: float, *, success: bool = False, reset: bool = False
    ) -> None:
        state = self._state
        state.host.send(
            node_id,
            Ack(state.term, next_index, success, reset, sent_at, state.disk_full, state.applied_index),
        )
