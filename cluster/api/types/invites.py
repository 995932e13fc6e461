"""API operations that create, list and redeem invites, including access keys.

The client that creates an invite generates the secret, and sends only its hash. Without `valid_seconds`, an
invite gets the default lifetime of its type.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from state_machine.schema.fields import (
    Address,
    InviteGroup,
    InviteSecret,
    NodeId,
    PeerId,
    Sha256,
    UserName,
)
from state_machine.schema.invites import (
    AccountGrant,
    GroupGrant,
    InvitedNode,
    InviteType,
    KeyGrant,
    UserInviteType,
)
from state_machine.schema.operations import Access, ApiResponse, Body, Done, Operation, Page, Route
from state_machine.schema.views import InvitesRevokedResponse
from trimaran.structs import FrozenStruct

_Lifetime = Annotated[int, Meta(ge=1)] | None
ClusterInviteType = Literal["account", "tracker"]


class DeviceGrantBody(Body, kw_only=True, tag="device"):
    """Lets one more device log in as the caller.

    `is_for_copy` marks an invite that a clone of the caller's home redeems to get its own key.
    """

    is_for_copy: bool = False


class TrackerGrantBody(Body, kw_only=True, tag="tracker"):
    """Lets one node join the cluster. `only_for` restricts the invite to a node id and a Raft address.

    With `peer_id`, the invite approves that device's request to run a tracker, and must have the request's hash.
    """

    only_for: tuple[NodeId, Address] | None = None
    peer_id: PeerId | None = None


class InviteView(FrozenStruct):
    """An invite, with the fields of its grant. The id of an access key is its name.

    `used` counts the redemptions, and `uses` is their limit. `user` is the name under which an access key or
    an invited device acts. For an access key, `devices` counts the devices that were online within the last
    hour, and `running` counts the devices that are online now. `node` is the node that has redeemed a tracker
    invite: it has the CA's key, but is not a member yet.
    """

    id: str
    type: InviteType
    made_by: str
    made_at: str
    expires_at: str | None
    is_expired: bool
    used: int
    # The next six fields are copied from the grant by name, and keep their defaults for other types.
    group: str = ""  # The group of a group invite or an access key.
    uses: int = 1
    ask: bool = False  # Redeeming the group invite only files a join request.
    read_only: bool = False  # The group invite makes readers.
    name: str = ""  # The name of an access key.
    write: bool = False  # The devices of the access key may write. Otherwise they are readers.
    user: str = ""
    devices: int = 0
    running: int = 0
    node: str = ""


class InviteResponse(ApiResponse):
    """A new invite. `makes_accounts` is true for a group invite that people without an account can redeem."""

    invite: InviteView
    makes_accounts: bool = False


class InvitesResponse(Page):
    """The invites that can be redeemed, oldest first. Expired access keys and used tracker invites are listed too."""

    invites: list[InviteView]


@Route("POST", "/v1/invites")
class CreateInvite(Operation[InviteResponse]):
    """Create a group invite, an access key or a device invite.

    `secret_hash` is the SHA-256 of the secret. For an access key, it is the fingerprint of the key that is derived
    from the secret. For a device invite, it can be the fingerprint of the only login key that may redeem it.
    """

    grant: GroupGrant | KeyGrant | DeviceGrantBody
    secret_hash: Sha256
    valid_seconds: _Lifetime = None


@Route("GET", "/v1/invites/{invite_type}")
class ListInvites(Operation[InvitesResponse]):
    """List the invites or access keys of a group, or the caller's device invites."""

    invite_type: UserInviteType
    group: InviteGroup = ""


@Route("POST", "/v1/cluster/invites", Access.OPERATOR, allows_nodes=True)
class CreateClusterInvite(Operation[InviteResponse]):
    """Create an account invite or a tracker invite."""

    grant: AccountGrant | TrackerGrantBody
    secret_hash: Sha256
    valid_seconds: _Lifetime = None


