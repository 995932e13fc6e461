"""The types in which rules and queries describe the state to clients."""

from __future__ import annotations

from msgspec import Struct

from state_machine.fields import (
    KIND,
    ROLE,
)
from state_machine.operations import Answer, Done
from trimaran import reports

# The library returns these unchanged, so it defines them. It cannot import them from here.
CopyCount = reports.CopyCount
GroupView = reports.Group
OwnPeerView = reports.OwnPeer
SwarmPeer = reports.SwarmPeer
QuarantinedPeer = reports.QuarantinedPeer
UnawarePeer = reports.UnawarePeer
ComputerView = reports.Computer
HolderView = reports.Holder
KeeperView = reports.Keeper
FollowerView = reports.FollowerStanding
MemberView = reports.Member
JoinRequestView = reports.JoinRequest
LogView = reports.LogEntry


class InvitesRevokedAnswer(Done, frozen=True, kw_only=True):
    """`invites_revoked` counts the invites that the request has revoked."""

    invites_revoked: int = 0


class FileView(Struct, frozen=True, kw_only=True):
    """All versions of a file have one `file_id`, also after a rename. A file that is shared later has a higher id.
    `copies` are counted only with the query `copies=true`. `owner` shared the file first, and may rename and remove it."""

    group: str
    name: str
    kind: KIND
    size_bytes: int
    pieces: int
    piece_bytes: int
    manifest_id: str
    seeders: int
    leechers: int
    shared_by: str
    shared_at: str
    file_id: int = 0
    version: int = 0
    message: str = ""
    copies: CopyCount | None = None
    owner: str = ""


class FileAnswer(Answer, frozen=True, kw_only=True):
    """`guest_grant` is set when a file is read that the caller may give to guests. A guest link ends when it changes."""

    file: FileView
    guest_grant: str | None = None


class UserView(Struct, frozen=True, kw_only=True):
    """A user, as operators see them."""

    user: str
    registered_at: str
    disabled: bool
    groups: dict[str, ROLE]  # the user's role by group
    peers: dict[str, bool]  # by peer id: whether the peer runs


class WeakVersion(Struct, frozen=True, kw_only=True):
    """A version that running keepers on fewer than two computers hold. `holder` is a peer that has it, and runs if any does."""

    name: str
    version: int
    is_current: bool
    holder: HolderView | None
    last_held: int = 0  # the newest version of the file that a running peer has, or 0
    off: list[HolderView] = []  # some peers that have it and are off, the keepers first
    is_claimed: bool = False  # there is no holder, but a reader or an access key offers it


class Duty(Struct, frozen=True, kw_only=True):
    """What a keeper must know of one file. `versions` are the listed ones, the oldest first. Its claim begins with the
    version `first`. `short` is the oldest version that needs this keeper. Enough others hold the
    versions that are `covered`; with `surplus`, these include all that this keeper has announced. A watch made
    those that are `passing`, between two other versions of the same hour."""

    name: str
    versions: list[FileView]
    first: int | None
    short: int | None
    surplus: bool
    covered: list[int]
    passing: list[int] = []


class RolloutAnswer(Answer, frozen=True, kw_only=True):
    """Counts all followers, and lists 100 of them: first those that need attention. `long_off` of those that are `off`
    have been so for an hour. With `is_list_full` there may be followers that the trackers had no room for."""

    group: str
    name: str
    version: int
    current_version: int
    done: int
    fetching: int
    failed: int
    off: int
    long_off: int
    unwanted: int
    is_list_full: bool
    followers: list[FollowerView]


class RemovedView(Struct, frozen=True, kw_only=True):
    """A removed file that its `keepers` hold until `kept_until`, unless it is `purged`. Without any, it cannot be restored.
    `removal` is the revision at which it was removed."""

    name: str
    file_id: int
    size_bytes: int
    versions: int
    version: int  # the number of the last
    removed_by: str
    removed_at: str
    kept_until: str
    expired: bool
    purged: bool
    removal: int
    keepers: list[ComputerView]
