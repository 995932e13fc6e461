"""Leadership transfer (Raft thesis, 3.10).

The leader briefly pauses proposals so that the successor can catch up, and then sends it TimeoutNow to start
an election. The election needs two fsyncs, which may be slow, so the caller keeps waiting for the outcome
after the pause has ended.

Deadlines are monotonic seconds. Each started transfer reports exactly one outcome, through `_end`. If a node
other than the successor wins, the outcome is still `done`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from cluster.raft.algorithm.state import RaftState
from cluster.raft.messages import TimeoutNow

type OnOutcome = Callable[[str, str], None]
"""A callback that receives the outcome of an operator's request, and a message.

The outcome is `done`, `refused` (no effect), `busy` (no effect; retry shortly) or `unknown` (may or may not
have taken effect). These strings are part of the wire protocol.
"""

_ELECTION_SECONDS_MAX = 20.0


class _Transfer(NamedTuple):
    successor: str
    term: int  # The term in which this node started the transfer.
    paused_until: float  # When the leader resumes proposals, even if the outcome is still open.
    deadline: float  # When the outcome becomes `unknown`.
    on_outcome: OnOutcome


class LeadershipTransfer:
    def __init__(self, state: RaftState) -> None:
        self._state = state
        # Set until the outcome is reported, which may be long after `is_running` has turned false.
        self._transfer: _Transfer | None = None
        self._has_sent_timeout_now = False

    @property
    def is_running(self) -> bool:
        """Whether a transfer is currently pausing proposals and membership changes."""
        return self._transfer is not None and self._state.runtime.now() < self._transfer.paused_until

    def start(self, successor: str | None, deadline: float, on_outcome: OnOutcome) -> None:
        """Transfer leadership to `successor`, or to the most up-to-date voter if `successor` is None.

        With the outcome `done`, the message is the new leader's id.
        """
        state = self._state
        if not state.is_leader:
            on_outcome("refused", "This node is not the leader.")
            return
        if self.is_running:
            on_outcome("refused", "A leadership transfer is already in progress.")
            return
        # An earlier transfer may be past its pause, but still waiting for its outcome.
        self._end("unknown", "Another leadership transfer has started. Check the status.")
        if successor == state.node_id:
            on_outcome("done", state.node_id)
            return
        if successor is None:
            successor = self._best_successor()
            if successor is None:
                on_outcome("refused", "No other node that could become leader is reachable.")
                return
        elif successor not in state.other_voters:
            on_outcome("refused", f"There is no node {successor} that could become leader.")
            return
        elif not state.is_reachable(successor):
            on_outcome("refused", f"Node {successor} cannot be reached.")
            return
        elif successor in state.stalled_nodes:
            on_outcome("refused", f"The disk of node {successor} is stalled.")
            return
        elif not state.keeps_up(successor):
            on_outcome("refused", f"Node {successor} does not keep up with the leader.")
            return
        paused_until = state.runtime.now() + state.settings.transfer_seconds_max
        deadline = min(deadline, paused_until + _ELECTION_SECONDS_MAX)
        self._transfer = _Transfer(successor, state.term, paused_until, deadline, on_outcome)
        self._has_sent_timeout_now = False
        self.advance()

    def _best_successor(self) -> str | None:
        state = self._state
        candidates = [voter for voter in state.other_voters if state.keeps_up(voter)]
        return max(candidates, key=lambda voter: (state.match_index(voter), voter), default=None)

    def advance(self) -> None:
        """Send TimeoutNow once the successor has the whole log."""
        state, transfer = self._state, self._transfer
        if transfer is None or self._has_sent_timeout_now or not state.is_leader:
            return
        if state.match_index(transfer.successor) == state.last_index:
            self._has_sent_timeout_now = state.host.send(transfer.successor, TimeoutNow(state.term))

    def on_state_changed(self) -> None:
        """Finish the transfer once a new leader is known."""
        state, transfer = self._state, self._transfer
        if transfer is None or state.leader_id is None:
            return
        if not state.is_leader:
            self._end("done", state.leader_id)
        elif state.term > transfer.term:
            self._end("refused", f"Node {transfer.successor} lost the election, so the leader is unchanged.")

    def tick(self, now: float) -> None:
        transfer = self._transfer
        if transfer is None:
            return
        if transfer.deadline <= now:
            self._end("unknown", f"Node {transfer.successor} did not take over in time. Check the status.")
        self.advance()

    def abandon(self) -> None:
        """Report a pending transfer as `unknown`, because the node is stopping."""
        self._end("unknown", "The node stopped. Check the status.")

    def _end(self, outcome: str, message: str) -> None:
        transfer, self._transfer = self._transfer, None
        if transfer is not None:
            transfer.on_outcome(outcome, message)
