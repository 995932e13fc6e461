"""Commands that create, revoke and redeem invites, and that bind the peers of access keys."""

from __future__ import annotations

from typing import Annotated

from state_machine.fields import InRequest, InviteGroup
from state_machine.invites import AnyGrant, InvitedNode, InviteType, Issuer, UserInviteType
from state_machine.operations import Operation, Route
from state_machine.timestamps import Milliseconds
from state_machine.views import InvitesRevokedAnswer

from .base import Command


class CreateInvite(Command, tag="invite.create"):
    """Create an invite of any type. An operator or a node has no `actor`, and is named by `issuer`."""

    grant: AnyGrant
    secret_hash: str  # hex SHA-256
    expires_ms: Milliseconds
    actor: str
    at_ms: Milliseconds
    issuer: Issuer | None = None
    keeps_account_password: bool = (
        False  # The inviting device has proved that it stores the account's password.
    )


@Route("DELETE", "/v1/invites/{invite_type}/{invite_id}")
class RevokeInvite(Command, Operation[InvitesRevokedAnswer], tag="invite.revoke"):
    """Revoke an invite or an access key of `group`, or a device invite of the caller.

    The id `all` revokes every invite of the type, except for access keys, whose ids are their names. The join requests
    that came by an invite are dropped. So are the sessions and tokens of an access key.
    """

    invite_type: Annotated[InviteType, InRequest(UserInviteType)]
    invite_id: str
    group: InviteGroup = ""
    actor: str = ""  # "" for an operator or a node
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


class RevokeAllInvites(Command, tag="invite.revoke_all"):
    """Revoke every invite, because the CA is replaced. A thief of its key could have posed as a tracker to collect secrets."""

    token_expiry_ms: Milliseconds = 0


class EnterGroup(Command, tag="group.enter"):
    """Redeem a group invite: become a member of its group, or ask to join it."""

    group: str
    secret_hash: str
    actor: str
    at_ms: Milliseconds


class RegisterWithInvite(Command, tag="user.register_with_invite"):
    """Register, and redeem a group invite, in one step. If the name is taken, the invite can still be used."""

    user: str
    password_hash: str
    group: str
    secret_hash: str
    at_ms: Milliseconds


class RecoverUser(Command, tag="user.recover"):
    """Revoke all passwords, sessions and tokens of a user, and create a device invite in their place. By an operator."""

    user: str
    secret_hash: str
    expires_ms: Milliseconds
    at_ms: Milliseconds
    token_expiry_ms: Milliseconds


class RedeemDeviceInvite(Command, tag="device.add"):
    """Bind a peer to the invite's user, with a password that only this device has."""

    user: str
    secret_hash: str
    peer_id: str
    name: str
    password_hash: str  # hex SHA-256, because the password is random
    at_ms: Milliseconds
    session_expiry_ms: Milliseconds  # both as in `RemovePeer`
    token_expiry_ms: Milliseconds = 0


class RedeemTrackerInvite(Command, tag="node.join"):
    """Bind an invite to a node, and register its user, in one step. If the name is taken, the invite can still be used."""

    secret_hash: str
    ca_pin: str  # of the CA whose key the node is about to get
    node: InvitedNode
    account: tuple[str, str] | None  # name and password hash of a new user
    address: str  # of the caller, for the log of acts
    at_ms: Milliseconds


class PutKeyPeer(Command, tag="access.peer"):
    """Bind a peer to the access key that acts as `user`. At the limit, those that are off for longest make room."""

    peer_id: str
    user: str
    name: str  # of its computer; several may have the same
    at_ms: Milliseconds


class ForgetKeyPeers(Command, tag="access.forget"):
    """Forget those of these peers of access keys that are due at `at_ms`. The leader proposes it."""

    peer_ids: tuple[str, ...]
    at_ms: Milliseconds
