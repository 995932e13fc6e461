"""Rules that redeem account, group, device and tracker invites.

A failed redemption neither uses up the invite nor creates an account.

A group or device invite that is used up, expired or revoked gets the same error as one that never existed, so
the error reveals nothing about a group or user.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from state_machine.commands import (
    EnterGroup,
    NewDevice,
    PutPeer,
    RedeemDeviceInvite,
    RedeemTrackerInvite,
    RegisterUser,
    RegisterWithInvite,
)
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.schema.invites import (
    AccountGrant,
    AnyGrant,
    DeviceGrant,
    GroupGrant,
    Invite,
    TrackerGrant,
)
from state_machine.state.rows import NO_PASSWORD, JoinRequest, OperatorAction
from state_machine.state.state import State

from .audit_log import log_action
from .devices.peers import put_peer
from .groups.join_requests import add_join_request
from .groups.members import add_member
from .permissions import remove_invites, require_user
from .registry import rule
from .tracker_owners import may_invite_new_users, record_tracker_device
from .users import add_user


def _require_invite[G: AnyGrant](
    state: State, grant_type: type[G], subject: str, secret_hash: str, at_ms: int
) -> Invite[G]:
    """Return the valid invite with this secret. `subject` is its group or user, or "" for a tracker invite."""
    invite = state.valid_invite(grant_type, subject, secret_hash, at_ms)
    if invite is None:
        raise RuleError(Error.INVITE_INVALID)
    return invite


def _enroll(
    state: State, draft: Draft, user: str, device: NewDevice, at_ms: int, token_expiry_ms: int = 0
) -> None:
    """Log a device in without a password. Raises `RuleError` for a disabled user, or a peer of another user."""
    login = PutPeer(device.peer_id, user, at_ms, device.login_key, device.name, "", token_expiry_ms)
    put_peer(state, login, draft)


@rule
def register_user(state: State, command: RegisterUser, draft: Draft) -> Any:
    """Create an account. While registration is open, an invite is neither checked nor used up."""
    if state.registration == "invitation":
        invite = state.valid_invite(AccountGrant, "", command.invite_hash, command.at_ms)
        if invite is None:
            raise RuleError(Error.INVITE_REQUIRED)
        remove_invites(state, draft, [invite])
    add_user(state, draft, command.user, command.password_hash, command.at_ms, command.skeletons)
    if command.device is not None:
        _enroll(state, draft, command.user, command.device, command.at_ms)
    return {"user": command.user}


@rule
def enter_group(state: State, command: EnterGroup, draft: Draft) -> Any:
    """Redeem a group invite for an existing user, and return the fields of `GroupEntryResponse`.

    `asked` means that the user is not a member yet, because the invite requires an admin's approval
    (`grant.ask`). `is_invite_void` tells an existing member that the invite was not valid.
    """
    group, user = command.group, command.actor
    require_user(state, user)
    if state.members.get(group, user) is not None:
        # This is not an error, so that `join` can be repeated after it has used up the invite.
        is_void = state.valid_invite(GroupGrant, group, command.secret_hash, command.at_ms) is None
        return {"asked": False, "is_invite_void": is_void}
    invite = _require_invite(state, GroupGrant, group, command.secret_hash, command.at_ms)
    if invite.grant.ask and state.join_requests.get(group, user) is not None:
        return {"asked": True}  # The user has asked already, so no use of the invite is counted.
    return _admit(state, draft, invite, user, command.at_ms)


@rule
def register_with_invite(state: State, command: RegisterWithInvite, draft: Draft) -> Any:
    """Create an account and redeem a group invite, if the invite's creator may bring in new users."""
    invite = _require_invite(state, GroupGrant, command.group, command.secret_hash, command.at_ms)
    if not may_invite_new_users(state, invite.made_by):
        raise RuleError(Error.INVITE_NEEDS_ACCOUNT)
    add_user(state, draft, command.user, NO_PASSWORD, command.at_ms, command.skeletons)
    _enroll(state, draft, command.user, command.device, command.at_ms)
    return _admit(state, draft, invite, command.user, command.at_ms)


