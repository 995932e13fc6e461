"""Linearizable reads with the ReadIndex algorithm (Raft thesis, 6.4).

A read that follows `barrier` sees every write that was acknowledged before the call. The leader records its
commit index as the read index, and confirms its leadership with a round of probes to a majority. A follower
asks the leader for a read index. The read then waits until the local node has applied the log up to that
index. Nothing is written to disk.

One round serves all reads that were waiting when it started. Later reads must wait for the next round,
because the leader may have been deposed since the earlier round started.

Rounds are numbered from `origin`, which is random for each process, so that a late response to an earlier
process matches no round.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from typing import NamedTuple

from cluster.raft.algorithm.raft import Raft
from cluster.raft.messages import Probe, ProbeAck, ReadIndex, ReadIndexAck

type OnConfirmed = Callable[[int | None], None]
"""A callback that receives the read index, or None if leadership could not be confirmed."""


class _Read(NamedTuple):
    deadline: float
    on_confirmed: OnConfirmed


class _ConfirmedRead(NamedTuple):
    """A read that is waiting for the entry at `read_index` to be applied."""

    read_index: int
    number: int  # A tie-breaker that keeps reads with the same index in FIFO order.
    deadline: float
    done: Callable[[bool], None]


class ReadBarriers:
    def __init__(self, raft: Raft, origin: int) -> None:
        self._raft = raft
        self._state = raft.state
        self._runtime = raft.state.runtime
        self._waiting: list[_Read] = []  # Reads that are waiting for the next round.
        self._in_round: list[_Read] = []  # Reads that the current round or `ReadIndex` request covers.
        self._confirmed: list[_ConfirmedRead] = []  # A min-heap, ordered by read index.
        self._confirmed_numbers = itertools.count()
        self._is_scheduled = False
        # The number of the latest round. A follower's round consists of one `ReadIndex` request.
        self._round = origin
        # On the leader:
        self._round_index = 0  # The commit index when the round began, which becomes its read index.
        self._round_term = 0
        self._round_sent_at = 0.0  # When probes were last sent.
        # The other members that have confirmed the current round; None between rounds.
        self._responded: set[str] | None = None
        # On a follower:
        self._request: int | None = None  # The number of the outstanding `ReadIndex` request, if any.

    def barrier(self, deadline: float, done: Callable[[bool], None]) -> None:
        """Call `done(True)` once it is safe to read on this node, or `done(False)` if that could not be confirmed."""

        def confirmed(index: int | None) -> None:
            if index is None:
                done(False)
            elif self._state.applied_index >= index:
                done(True)
            else:
                read = _ConfirmedRead(index, next(self._confirmed_numbers), deadline, done)
                heapq.heappush(self._confirmed, read)

        self.read_index(deadline, confirmed)

    def read_index(self, deadline: float, on_confirmed: OnConfirmed) -> None:
        """Get the commit index of a leader that a majority has confirmed after this call."""
        self._waiting.append(_Read(deadline, on_confirmed))
        self.confirm_soon()

    def confirm_soon(self) -> None:
        """Start a round in the next event loop iteration, so that more reads share it."""
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._runtime.call_soon(self._run_scheduled)

    def _run_scheduled(self) -> None:
        self._is_scheduled = False
        state = self._state
        if state.stopped or not self._waiting or self._in_round:
            return
        if state.is_leader:
            if state.has_committed_in_term:  # Until then, this leader's commit index may be stale.
                self._begin_round()
        elif state.leader_id is not None:
            self._round += 1
            if state.host.send(state.leader_id, ReadIndex(state.term, self._round)):
                self._in_round, self._waiting = self._waiting, []
                self._request = self._round

    def _begin_round(self) -> None:
        self._in_round, self._waiting = self._waiting, []
        self._round += 1
        self._round_index = self._state.commit_index
        self._round_term = self._state.term
        self._responded = set()
        self._send_probes()
        self._count_responses()  # A single voter is its own majority.

    def _send_probes(self) -> None:
        """Probe the members that have not responded in this round."""
        state = self._state
        self._round_sent_at = now = self._runtime.now()
        for node_id in state.others:
            if self._responded is not None and node_id not in self._responded:
                state.host.send(node_id, Probe(state.term, self._round, now))

    def on_probe(self, node_id: str, m: Probe) -> None:
        """Confirm the sender's leadership. A deposed leader gets round 0, which confirms nothing."""
        confirmed_round = m.round if self._raft.follower.accept_leader(node_id, m.term) else 0
        self._state.host.send(node_id, ProbeAck(self._state.term, confirmed_round, m.sent_at))

    def on_probe_ack(self, node_id: str, m: ProbeAck) -> None:
        state = self._state
        if m.term > state.term:
            state.step_down(m.term)
            return
        if not state.is_leader or m.term != state.term:
            return
        progress = state.progress.get(node_id)
        if progress is not None:
            progress.record_contact(m.sent_at, self._runtime.now())
        if self._responded is None or m.round != self._round or m.term != self._round_term:
            return
        self._responded.add(node_id)
        self._count_responses()

    def _count_responses(self) -> None:
        """Complete the round if a majority has responded."""
        if self._responded is not None and self._state.reached_by_quorum(True, self._responded.__contains__):
            self._responded = None
            self._end_round(self._round_index)

    def _end_round(self, index: int) -> None:
        reads, self._in_round = self._in_round, []
        self._request = None
        for read in reads:
            read.on_confirmed(index)
        if self._waiting:
            self.confirm_soon()

    def on_read_index(self, node_id: str, m: ReadIndex) -> None:
        """As leader, queue a follower's request like a local read, and respond when its round ends."""
        state = self._state
        if not state.is_leader or m.term != state.term:
            state.host.send(node_id, ReadIndexAck(m.request, index=0, ok=False))
            return

        def confirmed(index: int | None) -> None:
            state.host.send(node_id, ReadIndexAck(m.request, index=index or 0, ok=index is not None))

        self.read_index(self._runtime.now() + state.settings.leader_fallback_seconds, confirmed)

    def on_read_index_ack(self, _node_id: str, m: ReadIndexAck) -> None:
        if m.request != self._request:
            return
        if m.ok:
            self._end_round(m.index)
        else:
            self._cancel_round()

    def _cancel_round(self) -> None:
        """Move the reads of the current round back to the queue, to be retried with whichever node leads next."""
        self._waiting = self._in_round + self._waiting
        self._in_round = []
        self._request = None
        self._responded = None

    def on_applied(self) -> None:
        while self._confirmed and self._confirmed[0].read_index <= self._state.applied_index:
            heapq.heappop(self._confirmed).done(True)

    def on_state_changed(self) -> None:
        """Restart the current round, because the role, term or leader has changed."""
        if self._in_round:
            self._cancel_round()
        if self._waiting:
            self.confirm_soon()

    def on_connected(self, node_id: str) -> None:
        if node_id == self._state.leader_id and not self._state.is_leader and self._in_round:
            self._cancel_round()  # The request may have been lost with the previous connection.
        self.confirm_soon()

    def on_quorum_lost(self) -> None:
        """Fail all unconfirmed reads now instead of at their deadlines, because this leader has lost its quorum."""
        self._cancel_round()
        waiting, self._waiting = self._waiting, []
        for read in waiting:
            read.on_confirmed(None)

    def tick(self, now: float) -> None:
        """Retry a stalled round, and fail the reads whose deadline has passed."""
        if (
            self._responded is not None
            and now - self._round_sent_at >= self._state.settings.heartbeat_seconds
        ):
            self._send_probes()  # Earlier probes may have been lost.
        if self._waiting and not self._in_round:
            self.confirm_soon()
        for reads in (self._waiting, self._in_round):
            for read in [read for read in reads if read.deadline <= now]:
                reads.remove(read)
                read.on_confirmed(None)
        if not self._in_round:
            # No read is left in the round, so end it. A late response is then ignored.
            self._responded = None
            self._request = None
        late = [read for read in self._confirmed if read.deadline <= now]
        if late:
            self._confirmed = [read for read in self._confirmed if read.deadline > now]
            heapq.heapify(self._confirmed)
            for confirmed in late:
                confirmed.done(False)

    def abandon(self) -> None:
        """Fail all pending reads, because the node is stopping."""
        self.on_quorum_lost()
        confirmed, self._confirmed = self._confirmed, []
        for read in confirmed:
            read.done(False)
