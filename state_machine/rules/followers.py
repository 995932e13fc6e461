"""The rule for what a follower says of itself. `state_machine/rollout.py` reads the rows.

No event tells of a follower, because no other peer needs to know.
"""

from __future__ import annotations

from state_machine import limits
from state_machine.commands import PutFollower
from state_machine.draft import Draft
from state_machine.follower_reports import notes_bytes
from state_machine.names import message_fault, name_fault, quoted
from state_machine.outcomes import Code
from state_machine.state.rows import FollowerRow
from state_machine.state.state import State

from .keepers import require_own_peer
from .permissions import require_member
from .swarms import drop_follower


def put_follower(state: State, command: PutFollower, draft: Draft) -> bool:
    """Return False if the row has changed since `after_revision`. So a report that was delayed never undoes a later one."""
    group, peer_id, report = command.group, command.peer_id, command.report
    require_member(state, draft, group, command.actor)
    require_own_peer(state, draft, peer_id, command.actor)
    before = state.followers.get(group, peer_id)
    if before is not None and before.revision > command.after_revision:
        return False
    if report is None:
        drop_follower(state, draft, group, peer_id)
        return True
    if report.seen_revision > state.revision:
        raise draft.refusal(Code.INVALID, "the state has not reached that revision", "seen_revision")
    if len(report.notes) > limits.FOLLOWER_NOTES_MAX or any(
        map(message_fault, (report.why, *(note.why for note in report.notes)))
    ):
        raise draft.refusal(Code.INVALID, "too many notes, or one that is no short line of text", "notes")
    if len(report.spans) > limits.FOLLOWER_SPANS_MAX:
        raise draft.refusal(Code.INVALID, "too many spans", "spans")
    if notes_bytes((note.name, note.why) for note in report.notes) > limits.FOLLOWER_NOTES_BYTES_MAX:
        message = f"the notes have more than {limits.FOLLOWER_NOTES_BYTES_MAX} bytes together"
        raise draft.refusal(Code.INVALID, message, "notes")
    for note in report.notes:
        if fault := name_fault(note.name, "file name"):
            raise draft.refusal(Code.INVALID, fault, "notes")
    if before is None:
        _check_limits(state, command, draft)
    state.followers.put(group, peer_id, FollowerRow(report, draft.revision))
    draft.touch()
    return True


def _check_limits(state: State, command: PutFollower, draft: Draft) -> None:
    if len(state.followers.rows(command.group)) >= limits.FOLLOWERS_PER_GROUP_MAX:
        message = f"{quoted(command.group)} lists {limits.FOLLOWERS_PER_GROUP_MAX} followers already"
        raise draft.refusal(Code.OVER_LIMIT, message)
    groups = state.groups_by_user.get(command.actor, ())
    followed = sum(state.followers.get(group, command.peer_id) is not None for group in groups)
    if followed >= limits.FOLLOWED_PER_PEER_MAX:
        message = f"this computer is listed as a follower of {limits.FOLLOWED_PER_PEER_MAX} groups already"
        raise draft.refusal(Code.OVER_LIMIT, message)
