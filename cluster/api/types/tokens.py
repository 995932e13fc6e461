"""API operations on access tokens, their revocations, and the public keys that verify them.

Signing keys are unrelated to the access keys that `allows_keys` admits. Docstrings appear in the API reference.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from state_machine import limits
from state_machine.commands import GroupSettings
from state_machine.schema.fields import PeerId, Version
from state_machine.schema.operations import ApiResponse, Done, Operation, Page, Route
from state_machine.schema.views import UnconfirmedPeer
from trimaran.structs import FrozenStruct


class TokenResponse(ApiResponse):
    token: str
    epoch: int  # A revocation with a higher epoch invalidates the token.
    issued_at_ms: int
    expires_at_ms: int
    group_id: int = 0  # Distinguishes the group from deleted groups with the same name.


@Route(
    "POST", "/v1/groups/{group}/tokens", role="member", allows_keys=True, retry="safe", changes_nothing=True
)
class IssueToken(Operation[TokenResponse]):
    """Issue a token for fetching pieces of the group's files."""

    group: str
    peer_id: PeerId


class SigningKeyView(FrozenStruct):
    key_id: str
    node_id: str
    public_key: str  # The raw Ed25519 key, in base64url without padding.
    # When a retired key stops being valid, in Unix epoch ms. None until it is retired.
    valid_until_ms: int | None


class SigningKeysResponse(ApiResponse):
    keys: list[SigningKeyView]


@Route("GET", "/v1/keys", allows_keys=True)
class ListSigningKeys(Operation[SigningKeysResponse]):
    """List the public keys that verify tokens."""


class RevocationView(FrozenStruct):
    """Revokes the group's tokens that have an epoch below `epoch`.

    `user` restricts the revocation to that user's tokens, and `manifest_id` restricts it to one version of a
    file.
    """

    group: str
    user: str = ""
    manifest_id: str = ""
    epoch: int


class RemovalProof(FrozenStruct):
    """A node's statement that a user has left a group or was removed. Only that node can verify `signature`."""

    user: str
    revision: int
    at_ms: int
    signature: str


class RevocationsResponse(Page):
    """One page of revocations.

    Includes the group's `settings`, because disabling `public_links` revokes links. `group_id` distinguishes
    groups that have had the same name. `removals` has the latest former members, on the first page.
    """

    revocations: list[RevocationView]
    settings: GroupSettings = GroupSettings()
    group_id: int = 0
    removals: list[RemovalProof] = []


@Route(
    "POST",
    "/v1/groups/{group}/removals",
    role="member",
    allows_keys=True,
    retry="safe",
    counts_as_change=True,
)
class RepeatRemovals(Operation[Done]):
    """Repeat the removals that a rollback has undone. Any other proof is ignored."""

    group: str
    removals: Annotated[list[RemovalProof], Meta(max_length=limits.REMOVAL_PROOFS_MAX)]


@Route("GET", "/v1/groups/{group}/revocations", role="member", allows_keys=True)
class ListRevocations(Operation[RevocationsResponse]):
    """List the revocations of the group's tokens."""

    group: str


@Route(
    "PUT", "/v1/peers/{peer_id}/heard", own_peer=True, allows_keys=True, retry="safe", counts_as_change=True
)
class AcknowledgeRevocations(Operation[Done]):
    """Confirm that a peer has saved the revocations up to `epoch`."""

    peer_id: PeerId
    epoch: Version


class UnconfirmedPeersResponse(ApiResponse):
    """The peers that may still accept the user's revoked tokens, because they have not confirmed the
    revocation.

    All of those tokens expire by `until`.
    """

    peers: list[UnconfirmedPeer]
    until: str | None = None


@Route("GET", "/v1/groups/{group}/members/{user}/unconfirmed-peers", role="member")
class ListUnconfirmedPeers(Operation[UnconfirmedPeersResponse]):
    """List the peers that have not confirmed the revocation of a user's tokens. Only admins may ask about others."""

    group: str
    user: str
