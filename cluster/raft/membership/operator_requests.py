"""Requests of an operator: to add a node, to remove one, or to transfer leadership.

`RaftCore` (`cluster/raft/core.py`) passes them to this module. Only the leader can carry them out. Every other node
forwards them to the leader, and passes the outcome back to the caller.
"""

from __future__ import annotations

import msgspec

from cluster.consensus import NodeInfo
from cluster.raft.algorithm.state import RaftState
from cluster.raft.membership.changes import MembershipChanges
from cluster.raft.membership.leadership_transfer import LeadershipTransfer, OnOutcome
from cluster.raft.messages import ControlAnswer, ControlRequest


class OperatorRequests:
    def __init__(
        self, state: RaftState, changes: MembershipChanges, transfer: LeadershipTransfer, origin: int
    ) -> None:
        self._state = state
        self._changes = changes
        self._transfer = transfer
        self._forwarded: dict[int, tuple[float, OnOutcome]] = {}  # by request number: (due, callback)
        self._last_number = origin

    def submit(self, verb: str, argument: bytes, due: float, on_outcome: OnOutcome) -> None:
        """Carry out a request, on this node or on the leader.

        `verb` is `add` (with an encoded `NodeInfo`), `remove` (with a node's id) or `transfer` (with a node's id, or
        empty).
        """
        state = self._state
        if state.stopped:
            on_outcome("refused", "The node is stopping. Nothing happened.")
        elif state.is_leader:
            self._carry_out(verb, argument, due, on_outcome)
        elif state.leader_id is None:
            on_outcome("refused", "There is no leader at the moment. Nothing happened; try again.")
        else:
            self._last_number += 1
            seconds = max(0.0, due - state.runtime.now())
            if state.host.send(state.leader_id, ControlRequest(self._last_number, verb, argument, seconds)):
                self._forwarded[self._last_number] = (due, on_outcome)
            else:
                on_outcome("refused", "The leader cannot be reached. Nothing happened; try again.")

    def _carry_out(self, verb: str, argument: bytes, due: float, on_outcome: OnOutcome) -> None:
        if verb == "add":
            self._changes.add(msgspec.msgpack.decode(argument, type=NodeInfo), due, on_outcome)
        elif verb == "remove":
            self._changes.remove(argument.decode(), due, on_outcome)
        elif verb == "transfer":
            self._transfer.start(argument.decode() or None, due, on_outcome)
        else:
            on_outcome("refused", f"Unknown request {verb!r}: the nodes run different versions.")

    def on_request(self, node_id: str, m: ControlRequest) -> None:
        """Carry out a request that another node has forwarded."""
        state = self._state

        def answer(outcome: str, message: str) -> None:
            state.host.send(node_id, ControlAnswer(m.request, outcome, message))

        if not state.is_leader:
            answer("refused", "This node is not the leader any more. Nothing happened; try again.")
            return
        try:
            self._carry_out(m.verb, m.argument, state.runtime.now() + m.deadline_seconds, answer)
        except (msgspec.DecodeError, UnicodeDecodeError):
            answer("refused", "The request could not be read. Nothing happened.")

    def on_answer(self, _node_id: str, m: ControlAnswer) -> None:
        """Pass on the leader's answer to a forwarded request."""
        self._end(m.request, m.outcome, m.message)

    def tick(self, now: float) -> None:
        for number in [number for number, (due, _) in self._forwarded.items() if due <= now]:
            self._end(number, "unknown", "The leader did not answer in time. Look at the status.")

    def abandon(self) -> None:
        """Answer all callers, because the node stops."""
        for number in list(self._forwarded):
            self._end(number, "unknown", "The node stopped before the outcome was known. Look at the status.")

    def _end(self, number: int, outcome: str, message: str) -> None:
        _, on_outcome = self._forwarded.pop(number, (0.0, None))
        if on_outcome is not None:
            on_outcome(outcome, message)
