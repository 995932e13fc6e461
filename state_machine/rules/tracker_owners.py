"""Rules for a cluster that runs in people's homes: who owns its trackers, and whom they have let in.

A tracker that `trimaran start` or `trimaran join` made belongs to the user of that home. Such a cluster is closed unless
an operator opens it: only the trackers' owners and their admins let new people in. A cluster that `trimaran tracker` made
has no owners, and there every group link makes accounts.
"""

from __future__ import annotations

from typing import Final

from state_machine.commands import ClaimTracker
from state_machine.draft import Draft
from state_machine.names import is_key_user
from state_machine.rules.registry import rule
from state_machine.state.rows import Invitation, Member, TrackerOwner
from state_machine.state.state import State

_NEVER_MS: Final = 1 << 62


@rule
def claim_tracker(state: State, command: ClaimTracker, draft: Draft) -> None:
    if command.node_id in state.tracker_owners:
        return
    is_chosen = any(act.action == "set_policy" for _, act in state.operator_acts.items())
    if not len(state.tracker_owners) and not is_chosen:
        state.registration = "invitation"
    user: str | None = command.user
    if command.user not in state.users:
        if command.invitation_hash is None:
            user = None  # The account is gone, and whoever registers its name must not become an owner.
        else:
            state.invitations.put(command.invitation_hash, Invitation(_NEVER_MS))
    state.tracker_owners.put(command.node_id, TrackerOwner(user, command.is_founder))


def note_invited(state: State, draft: Draft, user: str) -> None:
    """Remember that a new user came with an invitation, if the cluster is closed."""
    if _is_closed(state):
        state.invited_users.put(user, draft.revision)


def may_invite_newcomers(state: State, user: str) -> bool:
    """Whether the group links of this user make accounts now."""
    if not _is_closed(state) or user in _owners(state):
        return True
    return any(_was_appointed(member, owner) for member, owner in _shared_groups(state, user))


def is_stranger(state: State, user: str) -> bool:
    """Whether the user registered before the cluster was closed, and is in no group with a tracker's owner."""
    if (found := state.key_of(user)) is not None:
        user = found[1].made_by
    if not _is_closed(state) or user in state.invited_users or user in _owners(state):
        return False
    return not _shared_groups(state, user)


def may_see_group(state: State, user: str, group: str) -> bool:
    """Whether the user may know of the group, if it exists. A stranger must be in it, or have a request to join it."""
    return group in state.groups_by_user.get(user, ()) or sees_all_groups(state, user)


def sees_all_groups(state: State, user: str) -> bool:
    is_key = is_key_user(user) and user not in state.users  # also one that has just ended
    return not is_key and not is_stranger(state, user)


def _is_closed(state: State) -> bool:
    return state.registration == "invitation" and len(state.tracker_owners) > 0


def _owners(state: State) -> set[str]:
    """Return the users who own a tracker, except for disabled ones."""
    names = {owner.user for _, owner in state.tracker_owners.items() if owner.user is not None}
    return {name for name in names if (user := state.users.get(name)) is not None and not user.is_disabled}


def _shared_groups(state: State, user: str) -> list[tuple[Member, Member]]:
    """Return the memberships of the user and of a tracker's owner, for each group that has both. In any order."""
    return [
        (of_user, of_owner)
        for owner in _owners(state)
        for group in state.groups_by_user.get(owner, ())
        if (of_user := state.members.get(group, user)) and (of_owner := state.members.get(group, owner))
    ]


def _was_appointed(member: Member, by: Member) -> bool:
    """Whether `by` has promoted the member, or has handed the group over to the member.

    The roles alone do not tell: anybody can hand a group to a tracker's owner, and is then one of its admins.
    """
    if (member.role, by.role) == ("admin", "owner"):
        return member.role_epoch > by.role_epoch
    return (member.role, by.role) == ("owner", "admin") and member.role_epoch == by.role_epoch
