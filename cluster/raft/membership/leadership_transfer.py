"""Leadership transfer (Raft thesis, 3.10): the leader hands over to another voter.

`operator_requests.py` starts a transfer. The leader pauses new proposals for a moment, so that the other node can
catch up. Then it tells that node to start an election at once. The election needs two writes to disks, which may be
slow. So the caller waits for its result for longer than the pause lasts.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from cluster.raft.algorithm.state import RaftState
from cluster.raft.messages import TimeoutNow

OnOutcome: TypeAlias = Callable[[str, str], None]
"""Receives the outcome of an operator's request, and a message.

The outcome is `done`, `refused` (nothing happened), `busy` (refused only for a moment) or `unknown` (it may or may
not have happened).
"""

_ELECTION_SECONDS_MAX = 20.0


class _Transfer(NamedTuple):
    successor: str
    term: int
    paused_until: float
    due: float
    on_outcome: OnOutcome


class LeadershipTransfer:
    def __init__(self, state: RaftState) -> None:
        self._state = state
        self._transfer: _Transfer | None = None
        self._has_told_successor = False

    @property
    def is_running(self) -> bool:
        """Whether the leader holds back proposals and changes of the members."""
        return self._transfer is not None and self._state.runtime.now() < self._transfer.paused_until

    def start(self, successor: str | None, due: float, on_outcome: OnOutcome) -> None:
        """Hand over to `successor`, or to the voter with the longest log if it is None.

        The message of the outcome `done` is the new leader's id.
        """
        state = self._state
        if not state.is_leader:
            on_outcome("refused", "This node is not the leader.")
            return
        if self.is_running:
            on_outcome("refused", "Leadership is being handed over already.")
            return
        self._end("unknown", "Another handover has begun. Look at the status.")
        if successor == state.node_id:
            on_outcome("done", state.node_id)
            return
        if successor is None:
            successor = self._best_successor()
            if successor is None:
                on_outcome("refused", "No other node that could lead can be reached.")
                return
        elif successor not in state.other_voters:
            on_outcome("refused", f"There is no node {successor} that could lead.")
            return
        elif not state.is_reachable(successor):
            on_outcome("refused", f"Node {successor} cannot be reached.")
            return
        paused_until = state.runtime.now() + state.settings.transfer_seconds_max
        due = min(due, paused_until + _ELECTION_SECONDS_MAX)
        self._transfer = _Transfer(successor, state.term, paused_until, due, on_outcome)
        self._has_told_successor = False
        self.advance()

    def _best_successor(self) -> str | None:
        state = self._state
        candidates = [
            voter
            for voter in state.other_voters
            if state.is_reachable(voter) and not state.progress[voter].disk_full
        ]
        return max(candidates, key=lambda voter: (state.match_index(voter), voter), default=None)

    def advance(self) -> None:
        """Tell the successor to start an election once it has the whole log."""
        state, transfer = self._state, self._transfer
        if transfer is None or self._has_told_successor or not state.is_leader:
            return
        if state.match_index(transfer.successor) == state.last_index:
            self._has_told_successor = state.host.send(transfer.successor, TimeoutNow(state.term))

    def on_state_changed(self) -> None:
        """Role, term or leader changed: the transfer is done when another node leads."""
        state, transfer = self._state, self._transfer
        if transfer is None or state.leader_id is None:
            return
        if not state.is_leader:
            self._end("done", state.leader_id)
        elif state.term > transfer.term:
            self._end("refused", f"Node {transfer.successor} lost the election, so the leader is the same.")

    def tick(self, now: float) -> None:
        transfer = self._transfer
        if transfer is None:
            return
        if transfer.due <= now:
            self._end("unknown", f"Node {transfer.successor} did not take over in time. Look at the status.")
        self.advance()

    def abandon(self) -> None:
        """Answer the caller, because the node stops."""
        self._end("unknown", "The node stopped. Look at the status.")

    def _end(self, outcome: str, message: str) -> None:
        transfer, self._transfer = self._transfer, None
        if transfer is not None:
            transfer.on_outcome(outcome, message)
