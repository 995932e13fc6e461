"""Commands for invites of all kinds, and for access keys."""

from __future__ import annotations

from state_machine.invites import InvitedNode, NodeInvite
from state_machine.operations import Done, Operation, Route
from state_machine.timestamps import Milliseconds

from .base import Command


class CreateInvitation(Command, tag="invitation.create"):
    invitation_hash: str
    expires_ms: Milliseconds


class CreateGroupLink(Command, tag="group.link"):
    """Create a link with which `uses` people can enter the group until it expires. Only its secret's hash is known.

    With `ask`, its users only ask to join. `is_read_only` makes readers.
    """

    group: str
    secret_hash: str  # hex SHA-256
    uses: int
    expires_ms: Milliseconds
    ask: bool
    actor: str
    at_ms: Milliseconds
    is_read_only: bool = False


class RevokeGroupLinks(Command, tag="group.unlink"):
    """End one link of the group, or with an empty `link_id` all of them."""

    group: str
    link_id: str
    actor: str
    at_ms: Milliseconds


class EndLinksAndInvitations(Command, tag="group.links.end_all"):
    """End the links of all groups, all invitations and access keys, because the cluster's CA is replaced."""

    token_expiry_ms: Milliseconds = 0


class EnterGroup(Command, tag="group.enter"):
    """Use a link: become a member of its group, or ask to join it."""

    group: str
    secret_hash: str
    actor: str
    at_ms: Milliseconds


class RegisterByLink(Command, tag="user.register_by_link"):
    """Register, and use a link, in one step. If the name is taken, the link can still be used."""

    user: str
    password_hash: str
    group: str
    secret_hash: str
    at_ms: Milliseconds


class CreateDeviceLink(Command, tag="device.link"):
    """Create a link with which one more computer can sign in as the actor. At the limit, the one that expires first ends."""

    peer_id: str  # of the home that makes it
    secret_hash: str  # hex SHA-256
    expires_ms: Milliseconds
    is_for_copy: bool  # a copy of that home uses it, to get a key of its own
    keeps_account_password: bool  # that home has shown that it keeps the password of the account
    actor: str
    at_ms: Milliseconds


class EndDeviceLinks(Command, tag="device.unlink"):
    actor: str
    at_ms: Milliseconds


class RecoverUser(Command, tag="user.recover"):
    """End all passwords, sessions and tokens of a user, and create a device link in their place. By an operator."""

    user: str
    secret_hash: str
    expires_ms: Milliseconds
    at_ms: Milliseconds
    token_expiry_ms: Milliseconds


class UseDeviceLink(Command, tag="device.add"):
    """Bind a peer to the link's user, with a password that only this computer has."""

    user: str
    secret_hash: str
    peer_id: str
    name: str
    password_hash: str  # hex SHA-256, because the password is random
    at_ms: Milliseconds
    session_expiry_ms: Milliseconds  # both as in `RemovePeer`
    token_expiry_ms: Milliseconds = 0


class CreateNodeInvite(Command, tag="node.invite"):
    secret_hash: str  # hex SHA-256
    invite: NodeInvite


class UseNodeInvite(Command, tag="node.join"):
    """Bind an invite to a node, and register its user, in one step. If the name is taken, the invite can still be used."""

    secret_hash: str
    ca_pin: str  # of the CA whose key the node is about to get
    node: InvitedNode
    account: tuple[str, str] | None  # name and password hash of a new user
    address: str  # of the caller, for the log of acts
    at_ms: Milliseconds


class EndNodeInvites(Command, tag="node.uninvite"):
    link_id: str | None  # None: all of them


class CreateAccessKey(Command, tag="access.create"):
    """Create a key with which computers sign in to one group. Only its secret's hash is known."""

    group: str
    name: str
    secret_hash: str  # hex SHA-256
    may_write: bool
    expires_ms: Milliseconds  # 0: never
    actor: str
    at_ms: Milliseconds


@Route("DELETE", "/v1/groups/{group}/access-keys/{name}")
class RevokeAccessKey(Command, Operation[Done], tag="access.revoke"):
    """Revoke an access key, with its sessions and tokens."""

    group: str
    name: str
    actor: str = ""
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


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
