"""Single-server membership changes: the leader adds or removes one node at a time (Raft thesis, chapter 4).

A new node joins as a learner, which does not count towards majorities. The leader promotes a learner to voter
once it has caught up, even if an earlier leader added it. `OperatorRequests` starts a change, and
`MembershipChanges` reports the outcome when the new configuration is committed.

A configuration is active as soon as it is appended, so `membership.current` may be uncommitted. Safety
depends on `_reason_to_reject`: a change may be appended only after the previous one, and an entry of the
leader's own term, have been committed.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from cluster.consensus import NodeInfo
from cluster.raft.algorithm.raft import Raft
from cluster.raft.disk import DiskFullError
from cluster.raft.entries import Configuration, encode_configuration
from cluster.raft.membership.leadership_transfer import LeadershipTransfer, OnOutcome
from cluster.raft.membership.membership import Membership

_LEADER_CHANGED = "The leader changed, so the change may or may not have taken effect. Check the status."
_DEADLINE_PASSED = "The request timed out, and the change may still take effect. Check the status."


class _Change(NamedTuple):
    """A change whose caller is waiting for the outcome."""

    action: Literal["add", "remove"]
    node_id: str
    deadline: float
    on_outcome: OnOutcome


class MembershipChanges:
    def __init__(self, raft: Raft, membership: Membership, transfer: LeadershipTransfer) -> None:
        self._raft = raft
        self._state = raft.state
        self._membership = membership
        self._transfer = transfer
        self._waiting: list[_Change] = []

    def add(self, node: NodeInfo, deadline: float, on_outcome: OnOutcome) -> None:
        """Add a node as a learner, or update a member's addresses. The outcome is `done` once it is a voter."""
        current = self._membership.current
        found = current.find(node.node_id)
        was_removed = any(
            removed.node_id == node.node_id and removed.key_fingerprint == node.key_fingerprint
            for removed in current.removed
        )
        # The first two reasons take precedence over `_reason_to_reject`, because a retry cannot help.
        rejection = self._reason_to_reject()
        if found is not None and found.key_fingerprint != node.key_fingerprint:
            rejection = f"Node {node.node_id} is already a member with a different key. Remove it first."
        elif was_removed:
            rejection = f"Node {node.node_id} was removed. Empty its data folder to add it as a new node."
        elif rejection is None and current.learners and found is None:
            rejection = "Another node is being added. Try again when it has become a voter."
        if rejection is not None:
            on_outcome("refused", rejection)
            return
        if found == node:
            # A repeated request. The log already has the change, so only wait for its outcome.
            is_appended = True
        elif found is not None:
            is_appended = self._append(current.with_address(node))
        else:
            is_appended = self._append(current.with_learner(node))
        if not is_appended:
            on_outcome("refused", "The leader's disk is full. Nothing was changed.")
            return
        self._waiting.append(_Change("add", node.node_id, deadline, on_outcome))
        self.advance()

    def remove(self, node_id: str, deadline: float, on_outcome: OnOutcome) -> None:
        """Remove a voter or learner. Rejected if no majority of the remaining voters is reachable.

        Removing a node that was recently removed succeeds without a new entry. Unlike `add`, this method
        reports transient obstacles as "busy", because it may directly follow a leadership transfer.
        """
        if (reason := self._reason_to_wait()) is not None:
            on_outcome("busy", reason)
            return
        current = self._membership.current
        rejection = self._reason_to_reject()
        found = current.find(node_id)
        if rejection is None and node_id == self._state.node_id:
            rejection = "The leader cannot remove itself. Transfer leadership first."
        elif rejection is None and found is not None and found in current.voters:
            remaining = [voter.node_id for voter in current.voters if voter.node_id != node_id]
            reachable = sum(
                not self._state.is_restored if voter == self._state.node_id else self._state.keeps_up(voter)
                for voter in remaining
            )
            if reachable <= len(remaining) / 2:
                rejection = f"Removing {node_id} would leave no majority of reachable nodes."
        if rejection is None and found is None and not current.is_removed(node_id):
            rejection = f"There is no node {node_id}."
        if rejection is not None:
            on_outcome("refused", rejection)
            return
        if found is not None and not self._append(current.without(found)):
            on_outcome("refused", "The leader's disk is full. Nothing was changed.")
            return
        self._waiting.append(_Change("remove", node_id, deadline, on_outcome))
        self.advance()

    def _reason_to_reject(self) -> str | None:
        """Return the reason why no change can start now, or None. Check this before every `_append`.

        Includes the reasons of `_reason_to_wait`.
        """
        state = self._state
        if not state.is_leader:
            return "This node is not the leader."
        if state.disk_full:
            return "The leader's disk is full."
        if self._membership.current_index > state.commit_index:
            return "Another membership change is in progress. Try again when it has finished."
        return self._reason_to_wait()

    def _reason_to_wait(self) -> str | None:
        """Return a transient reason why no change can start now, or None. A retry should soon succeed."""
        if self._state.is_leader and not self._state.has_committed_in_term:
            return "The leader was just elected. Try again in a moment."
        if self._transfer.is_running:
            return "A leadership transfer is in progress. Try again in a moment."
        return None

    def try_to_append(self, configuration: Configuration) -> None:
        """Append a configuration with the same members, unless no change can start now."""
        if self._reason_to_reject() is None:
            self._append(configuration)

    def _append(self, configuration: Configuration) -> bool:
        """Append a configuration entry to the log. Return False if the disk is full."""
        try:
            self._raft.replication.append(encode_configuration(configuration))
        except DiskFullError:
            self._state.set_disk_full(True)
            return False
        return True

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
        """Promote learners and report finished changes. Called when the commit index or a match index advances."""
        state, membership = self._state, self._membership
        if state.is_leader and membership.current.learners and self._reason_to_reject() is None:
            self._promote_learner()
        if membership.current_index <= state.commit_index:
            self._report_committed()
            if state.is_leader:
                membership.notify_removed_nodes()

    def _promote_learner(self) -> None:
        """Promote the first learner that is reachable and has caught up."""
        state, current = self._state, self._membership.current
        for node in current.learners:
            match_index = state.match_index(node.node_id)
            # A match index of 0 means that the learner has acknowledged nothing, even if the log is short.
            has_caught_up = (
                match_index > 0 and match_index + state.settings.learner_lag_entries > state.last_index
            )
            if has_caught_up and state.keeps_up(node.node_id):
                self._append(current.with_voter(node))
                return

    def _report_committed(self) -> None:
        """Report the changes that the active configuration contains. That configuration must be committed."""
        current = self._membership.current
        waiting, self._waiting = self._waiting, []
        for change in waiting:
            found = current.find(change.node_id)
            is_committed = found in current.voters if change.action == "add" else found is None
            if is_committed:
                change.on_outcome("done", "")
            else:
                self._waiting.append(change)

    def on_state_changed(self) -> None:
        """Report pending changes as `unknown` if this node is no longer the leader."""
        if not self._state.is_leader:
            self._end_all(_LEADER_CHANGED)

    def tick(self, now: float) -> None:
        for change in [change for change in self._waiting if change.deadline <= now]:
            self._waiting.remove(change)
            change.on_outcome("unknown", _DEADLINE_PASSED)
        if self._state.is_leader:
            self.advance()

    def abandon(self) -> None:
        """Report pending changes as `unknown`, because the node is stopping."""
        self._end_all(f"The node stopped. {_DEADLINE_PASSED}")

    def _end_all(self, message: str) -> None:
        waiting, self._waiting = self._waiting, []
        for change in waiting:
            change.on_outcome("unknown", message)
