"""Rules for self-hosted clusters: which users own the trackers, and who may invite new users.

A tracker that `trimaran start` or `trimaran join` created belongs to the user of that device. The *founder*
is the owner of the tracker that created the cluster. In a cluster that `trimaran tracker init` created, the
first user counts as the founder.

A cluster with tracker owners is *closed*, unless an operator has opened registration. A group invite then
creates accounts only if it comes from a tracker owner, or from an admin whom such an owner has appointed. In
a cluster without owners, every group invite can create accounts.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from state_machine.commands import ClaimTracker, ForgetNode, PutDiscoverySecret
from state_machine.draft import Draft
from state_machine.rules.registry import rule
from state_machine.schema.invites import NEVER_MS, AccountGrant, AnyGrant, Invite, TrackerGrant
from state_machine.schema.names import is_key_user
from state_machine.state.rows import (
    DISCOVERY_SECRET,
    NO_NODE,
    DiscoverySecret,
    Member,
    TrackerDevice,
    TrackerOwner,
)
from state_machine.state.state import State

from .permissions import remove_invites


@rule
def claim_tracker(state: State, command: ClaimTracker, draft: Draft) -> None:
    """Record the owner of a node, once. The first claim closes registration unless an operator set a policy.

    An owner without an account gets an account invite that never expires, in order to register.
    """
    # A founder's device logs in only after the first claim, so the node repeats the claim to record it.
    record_tracker_device(state, command.node_id, command.peer_id)
    if command.node_id in state.tracker_owners:
        return
    # "open" is also the default, so only the operator audit log shows that someone has chosen it. The action
    # has the name of the API operation `SetPolicy`.
    has_explicit_policy = any(act.action == "set_policy" for act in state.operator_actions.values())
    is_first_claim = len(state.tracker_owners) == 0
    if is_first_claim and not has_explicit_policy:
        state.registration = "invitation"
    # A row whose `user` is None has no owner. It is stored anyway, so that the node cannot be claimed again.
    user: str | None = command.user
    if command.user not in state.users:
        if command.invite_hash is None:
            # A founder who has yet to register sends an invite hash. Without one, the account is gone, and a
            # new user with the same name must not become an owner.
            user = None
        else:
            state.put_invite(
                Invite(
                    command.invite_hash,
                    AccountGrant(),
                    made_by=command.user,
                    made_ms=0,
                    expires_ms=NEVER_MS,
                    revision=draft.revision,
                )
            )
    state.tracker_owners.put(command.node_id, TrackerOwner(user, command.is_founder))


def record_tracker_device(state: State, node_id: str, peer_id: str) -> None:
    """Record on which device a node runs. The first record is final, so that a stolen node cannot blame another."""
    if node_id not in state.tracker_devices and (peer := state.peers.get(peer_id)) is not None:
        state.tracker_devices.put(node_id, TrackerDevice(peer_id, peer.user, peer.name, peer.bound_ms))


@rule
def forget_node(state: State, command: ForgetNode, draft: Draft) -> None:
    """Revoke the invites that a removed node issued. Only a founder stays an owner afterwards."""
    issued = [invite for node_id, invite in _invites_of_nodes(state) if node_id == command.node_id]
    remove_invites(state, draft, issued)
    owner = state.tracker_owners.get(command.node_id)
    if owner is not None and owner.user is not None and not owner.is_founder:
        state.tracker_owners.put(command.node_id, replace(owner, user=None))


@rule
def put_discovery_secret(state: State, command: PutDiscoverySecret, draft: Draft) -> None:
    """Replace the secret only if a removed node knows it, because that strands the devices that are offline."""
    current = state.discovery_secrets.get(DISCOVERY_SECRET)
    is_safe = current is not None and set(current.node_ids) <= set(command.node_ids)
    new = DiscoverySecret(
        current.secret if current is not None and is_safe else command.secret, command.node_ids
    )
    if new != current:
        state.discovery_secrets.put(DISCOVERY_SECRET, new)


class Team:
    """The users whose devices may learn where the nodes in homes are, which tells where their owners are.

    They are the members of the groups of those owners, and the users who share a group with such a member. A removed member
    keeps the account and can create groups, but is outside the team.

    An instance remembers the groups that it has examined, so discard it when the state may have changed.
    """

    def __init__(self, state: State, node_ids: Iterable[str]) -> None:
        self._state = state
        self._owners = {device.user for node_id in node_ids if (device := state.tracker_devices.get(node_id))}
        self._owners_groups = {group for owner in self._owners for group in self._groups_of(owner)}
        self._is_team_group = dict.fromkeys(self._owners_groups, True)

    def has_device(self, peer_id: str) -> bool:
        peer = self._state.peers.get(peer_id)
        if peer is None or not (peer.login_revision or self._state.access_key(peer.user)):
            return False
        if not self._owners or peer.user in self._owners:
            return True
        return any(map(self._has_group, self._groups_of(peer.user)))

    def _has_group(self, group: str) -> bool:
        if group not in self._is_team_group:
            self._is_team_group[group] = any(
                self._groups_of(user) & self._owners_groups for user in self._state.human_members(group)
            )
        return self._is_team_group[group]

    def _groups_of(self, user: str) -> set[str]:
        state = self._state
        return {group for group in state.groups_by_user.get(user, ()) if state.members.get(group, user)}


def nodes_with_permissions(state: State) -> set[str]:
    """Return the nodes that still have invites or an owner for `ForgetNode` to revoke."""
    owned = {node for node, owner in state.tracker_owners.items() if owner.user and not owner.is_founder}
    return owned | {node_id for node_id, _ in _invites_of_nodes(state)}


def _invites_of_nodes(state: State) -> list[tuple[str, Invite[AnyGrant]]]:
    """Return the invites that nodes have issued, each with the id of its node."""
    return [
        (invite.issuer.node_id, invite)
        for scope in (TrackerGrant.scope(), AccountGrant.scope())
        for invite in state.invites.rows(scope).values()
        if invite.issuer is not None and invite.issuer.node_id is not None
    ]


def record_invited(state: State, draft: Draft, user: str) -> None:
    """Record that a new user registered with an invite, if the cluster is closed. The first one closes it."""
    if state.registration == "invitation" and len(state.users) == 1 and not state.tracker_owners:
        # If every user could invite new ones, anyone could multiply the quotas of an account.
        state.tracker_owners.put(NO_NODE, TrackerOwner(user, is_founder=True))
    if _is_closed(state):
        state.invited_users.put(user, draft.revision)


def may_invite_new_users(state: State, user: str) -> bool:
    """Return whether this user's group invites can currently create accounts."""
    if not _is_closed(state) or user in _owners(state):
        return True
    return any(_was_appointed(member, owner) for member, owner in _shared_groups(state, user))


