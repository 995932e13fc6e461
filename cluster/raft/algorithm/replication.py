"""The leader's side of log replication (Raft paper, 5.3): sending entries and advancing the commit index.

AppendEntries messages are pipelined, and the leader writes to its own disk in parallel with the followers
(Raft thesis, 10.2).

`state.others` includes learners, but only `state.other_voters` count towards a majority, and the leader
itself counts only while it is a voter. A follower acknowledges only what it has synced, so `match_index` is
durable. A `match_index` of 0 means unknown.
"""

from __future__ import annotations

import logging
import math

from cluster.raft.algorithm.progress import Progress
from cluster.raft.algorithm.state import RaftState
from cluster.raft.messages import Ack, AppendEntries, Entry, index_of

log = logging.getLogger("cluster.raft")

_IN_FLIGHT_APPENDS = 8  # Limits the bytes in flight to one follower, in multiples of `append_bytes`.


class Replication:
    def __init__(self, state: RaftState) -> None:
        self._state = state
        self._runtime = state.runtime
        self._heartbeat_at = -math.inf
        self._is_commit_notice_scheduled = False  # Whether a call to `_notify_followers` is scheduled.

    def start_leading(self) -> None:
        """Initialize the leader's state after an election. The new term's no-op entry is already in the log."""
        state = self._state
        now = self._runtime.now()
        for node_id in state.others:
            # Begin with the no-op entry. Counting the election as a contact gives each follower
            # `leader_fallback_seconds` to respond before this leader steps down.
            state.progress[node_id] = Progress(next_index=state.last_index, since=now, contact_at=now)
        self._update_lagging(now)
        self._send_to_all()
        self._heartbeat_at = now
        self._sync_and_count()

    def append(self, command: bytes) -> int:
        """Append and replicate one entry, and return its index. Raises `DiskFullError` without appending."""
        state = self._state
        index = state.last_index + 1
        state.journal.add(command, index, state.term)
        state.host.on_log_changed(index)
        self._sync_and_count()
        self._send_to_all()
        return index

    def tick(self, now: float) -> None:
        """Send a heartbeat when one is due. Step down if no majority responds (Raft thesis, 6.2)."""
        if now - self.quorum_contact_at() > self._state.settings.leader_fallback_seconds:
            self._state.step_down()
            self._state.host.on_quorum_lost()
        elif self._update_lagging(now) or now - self._heartbeat_at >= self._state.settings.heartbeat_seconds:
            self._heartbeat_at = now
            self._send_to_all(heartbeat=True)

    def _update_lagging(self, now: float) -> bool:
        """Determine which members do not keep up, and return whether that has changed."""
        state, before = self._state, self._state.lagging
        for progress in state.progress.values():
            if progress.match_index >= progress.awaited_index:
                progress.awaited_index, progress.awaited_since = state.commit_index, now
        state.lagging = {}
        for node_id in state.others:
            progress, was_lagging = state.progress[node_id], before is not None and node_id in before
            # A new leader gives each node time to respond, but that is no evidence that it has recovered.
            if (was_lagging and not progress.match_index) or not state.keeps_up(node_id):
                is_unheard = was_lagging and progress.has_not_responded
                state.lagging[node_id] = state.is_reachable(node_id) and not is_unheard
        return state.lagging != before

    def quorum_contact_at(self) -> float:
        """Return the latest time at which a majority is known to have been reachable."""
        state = self._state
        return state.reached_by_quorum(
            self._runtime.now(), lambda node_id: state.progress[node_id].contact_at
        )

    def is_majority_full(self) -> bool:
        """Whether so many followers have full disks that nothing can be committed."""
        state = self._state
        full = sum(state.progress[node_id].disk_full for node_id in state.other_voters)
        voters = len(state.other_voters) + int(state.is_voter)
        with_space, majority = voters - full, voters // 2 + 1
        return full > 0 and with_space < majority

    def on_connected(self, node_id: str) -> None:
        progress = self._state.progress.get(node_id)
        if self._state.is_leader and progress is not None:
            # Messages in flight on the old connection may be lost, so resume after the last acknowledged
            # entry.
            if progress.match_index:
                progress.next_index = progress.match_index + 1
            progress.clear_in_flight()
            self._send(node_id, heartbeat=True)

    def on_disconnected(self, node_id: str) -> None:
        if (progress := self._state.progress.get(node_id)) is not None:
            progress.clear_in_flight()

    def _send_to_all(self, *, heartbeat: bool = False) -> None:
        for node_id in self._state.others:
            self._send(node_id, heartbeat=heartbeat)

    def _send(self, node_id: str, *, heartbeat: bool = False) -> None:
        """Send a follower its missing entries without waiting for responses, up to the in-flight limits.

        With `heartbeat`, send an empty AppendEntries if there are no entries to send.
        """
        state = self._state
        progress = state.progress.get(node_id)
        if progress is None or not state.is_leader or not state.host.is_connected(node_id):
            return
        first, last = state.first_index, state.last_index
        # A message must name the entry before those that it carries, so the log's first entry cannot be sent.
        if progress.next_index <= first:  # The entries that the follower needs have been compacted.
            state.host.send_snapshot(node_id)
            if heartbeat:
                self._send_entries(node_id, progress, first, [])
            return
        has_sent = False
        while (
            progress.next_index <= last
            # Here this setting limits messages, each of which may carry several entries.
            and len(progress.in_flight) < self._state.settings.unacknowledged_entries_max
            and progress.in_flight_bytes < _IN_FLIGHT_APPENDS * self._state.settings.append_bytes
        ):
            entries, size_bytes = self._entries_from(progress.next_index)
            if not self._send_entries(node_id, progress, progress.next_index - 1, entries):
                return
            progress.add_in_flight(index_of(entries[-1]), size_bytes)
            has_sent = True
        if heartbeat and not has_sent:
            self._send_entries(node_id, progress, progress.next_index - 1, [])

    def _entries_from(self, index: int) -> tuple[list[Entry], int]:
        """Return the entries for one message, starting at `index`, and the total size of their commands in bytes."""
        start = index - self._state.first_index
        entries: list[Entry] = self._state.journal[start : start + self._state.settings.append_entries]
        size_bytes = 0
        for count, (command, _, _) in enumerate(entries, start=1):
            size_bytes += len(command)
            if size_bytes >= self._state.settings.append_bytes:
                return entries[:count], size_bytes
        return entries, size_bytes

    def _send_entries(
        self, node_id: str, progress: Progress, previous_index: int, entries: list[Entry]
    ) -> bool:
        """Send `entries`, which follow `previous_index`. Return False if there is no connection.

        The caller must record any entries with `progress.add_in_flight`.
        """
        state = self._state
        now = self._runtime.now()
        previous_index = min(previous_index, state.last_index)
        message = AppendEntries(
            term=state.term,
            commit_index=state.commit_index,
            previous_index=previous_index,
            previous_term=state.term_at(previous_index),
            entries=entries,
            sent_at=now,
            quorum_age_seconds=max(0.0, now - self.quorum_contact_at()),
            previous_hash=state.journal.hash_at(previous_index),
            lagging=state.lagging,
        )
        if not state.host.send(node_id, message):
            return False
        progress.commit_sent = state.commit_index
        return True

    def on_ack(self, node_id: str, m: Ack) -> None:
        """Handle a follower's response to AppendEntries.

        `Ack` describes the three kinds of response. `m.sent_at` is when this leader sent the request, so it is
        comparable with the times in `Progress`.
        """
        state = self._state
        # An acknowledgement counts only in the term in which it was sent. In a later term the follower may
        # have overwritten the entries.
        if m.term > state.term:
            state.step_down(m.term)
            return
        if m.term < state.term:
            return
        progress = state.progress.get(node_id)
        if not state.is_leader or progress is None:
            return
        if m.sent_at < progress.since:
            return  # The response is from a removed node that had the same id.
        progress.record_contact(m.sent_at, self._runtime.now())
        progress.disk_full = m.disk_full
        progress.applied_index = m.applied_index
        if m.reset:
            if progress.reset_at is not None and m.sent_at < progress.reset_at:
                # Several pipelined messages were rejected for the same mismatch, so rewind only once.
                return
            progress.reset_at = self._runtime.now()
            # Never rewind to entries that the follower has already acknowledged.
            progress.next_index = max(m.next_index, progress.match_index + 1)
            progress.clear_in_flight()
            # A follower that needs a snapshot gets no heartbeat here. It would reject that one too, and the
            # two nodes would exchange rejections in a loop.
            self._send(node_id, heartbeat=progress.next_index > state.first_index)
        elif m.success:
            matched = m.next_index - 1
            if matched > progress.match_index:
                progress.match_index = matched
                progress.next_index = max(progress.next_index, matched + 1)
                progress.acknowledge(matched)
                self._advance_commit()
                state.host.on_acknowledged(node_id)
            self._send(node_id)

    def on_log_end(self, node_id: str, last_index: int) -> None:
        """Forget what a follower has acknowledged, because another process or copy of it may have done that.

        `last_index` is the end of the log that the follower has announced. This is the only case in which
        `match_index` decreases within a term.
        """
        progress = self._state.progress.get(node_id)
        if not self._state.is_leader or progress is None or not progress.match_index or last_index < 0:
            return
        if last_index < progress.match_index:
            log.warning(
                "node %s lost the acknowledged entries %d to %d, resending them: its data folder was restored from "
                "an old backup, or its disk loses synced writes",
                node_id,
                last_index + 1,
                progress.match_index,
            )
        progress.next_index = min(last_index, progress.match_index) + 1
        progress.match_index = 0
        progress.clear_in_flight()
        self._send(node_id, heartbeat=True)

    def _sync_and_count(self) -> None:
        """Sync the leader's log, and count it towards the majority once it is durable. Followers do not wait."""
        journal = self._state.journal
        journal.flush()
        journal.when_synced(journal.last_lsn, self._advance_commit)

    def _advance_commit(self) -> None:
        """Commit the highest index that a majority has on disk, if it is from the current term (Raft paper, 5.4.2)."""
        state = self._state
        if state.stopped or not state.is_leader:
            return
        index = min(state.reached_by_quorum(state.journal.synced_index, state.match_index), state.last_index)
        if index > state.commit_index and state.term_at(index) == state.term:
            state.set_commit_index(index)
            state.host.on_committed()
            self._notify_followers_soon()

    def _notify_followers_soon(self) -> None:
        """Send the new commit index even if no entry follows, because callers on the followers are waiting for it."""
        if not self._is_commit_notice_scheduled:
            self._is_commit_notice_scheduled = True
            # Wait for two event loop iterations. Proposals that were waiting for this commit are appended in
            # the first, and their AppendEntries messages carry the commit index anyway.
            self._runtime.call_soon(self._notify_followers_in_next_iteration)

    def _notify_followers_in_next_iteration(self) -> None:
        self._runtime.call_soon(self._notify_followers)

    def _notify_followers(self) -> None:
        state = self._state
        self._is_commit_notice_scheduled = False
        if state.stopped or not state.is_leader:
            return
        for node_id in state.others:
            if state.progress[node_id].commit_sent < state.commit_index:
                self._send(node_id, heartbeat=True)
        if state.settings.has_home_timers:
            # Every follower has just had a message, and links are metered.
            self._heartbeat_at = self._runtime.now()
