"""The rule for what a follower says of itself. `state_machine/rollout.py` reads the rows.

No event tells of a follower, because no other peer needs to know.
"""

from __future__ import annotations

from state_machine import limits
from state_machine.commands import PutFollower
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.follower_reports import notes_bytes
from state_machine.names import message_fault, name_fault
from state_machine.rules.registry import rule
from state_machine.state.rows import FollowerRow
from state_machine.state.state import State

from .keepers import require_own_peer
from .permissions import require_member
from .validation import check_range


@rule
def put_follower(state: State, command: PutFollower, draft: Draft) -> bool:
    """Return False if the row has changed since `after_revision`. So a report that was delayed never undoes a later one."""
    group, peer_id, report = command.group, command.peer_id, command.report
    require_member(state, group, command.actor)
    require_own_peer(state, peer_id, command.actor)
    before = state.followers.get(group, peer_id)
    if before is not None and before.revision > command.after_revision:
        return False
    if report is None:
        state.followers.discard(group, peer_id)
        return True
    check_range(report.seen_revision, "seen_revision", 0, state.revision)
    if len(report.notes) > limits.FOLLOWER_NOTES_MAX or any(
        map(message_fault, (report.why, *(note.why for note in report.notes)))
    ):
        raise RuleError(Error.INVALID_SYNC_STATUS, field="notes")
    if len(report.spans) > limits.FOLLOWER_SPANS_MAX:
        raise RuleError(Error.INVALID_SYNC_STATUS, field="spans")
    if notes_bytes((note.name, note.why) for note in report.notes) > limits.FOLLOWER_NOTES_BYTES_MAX:
        raise RuleError(Error.INVALID_SYNC_STATUS, field="notes")
    for note in report.notes:
        if name_fault(note.name, "file name"):
            raise RuleError(Error.INVALID_SYNC_STATUS, field="notes")
    if before is None:
        _check_limits(state, command)
    state.followers.put(group, peer_id, FollowerRow(report, draft.revision))
    return True


def _check_limits(state: State, command: PutFollower) -> None:
    if len(state.followers.rows(command.group)) >= limits.FOLLOWERS_PER_GROUP_MAX:
        raise RuleError(
            Error.TOO_MANY_SYNCING_PEERS, group=command.group, limit=limits.FOLLOWERS_PER_GROUP_MAX
        )
    groups = state.role_groups_by_peer.get(command.peer_id, ())
    followed = sum(state.followers.get(group, command.peer_id) is not None for group in groups)
    if followed >= limits.FOLLOWED_PER_PEER_MAX:
        raise RuleError(Error.TOO_MANY_SYNCED_GROUPS, limit=limits.FOLLOWED_PER_PEER_MAX)
