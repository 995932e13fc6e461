"""Operations on invites of all kinds, and on access keys."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from state_machine import limits
from state_machine.fields import (
    Address,
    ComputerName,
    LinkSecret,
    NodeId,
    Password,
    PeerId,
    Sha256,
    UserName,
    ValidSeconds,
    matching,
)
from state_machine.names import ACCESS_KEY_NAME_PATTERN
from state_machine.operations import Access, Answer, Body, Done, Operation, Route
from state_machine.views import LinksEndedAnswer

from .nodes import AddNodeBody
from .users import SessionAnswer


class InvitationAnswer(Answer, frozen=True, kw_only=True):
    invitation: str


@Route("POST", "/v1/invitations", Access.OPERATOR, retry="never")
class CreateInvitation(Operation[InvitationAnswer]):
    """Create an invitation for a new user."""

    valid_seconds: ValidSeconds = 7 * 86_400


# --- trackers -----------------------------------------------------------------------------------

INVITE_SECONDS = 3600  # short, because an invite or a tracker link yields the key of the cluster's CA
InviteSeconds = Annotated[int, Meta(ge=1, le=30 * 86_400)]


class InviteAnswer(Answer, frozen=True, kw_only=True):
    invite: str  # a tracker link that names the node; its secret can be used once


@Route("POST", "/v1/cluster/invites", Access.OPERATOR, retry="never")
class InviteNode(Operation[InviteAnswer]):
    """Create an invite for a new node."""

    id: NodeId
    raft: Address
    valid_seconds: InviteSeconds = INVITE_SECONDS


class TrackerLinkBody(Body, frozen=True, kw_only=True):
    secret_hash: Annotated[str, matching("[0-9a-f]{64}")]  # hex SHA-256 of the link's secret
    valid_seconds: InviteSeconds = INVITE_SECONDS


class TrackerLinkAnswer(Answer, frozen=True, kw_only=True):
    link_id: str
    expires_at: str


@Route("POST", "/v1/cluster/links", Access.OPERATOR, allows_nodes=True)
class CreateTrackerLink(Operation[TrackerLinkAnswer]):
    """Create a tracker link: an invite for any device."""

    body: TrackerLinkBody


class TrackerLinkView(Struct, frozen=True, kw_only=True):
    link_id: str
    made_by: str
    expires_at: str
    used_by: str | None  # a node that has the CA's key, and is no member yet


class TrackerLinksAnswer(Answer, frozen=True, kw_only=True):
    links: list[TrackerLinkView]


@Route("GET", "/v1/cluster/links", Access.OPERATOR, allows_nodes=True)
class ListTrackerLinks(Operation[TrackerLinksAnswer]):
    """List the open tracker links and invites."""


@Route("DELETE", "/v1/cluster/links/{link_id}", Access.OPERATOR, allows_nodes=True)
class RevokeTrackerLink(Operation[LinksEndedAnswer]):
    """Revoke a tracker link or an invite, or with `all` every one."""

    link_id: str


class NewAccount(Body, frozen=True, kw_only=True):
    user: UserName
    password: Password


class JoinBody(Body, frozen=True, kw_only=True, omit_defaults=True):
    """Sent by `tracker init --join`. The secret of the invite authenticates the request."""

    id: NodeId
    secret: str
    http: Address
    raft: Address
    csr_pem: str  # certificate request for the node's own key
    peer_ca_csr_pem: str  # certificate request for the node's peer authority, which certifies peers
    account: NewAccount | None = None  # is registered in the same step


class JoinAnswer(Answer, frozen=True, kw_only=True):
    cluster_id: str
    ca_pem: str
    certificate_pem: str
    peer_ca_certificate_pem: str
    members: list[AddNodeBody]
    ca_key_pem: str = ""  # with it, the new node can also invite nodes and renew certificates


@Route("POST", "/v1/cluster/joins", Access.INVITE, retry="safe")
class JoinNode(Operation[JoinAnswer]):
    """Join the cluster with an invite."""

    body: JoinBody


# --- groups -------------------------------------------------------------------------------------


class GroupLinkBody(Body, frozen=True, kw_only=True, omit_defaults=True):
    """With `ask`, the link's users only ask to join. With `read_only`, they become readers."""

    secret_hash: Annotated[str, matching("[0-9a-f]{64}")]  # hex SHA-256 of the link's secret
    uses: Annotated[int, Meta(ge=1, le=limits.GROUP_LINK_USES_MAX)] = 1
    valid_seconds: ValidSeconds = 7 * 86_400
    ask: bool = False
    read_only: bool = False


class GroupLinkAnswer(Answer, frozen=True, kw_only=True):
    link_id: str
    expires_at: str
    makes_accounts: bool = True  # False: only people who have an account can use it


@Route("POST", "/v1/groups/{group}/links")
class CreateLink(Operation[GroupLinkAnswer]):
    """Create a link with which people can enter the group."""

    group: str
    body: GroupLinkBody


class GroupLinkView(Struct, frozen=True, kw_only=True):
    link_id: str
    made_by: str
    made_at: str
    expires_at: str
    uses_left: int
    used: int
    ask: bool
    read_only: bool = False


class GroupLinksAnswer(Answer, frozen=True, kw_only=True):
    """The links that can still be used."""

    links: list[GroupLinkView]


