"""Result types that many RPC methods share."""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Literal

from trimaran.structs import FrozenStruct

Role = Literal["owner", "admin", "member", "reader"]
JoinRole = Literal["member", "reader"]  # The roles that a new member can have.
Kind = Literal["file", "folder"]
FileEditors = Literal["owner", "all"]  # Who may publish new versions of a share.
SortKey = Literal["name", "modified", "size"]  # How the entries of a folder are ordered.


OnNote = Callable[[str], None]  # Receives a human-readable message.


class Done(FrozenStruct):
    """The result of a change that returns no other data."""

    # The revision of the trackers' state. None if the change is local, or no tracker is reachable.
    revision: int | None


class Withdrawal(Done):
    """The result of `rm` and `purge`. The other fields are set only if a version or a path was withdrawn."""

    files: int = 0  # How many distinct contents are now recorded as withdrawn.
    unread_versions: list[
        int
    ] = []  # No reachable device has their lists of files, so they were not searched.
    warnings: list[str] = []  # What can still be read, or may be shared again.


class InvitesRevoked(Done):
    invites_revoked: int


class Device(FrozenStruct):
    """A user's device. One physical machine can have several, one for each home."""

    peer_id: str
    user: str
    device: str  # The device's name.
    machine: str  # An id that all peers on one physical machine share.
    # None while the device is online.
    offline_since: str | None


class NetworkPath(StrEnum):
    """How a connection between two peers was made, best first. Only a relayed one passes through a tracker."""

    DIRECT = "direct"
    REVERSED = "reversed"  # The called peer has connected to the caller.
    PUNCHED = "punched"  # Both have connected at once, through their routers.
    RELAYED = "relayed"


class Fault(StrEnum):
    """The codes of a `Diagnosis`, which docs/troubleshooting.md explains."""

    NO_NETWORK = "no-network"
    TRACKER_STOPPED = "tracker-stopped"
    TRACKER_UNREACHABLE = "tracker-unreachable"
    TRACKER_MOVED = "tracker-moved"
    NO_CONTACT = "no-contact"
    TRACKER_CUT_OFF = "tracker-cut-off"
    NO_QUORUM = "no-quorum"
    TRACKER_DISK_FULL = "tracker-disk-full"
    TRACKER_DISK_SLOW = "tracker-disk-slow"
    TRACKER_DISK_STALLED = "tracker-disk-stalled"
    TRACKER_CLOCK = "tracker-clock"
    CLOCK = "clock"
    TRACKER_SPACE_LOW = "tracker-space-low"
    TRACKER_NOT_JOINED = "tracker-not-joined"
    TRACKER_NOT_READY = "tracker-not-ready"
    TRACKER_FORMER_CA = "tracker-former-ca"
    TRACKER_CLONED = "tracker-cloned"
    TRACKER_RESTORED = "tracker-restored"
    TRACKER_CONFLICT = "tracker-conflict"
    TWO_CLUSTERS = "two-clusters"
    TRACKER_OUTDATED = "tracker-outdated"
    UPGRADE_NEEDED = "upgrade-needed"
    ROLLED_BACK = "rolled-back"
    PROXY = "proxy"
    ROUTER_SILENT = "router-silent"
    ROUTER_REJECTS = "router-rejects"
    ROUTER_BEHIND_NAT = "router-behind-nat"


class Diagnosis(FrozenStruct):
    """A persistent fault of the trackers, or of this device's way to them. `code` is stable, and the wording may change."""

    code: str  # A `Fault`. A later release may add others.
    cause: str  # One sentence, which names the device if the fault is that of a device.
    remedy: str  # One step, which names the person who can take it.
    stops_sync: bool = False
    trackers: list[str] = []  # The node ids of the trackers that have the fault.
    details: list[str] = []  # Further sentences, for those who run things.

    @property
    def text(self) -> str:
        """All sentences. The remedy comes last, because it may end with a command."""
        return " ".join([self.cause, *self.details, self.remedy])
