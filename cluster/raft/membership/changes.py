"""Changes of the membership: the leader adds and removes nodes, one at a time (Raft thesis, chapter 4).

`operator_requests.py` starts a change. A new node starts as a learner, which counts in no majority. The leader makes it
a voter once it has caught up, also if an earlier leader added it. `MembershipChanges` reports the outcome to the caller
when the new configuration is committed.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from cluster.consensus import NodeInfo
from cluster.raft.algorithm.raft import Raft
from cluster.raft.disk import DiskFullError
from cluster.raft.entries import Configuration, encode_configuration
from cluster.raft.membership.leadership_transfer import LeadershipTransfer, OnOutcome
from cluster.raft.membership.membership import Membership

_LEADER_CHANGED = "Leadership changed meanwhile: the change may or may not have happened. Look at the status."
_DEADLINE_PASSED = "The deadline passed: the change may or may not happen yet. Look at the status."


class _Change(NamedTuple):
    """A change whose caller waits for the outcome."""

    verb: Literal["add", "remove"]
    node_id: str
    due: float
    on_outcome: OnOutcome


class MembershipChanges:
    def __init__(self, raft: Raft, membership: Membership, transfer: LeadershipTransfer) -> None:
        self._raft = raft
        self._state = raft.state
        self._membership = membership
        self._transfer = transfer
        self._waiting: list[_Change] = []

    # -- requests

    def add(self, node: NodeInfo, due: float, on_outcome: OnOutcome) -> None:
        """Add a node as a learner, or change the addresses of a member. The outcome is `done` when it is a voter."""
        current = self._membership.current
        refusal = self._reason_to_refuse()
        found = current.find(node.node_id)
        if found is not None and found.key_fingerprint != node.key_fingerprint:
            refusal = f"A node {node.node_id} with another key is a member already; remove it first."
        elif any(
            removed.node_id == node.node_id
            and removed.key_fingerprint == node.key_fingerprint
            and removed.key_fingerprint
            for removed in current.removed
        ):
            refusal = f"Node {node.node_id} was removed. It can come back as a new node: empty its data folder first."
        elif refusal is None and current.learners and found is None:
            refusal = "Another node is being added; try again when it is a voter."
        if refusal is not None:
            on_outcome("refused", refusal)
            return
        if found == node:
            has_room = True
        elif found is not None:
            has_room = self._append(current.with_address(node))
        else:
            has_room = self._append(current.with_learner(node))
        if not has_room:
            on_outcome("refused", "No room left on the leader's disk. Nothing happened.")
            return
        self._waiting.append(_Change("add", node.node_id, due, on_outcome))
        self.advance()

    def remove(self, node_id: str, due: float, on_outcome: OnOutcome) -> None:
        """Remove a voter or learner. Refused if the remaining voters could not form a majority."""
        if (reason := self._reason_to_wait()) is not None:
            on_outcome("busy", reason)
            return
        current = self._membership.current
        refusal = self._reason_to_refuse()
        found = current.find(node_id)
        if refusal is None and node_id == self._state.node_id:
            refusal = "The leader cannot remove itself; hand leadership over first."
        elif refusal is None and found is not None and found in current.voters:
            remaining = [voter.node_id for voter in current.voters if voter.node_id != node_id]
            reachable = sum(
                voter == self._state.node_id or self._state.is_reachable(voter) for voter in remaining
            )
            if reachable <= len(remaining) / 2:
                refusal = f"Without {node_id} no majority of the remaining nodes could be reached."
        if refusal is None and found is None and not current.is_removed(node_id):
            refusal = f"There is no node {node_id}."
        if refusal is not None:
            on_outcome("refused", refusal)
            return
        if found is not None and not self._append(current.without(found)):
            on_outcome("refused", "No room left on the leader's disk. Nothing happened.")
            return
        self._waiting.append(_Change("remove", node_id, due, on_outcome))
        self.advance()

    def _reason_to_refuse(self) -> str | None:
        """Return why no change may begin now, or None."""
        state = self._state
        if not state.is_leader:
            return "This node is not the leader."
        if state.disk_full:
            return "No room left on the leader's disk."
        if self._membership.current_index > state.commit_index:
            return "Another change of the membership is not finished; try again when it is done."
        return self._reason_to_wait()

    def _reason_to_wait(self) -> str | None:
        """Return a refusal that ends by itself within a second, or None."""
        if self._state.is_leader and not self._state.has_committed_in_term:
            return "The leader was only just elected; try again in a moment."
        if self._transfer.is_running:
            return "Leadership is being handed over; try again in a moment."
        return None

    def _append(self, configuration: Configuration) -> bool:
        """Append the configuration to the log. Returns False if the disk is full."""
        try:
            self._raft.replication.append(encode_configuration(configuration))
        except DiskFullError:
            self._state.set_disk_full(True)
            return False
        return True

    # -- progress

    @property
    def is_pending(self) -> bool:
        """Whether `advance` may have something to do."""
        membership = self._membership
        return bool(
            self._waiting
            or membership.current.learners
            or membership.current_index > self._state.applied_index
        )

    def advance(self) -> None:
        """Continue the changes after entries were committed, or acknowledged by a follower."""
        state, membership = self._state, self._membership
        if state.is_leader and membership.current.learners and self._reason_to_refuse() is None:
            self._promote_learner()
        if membership.current_index <= state.commit_index:
            self._report_committed()
            if state.is_leader:
                membership.notify_removed_nodes()

    def _promote_learner(self) -> None:
        """Make a learner a voter if it has caught up."""
        state, current = self._state, self._membership.current
        for node in current.learners:
            match_index = state.match_index(node.node_id)
            has_caught_up = (
                match_index > 0 and match_index + state.settings.learner_lag_entries > state.last_index
            )
            if has_caught_up and state.is_reachable(node.node_id):
                self._append(current.with_voter(node))
                return

    def _report_committed(self) -> None:
        current = self._membership.current
        waiting, self._waiting = self._waiting, []
        for change in waiting:
            found = current.find(change.node_id)
            is_committed = found in current.voters if change.verb == "add" else found is None
            if is_committed:
                change.on_outcome("done", "")
            else:
                self._waiting.append(change)

    # -- other outcomes

    def on_state_changed(self) -> None:
        """Role, term or leader changed."""
        if not self._state.is_leader:
            self._end_all(_LEADER_CHANGED)

    def tick(self, now: float) -> None:
        for change in [change for change in self._waiting if change.due <= now]:
            self._waiting.remove(change)
            change.on_outcome("unknown", _DEADLINE_PASSED)
        if self._state.is_leader:
            self.advance()

    def abandon(self) -> None:
        """Answer all callers, because the node stops."""
        self._end_all(f"The node stopped. {_DEADLINE_PASSED}")

    def _end_all(self, message: str) -> None:
        waiting, self._waiting = self._waiting, []
        for change in waiting:
            change.on_outcome("unknown", message)
