"""Routes an operator's requests to the leader: add a node, remove a node, or transfer leadership.

Request numbers start at `origin`, which is random for each process, so that a late response to an earlier
process matches no request.
"""

from __future__ import annotations

import msgspec

from cluster.consensus import NodeInfo
from cluster.raft.algorithm.state import RaftState
from cluster.raft.membership.changes import MembershipChanges
from cluster.raft.membership.leadership_transfer import LeadershipTransfer, OnOutcome
from cluster.raft.messages import ControlRequest, ControlResponse


class OperatorRequests:
    def __init__(
        self, state: RaftState, changes: MembershipChanges, transfer: LeadershipTransfer, origin: int
    ) -> None:
        self._state = state
        self._changes = changes
        self._transfer = transfer
        # (deadline, callback) by request number.
        self._forwarded: dict[int, tuple[float, OnOutcome]] = {}
        self._last_number = origin

    def submit(self, action: str, argument: bytes, deadline: float, on_outcome: OnOutcome) -> None:
        """Execute a request, or forward it to the leader.

        `action` is `add` (the argument is a msgpack `NodeInfo`), `remove` (a node id) or `transfer` (a node
        id, or empty to let the leader choose).
        """
        state = self._state
        if state.stopped:
            on_outcome("refused", "The node is stopping. Nothing was changed.")
        elif state.is_leader:
            self._execute(action, argument, deadline, on_outcome)
        elif state.leader_id is None:
            on_outcome("refused", "The cluster has no leader. Nothing was changed; try again.")
        else:
            self._last_number += 1
            seconds = max(0.0, deadline - state.runtime.now())
            if state.host.send(state.leader_id, ControlRequest(self._last_number, action, argument, seconds)):
                self._forwarded[self._last_number] = (deadline, on_outcome)
            else:
                on_outcome("refused", "The leader is unreachable. Nothing was changed; try again.")

    def _execute(self, action: str, argument: bytes, deadline: float, on_outcome: OnOutcome) -> None:
        if action == "add":
            self._changes.add(msgspec.msgpack.decode(argument, type=NodeInfo), deadline, on_outcome)
        elif action == "remove":
            self._changes.remove(argument.decode(), deadline, on_outcome)
        elif action == "transfer":
            self._transfer.start(argument.decode() or None, deadline, on_outcome)
        else:
            on_outcome("refused", f"Unknown request {action!r}: the nodes run different versions.")

    def on_request(self, node_id: str, m: ControlRequest) -> None:
        """Execute a request that another node has forwarded."""
        state = self._state

        def response(outcome: str, message: str) -> None:
            state.host.send(node_id, ControlResponse(m.request, outcome, message))

        if not state.is_leader:
            response("refused", "This node is no longer the leader. Nothing was changed; try again.")
            return
        try:
            self._execute(m.action, m.argument, state.runtime.now() + m.deadline_seconds, response)
        except msgspec.DecodeError, UnicodeDecodeError:
            response("refused", "The request is malformed. Nothing was changed.")

    def on_response(self, _node_id: str, m: ControlResponse) -> None:
        self._end(m.request, m.outcome, m.message)

    def tick(self, now: float) -> None:
        for number in [number for number, (deadline, _) in self._forwarded.items() if deadline <= now]:
            self._end(number, "unknown", "The leader did not respond in time. Check the status.")

    def abandon(self) -> None:
        """Report forwarded requests as `unknown`, because the node is stopping."""
        for number in list(self._forwarded):
            self._end(number, "unknown", "The node stopped before the outcome was known. Check the status.")

    def _end(self, number: int, outcome: str, message: str) -> None:
        _, on_outcome = self._forwarded.pop(number, (0.0, None))
        if on_outcome is not None:
            on_outcome(outcome, message)
