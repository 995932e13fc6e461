"""Commands that create, revoke and redeem invites, and that bind the peers of access keys.

Only hashes of secrets and passwords may enter the Raft log.
"""

from __future__ import annotations

from typing import Annotated

from state_machine.schema.fields import InRequest, InviteGroup
from state_machine.schema.invites import AnyGrant, InvitedNode, InviteType, Issuer, UserInviteType
from state_machine.schema.operations import Operation, Route
from state_machine.schema.timestamps import Milliseconds
from state_machine.schema.views import InvitesRevokedResponse

from .base import Command, NewDevice


class CreateInvite(Command, tag="invite.create"):
    """Create an invite of any type. An operator or a node has no `actor`, and is named by `issuer`."""

    grant: AnyGrant
    secret_hash: str  # hex SHA-256
    expires_ms: Milliseconds
    actor: str
    at_ms: Milliseconds
    issuer: Issuer | None = None


@Route("DELETE", "/v1/invites/{invite_type}/{invite_id}")
class RevokeInvite(Command, Operation[InvitesRevokedResponse], tag="invite.revoke"):
    """Revoke an invite or an access key of `group`, or a device invite of the caller.

    The id `all` revokes every invite of the type. This does not apply to access keys, whose ids are their
    names. Revoking an invite drops the join requests that were made with it. Revoking an access key also
    revokes its logins and tokens.
    """

    invite_type: Annotated[InviteType, InRequest(UserInviteType)]
    invite_id: str
    group: InviteGroup = ""
    actor: str = ""  # "" for an operator or a node.
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


class RevokeAllInvites(Command, tag="invite.revoke_all"):
    """Revoke every invite when the CA is replaced.

    An attacker with the old CA key could have impersonated a tracker to collect the secrets. The secret of an
    access key is never sent, so keys are revoked only after a theft, when the thief may have created some.
    """

    token_expiry_ms: Milliseconds = 0
    # The nodes that have the new key. The devices of all others are forgotten.
    node_ids: tuple[str, ...] = ()
    is_planned: bool = False  # No theft was reported.


class EnterGroup(Command, tag="group.enter"):
    """Redeem a group invite: become a member of its group, or ask to join it."""

    group: str
    secret_hash: str
    actor: str
    at_ms: Milliseconds


class RegisterWithInvite(Command, tag="user.register_with_invite"):
    """Register a user and redeem a group invite atomically. If the name is taken, the invite stays valid."""

    user: str
    device: NewDevice
    group: str
    secret_hash: str
    at_ms: Milliseconds
    skeletons: tuple[str, ...] = ()  # As in `RegisterUser`.


class RecoverUser(Command, tag="user.recover"):
    """Recover an account as an operator: revoke its password, logins and tokens, and create a device invite.

    With `peer_id`, that device is removed instead, and the devices that joined with an invite stay logged in.
    """

    user: str
    secret_hash: str
    expires_ms: Milliseconds
    at_ms: Milliseconds
    token_expiry_ms: Milliseconds
    peer_id: str = ""


class RedeemDeviceInvite(Command, tag="device.add"):
    """Log a device in as the invite's user."""

    user: str
    secret_hash: str
    device: NewDevice
    at_ms: Milliseconds
    token_expiry_ms: Milliseconds = 0


class RedeemTrackerInvite(Command, tag="node.join"):
    """Bind an invite to a node and register its user atomically. If the name is taken, the invite stays valid."""

    secret_hash: str
    ca_pin: str  # The pin of the CA whose key the node is about to receive.
    node: InvitedNode
    account: tuple[str, NewDevice] | None  # The name and first device of a new user.
    address: str  # The caller's address, for the operator audit log.
    at_ms: Milliseconds
    skeletons: tuple[str, ...] = ()  # Of the new user's name, as in `RegisterUser`.


class PutKeyPeer(Command, tag="access.peer"):
    """Bind a peer to the access key that acts as `user`. At the limit, evict the peers that are offline longest."""

    peer_id: str
    user: str
    name: str  # The device name, which need not be unique.
    at_ms: Milliseconds


class RemoveKeyPeers(Command, tag="access.forget"):
    """Remove the given peers of access keys, if they have expired at `at_ms`. The leader proposes this command."""

    peer_ids: tuple[str, ...]
    at_ms: Milliseconds