def is_uninvited(state: State, user: str) -> bool:
    """Return whether the user registered before the cluster was closed, and shares no group with a tracker owner."""
    user = state.key_creator(user)  # An access key is judged by the user who created it.
    if not _is_closed(state) or user in state.invited_users or user in _owners(state):
        return False
    return not _shared_groups(state, user)


def may_see_group(state: State, user: str, group: str) -> bool:
    """Return whether the user may learn that a group exists.

    Uninvited users and access keys see only the groups that they have joined or asked to join.
    """
    return group in state.groups_by_user.get(user, ()) or sees_all_groups(state, user)


def sees_all_groups(state: State, user: str) -> bool:
    """Return whether the user may list every group of the cluster."""
    is_key = is_key_user(user) and user not in state.users  # This includes revoked keys.
    return not is_key and not is_uninvited(state, user)


def _is_closed(state: State) -> bool:
    return state.registration == "invitation" and len(state.tracker_owners) > 0


def _owners(state: State) -> set[str]:
    """Return the users who own a tracker, except for disabled ones."""
    names = {owner.user for owner in state.tracker_owners.values() if owner.user is not None}
    return {name for name in names if (user := state.users.get(name)) is not None and not user.is_disabled}


def _shared_groups(state: State, user: str) -> list[tuple[Member, Member]]:
    """Return (user's membership, tracker owner's membership) for each group that both are in, in any order."""
    return [
        (of_user, of_owner)
        for owner in _owners(state)
        for group in state.groups_by_user.get(owner, ())
        if (of_user := state.members.get(group, user)) and (of_owner := state.members.get(group, owner))
    ]


def _was_appointed(member: Member, tracker_owner: Member) -> bool:
    """Return whether a tracker owner has promoted the member, or has transferred the group to the member.

    Both rows are of the same group, and the role "owner" means the owner of that group. The roles alone are
    not sufficient: any user can transfer a group to a tracker owner, and so become its admin.
    """
    if member.role == "admin" and tracker_owner.role == "owner":
        # Only the group's owner promotes. Equal epochs would mean that the member gave the group away.
        return member.role_epoch > tracker_owner.role_epoch
    if member.role == "owner" and tracker_owner.role == "admin":
        # A transfer makes the previous owner an admin, and changes both roles at the same revision.
        return member.role_epoch == tracker_owner.role_epoch
    return False
