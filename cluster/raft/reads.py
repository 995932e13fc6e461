"""Read barriers: a read after the barrier sees every write that was acknowledged before it (Raft thesis, 6.4).

`RaftCore` (`core.py`) calls `barrier` when the tracker service wants to read. The leader notes its commit index, and
confirms with a round of probes that a majority still follows it. A follower asks the leader for a confirmed index. Then
the read waits until the node has applied the entries up to that index. Nothing is written to the log or the disk.

A round serves all reads that wait when it begins. Later reads wait for the next round, because the answers to an older
round prove nothing about them.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from cluster.raft.algorithm.raft import Raft
from cluster.raft.messages import Probe, ProbeAck, ReadIndex, ReadIndexAck

OnConfirmed: TypeAlias = Callable[[int | None], None]
"""Receives the index to wait for; None if it could not be confirmed."""


class _Read(NamedTuple):
    due: float
    on_confirmed: OnConfirmed


class _ConfirmedRead(NamedTuple):
    """A read that waits until the entry `read_index` is applied."""

    read_index: int
    number: int  # keeps reads of the same index in order
    due: float
    done: Callable[[bool], None]


class ReadBarriers:
    def __init__(self, raft: Raft, origin: int) -> None:
        self._raft = raft
        self._state = raft.state
        self._runtime = raft.state.runtime
        self._waiting: list[_Read] = []  # for the next round
        self._in_round: list[_Read] = []  # for the current round, or the leader's answer to `_request`
        self._confirmed: list[_ConfirmedRead] = []  # heap
        self._confirmed_numbers = itertools.count()
        self._is_scheduled = False
        # On the leader:
        self._round = origin
        self._round_index = 0
        self._round_term = 0
        self._round_sent_at = 0.0
        self._answered: set[str] | None = None  # voters that answered the current round; None without a round
        # On a follower:
        self._request: int | None = None  # the number of the `ReadIndex` that the leader has not answered yet

    def barrier(self, due: float, done: Callable[[bool], None]) -> None:
        """Call `done(True)` once it is safe to read on this node, or `done(False)` if that could not be confirmed."""

        def confirmed(index: int | None) -> None:
            if index is None:
                done(False)
            elif self._state.applied_index >= index:
                done(True)
            else:
                read = _ConfirmedRead(index, next(self._confirmed_numbers), due, done)
                heapq.heappush(self._confirmed, read)

        self._add(due, confirmed)

    def _add(self, due: float, on_confirmed: OnConfirmed) -> None:
        self._waiting.append(_Read(due, on_confirmed))
        self.confirm_soon()

    def confirm_soon(self) -> None:
        """Begin a round in the next iteration of the event loop, so that more reads share it."""
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._runtime.call_soon(self._run_scheduled)

    def _run_scheduled(self) -> None:
        self._is_scheduled = False
        state = self._state
        if state.stopped or not self._waiting or self._in_round:
            return
        if state.is_leader:
            if state.has_committed_in_term:  # before that, the previous leader may have committed more
                self._begin_round()
        elif state.leader_id is not None:
            self._round += 1
            if state.host.send(state.leader_id, ReadIndex(state.term, self._round)):
                self._in_round, self._waiting = self._waiting, []
                self._request = self._round

    # -- rounds of the leader

    def _begin_round(self) -> None:
        self._in_round, self._waiting = self._waiting, []
        self._round += 1
        self._round_index = self._state.commit_index
        self._round_term = self._state.term
        self._answered = set()
        self._send_probes()
        self._count_answers()

    def _send_probes(self) -> None:
        """Ask the voters that have not answered yet."""
        state = self._state
        self._round_sent_at = now = self._runtime.now()
        for voter in state.other_voters:
            if self._answered is not None and voter not in self._answered:
                state.host.send(voter, Probe(state.term, self._round, now))

    def on_probe(self, node_id: str, m: Probe) -> None:
        """Confirm the leader; answer a deposed one with round 0, which confirms nothing."""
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
        if self._answered is None or m.round != self._round or m.term != self._round_term:
            return
        if node_id in state.other_voters:
            self._answered.add(node_id)
            self._count_answers()

    def _count_answers(self) -> None:
        """End the round if a majority has answered it."""
        state = self._state
        if self._answered is None:
            return
        voters = len(state.other_voters) + state.is_voter
        if len(self._answered) + state.is_voter > voters / 2:
            self._answered = None
            self._end_round(self._round_index)

    def _end_round(self, index: int) -> None:
        reads, self._in_round = self._in_round, []
        self._request = None
        for read in reads:
            read.on_confirmed(index)
        if self._waiting:
            self.confirm_soon()

    # -- requests of followers

    def on_read_index(self, node_id: str, m: ReadIndex) -> None:
        state = self._state
        if not state.is_leader or m.term != state.term:
            state.host.send(node_id, ReadIndexAck(m.request, 0, False))
            return

        def confirmed(index: int | None) -> None:
            state.host.send(node_id, ReadIndexAck(m.request, index or 0, index is not None))

        self._add(self._runtime.now() + state.settings.leader_fallback_seconds, confirmed)

    def on_read_index_ack(self, _node_id: str, m: ReadIndexAck) -> None:
        if m.request != self._request:
            return
        if m.ok:
            self._end_round(m.index)
        else:
            self._cancel_round()

    def _cancel_round(self) -> None:
        """Let the reads of the current round wait for the next one, perhaps with another leader."""
        self._waiting = self._in_round + self._waiting
        self._in_round = []
        self._request = None
        self._answered = None

    # -- events

    def on_applied(self) -> None:
        while self._confirmed and self._confirmed[0].read_index <= self._state.applied_index:
            heapq.heappop(self._confirmed).done(True)

    def on_state_changed(self) -> None:
        """Role, term or leader changed."""
        if self._in_round:
            self._cancel_round()
        if self._waiting:
            self.confirm_soon()

    def on_connected(self, node_id: str) -> None:
        if node_id == self._state.leader_id and not self._state.is_leader and self._in_round:
            self._cancel_round()  # the question to the leader may be lost
        self.confirm_soon()

    def on_quorum_lost(self) -> None:
        """End the unconfirmed reads now instead of at their deadline: this node has lost the majority."""
        self._cancel_round()
        waiting, self._waiting = self._waiting, []
        for read in waiting:
            read.on_confirmed(None)

    def tick(self, now: float) -> None:
        if self._answered is not None and now - self._round_sent_at >= self._state.settings.heartbeat_seconds:
            self._send_probes()  # probes may be lost
        if self._waiting and not self._in_round:
            self.confirm_soon()
        for reads in (self._waiting, self._in_round):
            for read in [read for read in reads if read.due <= now]:
                reads.remove(read)
                read.on_confirmed(None)
        if not self._in_round:
            self._answered = None
            self._request = None
        late = [read for read in self._confirmed if read.due <= now]
        if late:
            self._confirmed = [read for read in self._confirmed if read.due > now]
            heapq.heapify(self._confirmed)
            for confirmed in late:
                confirmed.done(False)

    def abandon(self) -> None:
        """Answer all callers, because the node stops."""
        self.on_quorum_lost()
        confirmed, self._confirmed = self._confirmed, []
        for read in confirmed:
            read.done(False)