@Route("GET", "/v1/cluster/invites/{invite_type}", Access.OPERATOR, allows_nodes=True)
class ListClusterInvites(Operation[InvitesResponse]):
    """List the account invites or the tracker invites."""

    invite_type: ClusterInviteType


@Route("DELETE", "/v1/cluster/invites/{invite_type}/{invite_id}", Access.OPERATOR, allows_nodes=True)
class RevokeClusterInvite(Operation[InvitesRevokedResponse]):
    """Revoke an account invite or a tracker invite. The id `all` revokes every invite of the type."""

    invite_type: ClusterInviteType
    invite_id: str


@Route("POST", "/v1/cluster/users/{user}/recovery", Access.OPERATOR)
class RecoverUser(Operation[InviteResponse]):
    """Revoke the password and all logins of a user, and create a device invite in their place.

    With `peer_id`, remove that device instead, and revoke only the password and the logins that used it.
    """

    user: str
    secret_hash: Sha256
    valid_seconds: _Lifetime = None
    peer_id: PeerId | None = None


class GroupEntryResponse(ApiResponse):
    """The result of redeeming a group invite.

    If `asked` is true, a join request now awaits an admin's approval. Otherwise the user is a member.
    `is_invite_void` is true if the invite was invalid, but the user was already a member.
    """

    asked: bool
    is_invite_void: bool = False


@Route("POST", "/v1/groups/{group}/entries")
class EnterGroup(Operation[GroupEntryResponse]):
    """Join a group with an invite."""

    group: str
    secret: InviteSecret


@Route("POST", "/v1/groups/{group}/accounts", Access.OPEN, counts_as_registration=True)
class RegisterWithInvite(Operation[GroupEntryResponse]):
    """Create an account and join a group with an invite. The caller's login certificate becomes its first device."""

    group: str
    secret: InviteSecret
    user: UserName


@Route("POST", "/v1/peers", Access.OPEN, counts_as_registration=True)
class RedeemDeviceInvite(Operation[Done]):
    """Log in with a device invite, and with the key of the login certificate that the caller presents."""

    user: UserName
    secret: InviteSecret | None = None  # None if the invite was created for the caller's login key.


class JoinBody(Body, kw_only=True, omit_defaults=True):
    """Sent by `tracker init --join`. The secret of the invite authenticates the request."""

    id: NodeId
    secret: str
    http: Address
    raft: Address
    csr_pem: str  # The certificate request for the node's own key.
    peer_ca_csr_pem: str  # The certificate request for the node's intermediate CA, which certifies peers.
    # An account to register atomically with the join. The caller's login certificate becomes its first device.
    user: UserName | None = None


class JoinNodeResponse(ApiResponse):
    """The certificates and the list of members that a new node needs to join the cluster."""

    cluster_id: str
    ca_pem: str
    certificate_pem: str
    peer_ca_certificate_pem: str
    members: list[InvitedNode]
    ca_key_pem: str  # The CA's private key, which lets the new node invite nodes and renew certificates.


@Route("POST", "/v1/cluster/joins", Access.INVITE, retry="safe")
class JoinNode(Operation[JoinNodeResponse]):
    """Join the cluster with an invite."""

    body: JoinBody


class CheckNodeAddressesResponse(ApiResponse):
    reached: list[str]  # The addresses at which the node has read the nonce.


@Route("POST", "/v1/cluster/address-checks", Access.INVITE, retry="safe", changes_nothing=True)
class CheckNodeAddresses(Operation[CheckNodeAddressesResponse]):
    """Test whether this node can connect to a device that has a tracker invite, which stays valid.

    The node opens a TCP connection to each HOST:PORT, sends nothing, and expects to read the nonce.
    """

    secret: InviteSecret
    addresses: Annotated[list[Address], Meta(max_length=4)]
    nonce: Annotated[str, Meta(min_length=32, max_length=32)]
