"""Invites: bearer secrets that grant access to a group, an account or the cluster.

An invite's *grant* says what redeeming the invite allows.

See docs/design/access.md. An access key is a reusable invite, whose hash is that of the public key
derived from its secret. Log entries and snapshots contain these types, so new fields must be appended with a
default.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, Literal, dataclass_transform

from msgspec import Meta, Struct

from state_machine import limits

from .names import ACCESS_KEY_NAME_PATTERN, key_user

InviteType = Literal["group", "key", "device", "account", "tracker"]
UserInviteType = Literal["group", "key", "device"]  # Operators manage the other types.

# A wildcard id for all invites of one type and subject. It does not apply to access keys.
ALL: Final = "all"
NEVER_MS: Final = 1 << 62  # The expiry of an invite that never expires.
_DAY_SECONDS: Final = 86_400


def invite_id(secret_hash: str) -> str:
    """Return the short public id of an invite. It reveals nothing about the secret."""
    return secret_hash[:8]


# Grants come from requests and go into the log. These bounds keep absurd values out of it, and the rules enforce the limits.
_Name = Annotated[str, Meta(max_length=1024)]
_Count = Annotated[int, Meta(ge=0, le=2**31)]


@dataclass_transform(frozen_default=True)
class Grant(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """Base of all grants. Invites are stored and counted by scope: the type of their grant, and its subject."""

    type: ClassVar[InviteType]
    default_seconds: ClassVar[int | None]  # The default lifetime. None means unlimited.
    seconds_max: ClassVar[int]  # The longest lifetime that the creator can choose.

    @property
    def subject(self) -> str:
        """The group or user to which the grant gives access, or "" for the whole cluster."""
        return ""

    @classmethod
    def scope(cls, subject: str = "") -> str:
        return f"{cls.type}/{subject}"


class GroupGrant(Grant, tag="group"):
    """Lets `uses` people join a group. With `ask`, they only request to join. With `read_only`, they become readers."""

    type = "group"
    default_seconds = 7 * _DAY_SECONDS
    seconds_max = 365 * _DAY_SECONDS

    group: _Name
    uses: Annotated[
        _Count, Meta(extra_json_schema={"minimum": 1, "maximum": limits.GROUP_INVITE_USES_MAX})
    ] = 1
    ask: bool = False
    read_only: bool = False

    @property
    def subject(self) -> str:
        return self.group


class KeyGrant(Grant, tag="key"):
    """An access key, with which any number of devices log in to a group. Without `write`, they are readers."""

    type = "key"
    default_seconds = None
    seconds_max = 3650 * _DAY_SECONDS

    group: _Name
    name: Annotated[_Name, Meta(extra_json_schema={"pattern": f"^{ACCESS_KEY_NAME_PATTERN}$"})]
    write: bool = False

    @property
    def subject(self) -> str:
        return self.group


class DeviceGrant(Grant, tag="device"):
    """Lets one more device log in as a user."""

    type = "device"
    default_seconds = 900
    seconds_max = _DAY_SECONDS

    user: str
    # These three fields are copied to the new device's `Peer` row.
    added_by: str = ""  # The id of the inviting peer, or "" for an operator's account recovery.
    added_through: str = ""  # The name of the inviting device, if that device has been removed since.
    copy_of: str = ""  # The id of the peer whose home directory the new device has cloned, or "".
    # The invite shares its secret with a tracker invite, and is valid only while that invite is unused.
    needs_tracker_invite: bool = False

    @property
    def subject(self) -> str:
        return self.user


class AccountGrant(Grant, tag="account"):
    """Lets one person register an account while registration is by invite only."""

    type = "account"
    default_seconds = 7 * _DAY_SECONDS
    seconds_max = 365 * _DAY_SECONDS


class InvitedNode(Struct, frozen=True, array_like=True, gc=False):
    """The identity of a node that redeems a tracker invite. `raft` and `http` are its addresses."""

    node_id: str
    raft: str
    http: str
    key_fingerprint: str


class TrackerGrant(Grant, tag="tracker"):
    """Lets one node join the cluster. The node receives the private key of the cluster's CA."""

    type = "tracker"
    default_seconds = 3600
    seconds_max = 30 * _DAY_SECONDS

    ca_pin: str  # The pin of the only CA whose key the invite can release.
    # If set, the only (node id, Raft address) that may redeem the invite.
    only_for: tuple[str, str] | None = None
    # The node that has redeemed the invite, but is not yet a cluster member.
    used_by: InvitedNode | None = None
    # Set if the invite approves the request of a device. It is void once that device is removed or locked out.
    peer_id: str = ""


AnyGrant = GroupGrant | KeyGrant | DeviceGrant | AccountGrant | TrackerGrant
GRANTS: Final[dict[str, type[AnyGrant]]] = {
    grant.type: grant for grant in (GroupGrant, KeyGrant, DeviceGrant, AccountGrant, TrackerGrant)
}


def invite_subject(invite_type: InviteType, group: str, user: str) -> str:
    """Return the subject of the invites that a user's request to list or revoke them refers to."""
    return {"group": group, "key": group, "device": user}.get(invite_type, "")


class Issuer(Struct, frozen=True, array_like=True, gc=False):
    """The operator or member node that creates an account invite or a tracker invite."""

    name: str
    operator_key: str | None = None
    node_id: str | None = None


class Invite[G: AnyGrant](Struct, frozen=True, array_like=True, gc=False):
    """A row of `State.invites`.

    Access keys and tracker invites stay after they are redeemed. Other invites are removed with their last
    use.
    """

    secret_hash: str  # hex SHA-256
    grant: G
    made_by: str  # The creator: a user name, or the name of the issuer.
    made_ms: int
    expires_ms: int
    revision: int  # The revision at which the invite was created.
    issuer: Issuer | None = None
    used: int = 0  # The number of redemptions.

    @property
    def id(self) -> str:
        """The name by which the invite is listed and revoked."""
        return self.grant.name if isinstance(self.grant, KeyGrant) else invite_id(self.secret_hash)

    @property
    def scope(self) -> str:
        return self.grant.scope(self.grant.subject)

    @property
    def key_user(self) -> str:
        """The name under which an access key acts as a member of its group."""
        return key_user(self.id, self.revision)

    @property
    def retained_until_ms(self) -> int:
        """When the row may be pruned. A node that has redeemed its invite gets more time to start."""
        is_starting = isinstance(self.grant, TrackerGrant) and self.grant.used_by is not None
        return self.expires_ms + (limits.NODE_START_MS_MAX if is_starting else 0)

    def has_expired(self, now_ms: int) -> bool:
        return self.expires_ms <= now_ms