def _admit(state: State, draft: Draft, invite: Invite[GroupGrant], user: str, at_ms: int) -> Any:
    """Count one use of a group invite, and add the user as a member or add a join request."""
    grant, group = invite.grant, invite.grant.group
    uses_left = grant.uses - invite.used - 1  # Never negative, because the last use removes the invite.
    if uses_left:
        state.put_invite(replace(invite, used=invite.used + 1))
        value = {"id": invite.id, "uses_left": uses_left}
        draft.emit("invite.used", f"/groups/{group}/invites/{invite.id}", value)
    else:
        remove_invites(state, draft, [invite])
    if grant.ask:
        request = JoinRequest(
            at_ms,
            draft.revision,
            is_read_only=grant.read_only,
            invite_id=invite.id,
            invited_by=invite.made_by,
        )
        add_join_request(state, draft, group, user, request)
    else:
        add_member(state, draft, group, user, at_ms, is_read_only=grant.read_only)
    action = "ask" if grant.ask else "enter"
    log_action(state, draft, group, at_ms, user, action, invite=invite.id, invited_by=invite.made_by)
    return {"asked": grant.ask}


@rule
def redeem_device_invite(state: State, command: RedeemDeviceInvite, draft: Draft) -> None:
    user, peer_id = command.user, command.device.peer_id
    _require_invite(state, DeviceGrant, user, command.secret_hash, command.at_ms)
    is_new = peer_id not in state.peers  # The device is known if it logs in again, as after a recovery.
    _enroll(state, draft, user, command.device, command.at_ms, command.token_expiry_ms)
    # Read the invite again, because `put_peer` may have evicted the inviting device, which rewrites its invites.
    invite = state.invites_in_scope(DeviceGrant, user)[command.secret_hash]
    if is_new:  # The origin of a known device never changes, so that an attacker cannot hide it.
        peer, grant = state.peers[peer_id], invite.grant
        state.peers.put(
            peer_id,
            replace(peer, copy_of=grant.copy_of, added_by=grant.added_by, added_through=grant.added_through),
        )
    remove_invites(state, draft, [invite])


@rule
def redeem_tracker_invite(state: State, command: RedeemTrackerInvite, draft: Draft) -> None:
    """Bind a tracker invite to the key of the node that redeems it.

    This does not add the node to the Raft cluster. The invite stays in the state with `used_by` set, and the
    leader admits the node once it responds, and then revokes the invite. Until then the same key may redeem
    the invite again, because the first response may have been lost.
    """
    invite = _require_invite(state, TrackerGrant, "", command.secret_hash, command.at_ms)
    grant, node = invite.grant, command.node
    is_taken = grant.used_by is not None and grant.used_by.key_fingerprint != node.key_fingerprint
    # `ca_pin` identifies a CA: in the grant the one at the invite's creation, in the command the current one.
    # The node receives the CA's private key, and an invite must not release the key of a later CA.
    if is_taken or grant.ca_pin != command.ca_pin:
        raise RuleError(Error.INVITE_INVALID)
    if grant.only_for is not None and grant.only_for != (node.node_id, node.raft):
        raise RuleError(Error.INVITE_FOR_OTHER_NODE, node=grant.only_for[0], address=grant.only_for[1])
    if grant.peer_id:
        # The device has the CA's key from now on, even if its node never starts. It must not escape that record by
        # using the node id of another device.
        record_tracker_device(state, node.node_id, grant.peer_id)
        device = state.tracker_devices.get(node.node_id)
        if device is None or device.peer_id != grant.peer_id or command.account is not None:
            raise RuleError(Error.INVITE_INVALID)
        # An offer is used once, so that it does not reappear when an operator removes the node.
        for group in sorted(state.role_groups_by_peer.get(grant.peer_id, ())):
            if state.tracker_offers.get(group, grant.peer_id):
                state.tracker_offers.put(group, grant.peer_id, "")
    # A repeated redemption does not create the account again.
    if grant.used_by is None and command.account is not None:
        user, first_device = command.account
        add_user(state, draft, user, NO_PASSWORD, command.at_ms, command.skeletons)
        _enroll(state, draft, user, first_device, command.at_ms)
    state.put_invite(replace(invite, grant=replace(grant, used_by=node), used=1))
    # Record the join in the operator audit log. `key` is empty because no operator certificate was involved.
    parameters = {"invite": invite.id, "invited_by": invite.made_by}
    who = f"node {node.node_id}"
    action = OperatorAction(
        state.next_action_number,
        command.at_ms,
        who,
        key="",
        address=command.address,
        action="join_node",
        parameters=parameters,
        outcome="done",
    )
    state.put_operator_action(action)
