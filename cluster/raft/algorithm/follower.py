"""The follower's side of log replication (Raft paper, 5.3): appending entries and acknowledging them.

An entry is acknowledged only after it is on disk.

A hash of 0 means unknown. Every response echoes the request's `sent_at`, a time on the leader's clock.
"""

from __future__ import annotations

from itertools import chain

from cluster.raft.algorithm.elections import Elections
from cluster.raft.algorithm.state import RaftState
from cluster.raft.disk import DiskFullError
from cluster.raft.messages import Ack, AppendEntries, Entry, index_of


class Follower:
    def __init__(self, state: RaftState, elections: Elections) -> None:
        self._state = state
        self._elections = elections
        self._runtime = state.runtime
        # When the leader last reached a majority, converted to this node's monotonic clock.
        self.quorum_contact_at = float("-inf")

    def accept_leader(self, node_id: str, term: int) -> bool:
        """Recognize the sender of a leader-only message as the leader. Return False if its `term` is stale."""
        state = self._state
        if term < state.term:
            return False
        self._elections.on_leader_contact()
        try:
            state.recognize_leader(node_id, term)
        except DiskFullError:
            state.set_disk_full(True)
        state.notify_if_changed()
        return True

    def on_append_entries(self, node_id: str, m: AppendEntries) -> None:
        """Handle AppendEntries. Stops the node if the leader's log contradicts the safety properties of Raft."""
        state = self._state
        if m.term < state.term:
            self.reject(node_id, m.sent_at)  # The response tells a deposed leader about the newer term.
            return
        if self._contradicts_committed(m) or self._violates_log_matching(m):
            state.host.on_conflict()
            return
        self._elections.on_leader_contact()
        state.lagging = m.lagging
        # The leader stops sending entries to a node that acknowledges none. Such a node must not report a quorum,
        # which its clients take as proof that it is up to date.
        is_lagging = state.is_stalled and m.commit_index > m.previous_index + len(m.entries)
        # A negative age means that the leader has not reached a majority yet.
        if m.quorum_age_seconds >= 0 and not is_lagging:
            self.quorum_contact_at = max(self.quorum_contact_at, self._runtime.now() - m.quorum_age_seconds)
        if state.disk_full:
            state.recognize_leader(node_id, m.term)
            self.reject(node_id, m.sent_at)
            return
        # From here on, use these values instead of the message's. `verified` is the last index that the
        # message covers. The log may be longer, but only entries up to `verified` may be committed or
        # acknowledged.
        previous_index, previous_term, entries, verified = self._new_entries(m)
        committed_before, commit_index = state.commit_index, min(m.commit_index, verified)
        try:
            if state.append_entries(node_id, m.term, previous_index, previous_term, entries, commit_index):
                self._acknowledge_when_durable(node_id, m, verified)
            else:
                self.request_from_commit(node_id, m.sent_at)
        finally:
            # This also runs if the disk filled up partway, because the entries already appended take effect.
            if entries:
                state.host.on_log_changed(previous_index + 1)
        if state.commit_index != committed_before:
            state.host.on_committed()

    def _new_entries(self, m: AppendEntries) -> tuple[int, int, list[Entry], int]:
        """Drop the entries of a message that the log already contains.

        PySyncObj truncates everything after the previous entry, even if it matches what the leader sent. A
        delayed message would therefore delete acknowledged entries.

        Return the index and term of the previous entry, the entries to append after it, and the index up to
        which the log will then match the leader's. If the log ends before the message's previous entry, or
        has another term there, nothing is dropped, and the consistency check in `append_entries` fails.
        """
        state = self._state
        first, last = state.first_index, state.last_index
        previous_index, previous_term, entries = m.previous_index, m.previous_term, m.entries
        if previous_index < first:  # Everything up to the log's first entry is committed, so it matches.
            entries = [entry for entry in entries if index_of(entry) > first]
            previous_index, previous_term = first, state.term_at(first)
        verified = previous_index + len(entries)
        if state.has_entry(previous_index, previous_term):
            already_stored = 0
            for _, index, term in entries:
                if index > last or state.term_at(index) != term:
                    break
                already_stored += 1
            entries = entries[already_stored:]
            if entries:
                # The first remaining entry extends the log or conflicts with it, so truncating there is
                # right.
                previous_index += already_stored
            else:
                # Nothing is new, as in a heartbeat. Point at the end of the log, so that nothing is
                # truncated.
                previous_index = last
            previous_term = state.term_at(previous_index)
        return previous_index, previous_term, entries, verified

    def _contradicts_committed(self, m: AppendEntries) -> bool:
        """Whether the leader lacks an entry that this node has committed, which violates Leader Completeness.

        Raft rules this out unless a node has lost entries that it acknowledged.
        """
        state = self._state
        for _, index, term in chain([(b"", m.previous_index, m.previous_term)], m.entries):
            if index > state.commit_index:
                break
            # Of a compacted entry, it is only known that its term is no later than that of the first one.
            own_term = state.term_at(max(index, state.first_index))
            if term > own_term or (term < own_term and index >= state.first_index):
                return True
        return False

    def _violates_log_matching(self, m: AppendEntries) -> bool:
        """Whether the message violates the Log Matching Property: same index and term, but different contents.

        Raft rules this out unless a node has lost entries that it acknowledged.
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

    def _acknowledge_when_durable(self, node_id: str, m: AppendEntries, verified: int) -> None:
        """Acknowledge the entries up to the index `verified` once they are on disk."""
        state = self._state
        if state.journal.synced_index >= verified:
            self.acknowledge(node_id, verified, m.sent_at)
            return
        if not m.entries:
            # Respond to the heartbeat now, without acknowledging anything yet.
            self.reject(node_id, m.sent_at)
            if state.is_stalled:
                return  # Waiting callbacks would accumulate without limit. A later heartbeat gets the response.
        state.when_durable(lambda: self.acknowledge(node_id, verified, m.sent_at))

    def acknowledge(self, node_id: str, index: int, sent_at: float) -> None:
        """Report that this node has the leader's log up to `index` on disk."""
        self._respond(node_id, index + 1, sent_at, success=True)

    def request_from_commit(self, node_id: str, sent_at: float) -> None:
        """Ask the leader to resend from just after the commit index, where the two logs are certain to match."""
        first_wanted = max(self._state.commit_index, self._state.first_index) + 1
        self._respond(node_id, first_wanted, sent_at, reset=True)

    def reject(self, node_id: str, sent_at: float) -> None:
        """Respond without acknowledging any entry. The leader learns this node's term, and that it is alive."""
        self._respond(node_id, next_index=0, sent_at=sent_at)  # The leader ignores the index.

    def _respond(
        self, node_id: str, next_index: int, sent_at: float, *, success: bool = False, reset: bool = False
    ) -> None:
        """Send an `Ack`. `success` confirms the entries before `next_index`; `reset` asks for the rest."""
        state = self._state
        state.host.send(
            node_id,
            Ack(state.term, next_index, success, reset, sent_at, state.disk_full, state.applied_index),
        )