@Route("GET", "/v1/groups/{group}/links", role="admin")
class ListLinks(Operation[GroupLinksAnswer]):
    """List the links with which people can enter the group."""

    group: str


@Route("DELETE", "/v1/groups/{group}/links/{link_id}")
class RevokeLink(Operation[LinksEndedAnswer]):
    """Revoke a link, or with `all` every link of the group."""

    group: str
    link_id: str


class EntryAnswer(Answer, frozen=True, kw_only=True):
    """`asked`: the user has asked to join, and an admin must accept. Otherwise the user is a member now.

    `is_link_void`: the link does not count, but the user was a member already.
    """

    asked: bool
    is_link_void: bool = False


@Route("POST", "/v1/groups/{group}/entries")
class EnterGroup(Operation[EntryAnswer]):
    """Enter a group with a link."""

    group: str
    secret: LinkSecret


@Route("POST", "/v1/groups/{group}/accounts", Access.OPEN, counts_as_registration=True)
class RegisterByLink(Operation[EntryAnswer]):
    """Register, and enter a group with a link."""

    group: str
    user: UserName
    password: Password
    secret: LinkSecret


# --- devices ------------------------------------------------------------------------------------

DEVICE_LINK_SECONDS_MAX = 86_400
DeviceLinkSeconds = Annotated[int, Meta(ge=1, le=DEVICE_LINK_SECONDS_MAX)]


class DeviceLinkBody(Body, frozen=True, kw_only=True):
    """If `kept_password` is the password of the account, that password ends when this peer is removed."""

    secret_hash: Sha256
    valid_seconds: DeviceLinkSeconds
    kept_password: Password | None = None  # that the peer's home stores
    is_for_copy: bool = False  # a copy of the peer's home uses the link, to get a key of its own


class DeviceLinkAnswer(Answer, frozen=True, kw_only=True):
    expires_at: str


@Route("POST", "/v1/peers/{peer_id}/links")
class CreateDeviceLink(Operation[DeviceLinkAnswer]):
    """Create a link with which one more device signs in as the caller."""

    peer_id: PeerId
    body: DeviceLinkBody


@Route("DELETE", "/v1/users/me/links")
class RevokeDeviceLinks(Operation[LinksEndedAnswer]):
    """Revoke the caller's unused device links."""


class RecoveryBody(Body, frozen=True, kw_only=True):
    secret_hash: Sha256
    valid_seconds: DeviceLinkSeconds


@Route("POST", "/v1/cluster/users/{user}/links", Access.OPERATOR)
class RecoverUser(Operation[DeviceLinkAnswer]):
    """Revoke all passwords and sessions of a user, and create a device link in their place."""

    user: str
    body: RecoveryBody


class NewComputerBody(Body, frozen=True, kw_only=True):
    """The computer then signs in with its password, which must be random, with at least 128 bits."""

    user: UserName
    secret: LinkSecret
    peer_id: PeerId
    csr_pem: Annotated[str, Meta(max_length=8192)]  # shows that the caller has the peer's key
    name: ComputerName
    password_hash: Sha256


@Route("POST", "/v1/peers", Access.OPEN, counts_as_registration=True)
class UseDeviceLink(Operation[Done]):
    """Add a device with a device link, and give it a password of its own."""

    body: NewComputerBody


# --- access keys --------------------------------------------------------------------------------


class AccessKeyBody(Body, frozen=True, kw_only=True):
    """Without `write`, the key's computers are readers. Without `valid_seconds`, it does not expire."""

    name: Annotated[str, matching(ACCESS_KEY_NAME_PATTERN)]
    secret_hash: Sha256
    write: bool = False
    valid_seconds: Annotated[int, Meta(ge=1, le=3650 * 86_400)] | None = None


class AccessKeyView(Struct, frozen=True, kw_only=True):
    """The key acts under the name `user`. `computers` run with it, or did so within the last hour; `running` run now."""

    name: str
    group: str
    user: str
    write: bool
    made_by: str
    made_at: str
    expires_at: str | None
    computers: int
    running: int = 0
    is_expired: bool = False


class AccessKeyAnswer(Answer, frozen=True, kw_only=True):
    key: AccessKeyView


@Route("POST", "/v1/groups/{group}/access-keys")
class CreateAccessKey(Operation[AccessKeyAnswer]):
    """Create an access key."""

    group: str
    body: AccessKeyBody


class AccessKeysAnswer(Answer, frozen=True, kw_only=True):
    keys: list[AccessKeyView]


@Route("GET", "/v1/groups/{group}/access-keys", role="admin")
class ListAccessKeys(Operation[AccessKeysAnswer]):
    """List the keys with which devices sign in to the group."""

    group: str


class KeySessionBody(Body, frozen=True, kw_only=True):
    secret: LinkSecret
    peer_id: PeerId
    csr_pem: Annotated[str, Meta(max_length=8192)]  # shows that the caller has the peer's key
    name: ComputerName


class KeySessionAnswer(SessionAnswer, frozen=True, kw_only=True):
    """The session is only for this peer, which is bound to the key now."""

    certificate_pem: str  # as in `PeerAnswer`


@Route("POST", "/v1/groups/{group}/sessions", Access.OPEN, retry="safe", needs_clock=True)
class LoginWithKey(Operation[KeySessionAnswer]):
    """Sign in with an access key, bind a peer to it, and issue the peer's certificate."""

    group: str
    body: KeySessionBody
