"""Groups, members, invites and access keys."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from .common import Done, Role
from .files import (
    QuarantinedPeer,
)

Act = Literal["kick", "member", "reader", "leave", "delete", "unkeep"]


class Group(Struct, frozen=True, kw_only=True):
    name: str
    owner: str
    members: int
    role: Role | None  # yours; None if you are no member
    requested: bool = False  # you have asked to join


class Member(Struct, frozen=True, kw_only=True):
    user: str
    role: Role
    since: str


class MemberList(Struct, frozen=True, kw_only=True):
    name: str
    owner: str
    role: Role | None  # The caller's role; None for a non-member, who gets empty lists.
    member_count: int
    members: list[Member]
    requests: list[JoinRequest] = []  # Only admins see join requests.
    banned: list[QuarantinedPeer] = []


class Removal(Done, frozen=True, kw_only=True):
    was_member: bool  # False if only a join request was withdrawn or rejected.
    invites_revoked: int = 0  # The number of invites to the group that were revoked.


GroupSettings = dict[str, bool | int | str]


class UnawarePeer(Struct, frozen=True, kw_only=True):
    peer_id: str
    user: str
    running: bool  # as far as the trackers know


class UnawarePeers(Struct, frozen=True, kw_only=True):
    """Peers that may send to a removed member until they reach a tracker, at the longest `until` that time."""

    peers: list[UnawarePeer]
    until: str | None


class JoinRequest(Struct, frozen=True, kw_only=True):
    user: str
    requested_at: str
    role: Literal["member", "reader"]  # the highest role with which the request can be accepted


class LogEntry(Struct, frozen=True, kw_only=True):
    revision: int
    at: str
    actor: str
    action: str  # a code, such as "kick" or "create_key"
    parameters: dict[str, str | int | bool]


class Invite(Struct, frozen=True, kw_only=True):
    """An invite to a group, or for a device, a tracker or an account."""

    id: str
    type: str  # "group", "device", "tracker" or "account"
    link: str | None = None  # the secret text; None in lists, because the trackers store only its hash
    made_by: str
    expires_at: str | None
    uses: int
    used: int
    group: str  # of a group invite
    ask: bool  # Its users only request to join.
    read_only: bool  # Its users become readers.
    user: str  # as whom the invited device signs in
    node: str  # has redeemed a tracker invite, and is not a member of the cluster yet
    makes_accounts: bool | None = (
        None  # whether people without an account can use a group invite; None in lists
    )
    warning: str | None = None  # if other devices cannot use it


class AccessKey(Struct, frozen=True, kw_only=True):
    """A secret with which any number of computers sign in to one group."""

    key: str | None = None  # None in lists: the trackers know only the hash of its secret
    name: str
    group: str
    user: str  # the name under which it acts, as in `shared_by`
    write: bool
    made_by: str
    made_at: str
    expires_at: str | None
    computers: int  # that run with it, or did so within the last hour
    running: int = 0  # of these, now
    is_expired: bool = False
    warning: str | None = None  # if other computers cannot use it

    def __repr__(self) -> str:
        return f"<access key {self.name} to {self.group}>"

    def __rich_repr__(self) -> list[tuple[str, str]]:
        return [("name", self.name), ("group", self.group)]


class Consequences(Struct, frozen=True, kw_only=True):
    """What an act would end. Of another member's last copies, some may be missing: the trackers count by computer."""

    links: int = 0  # with which people enter a group
    keys: list[AccessKey] = []
    keepers: list[str] = []  # USER/COMPUTER
    last_copies: list[str] = []  # sentences for people
