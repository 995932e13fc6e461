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


class Diagnosis(FrozenStruct):
    """A lasting fault of the trackers, or of this device's way to them. `code` is stable, and the wording may change."""

    code: str  # docs/troubleshooting.md lists the codes.
    cause: str  # One sentence, which names the device.
    remedy: str  # One step, which names the person who can take it.
    stops_sync: bool = False
    trackers: list[str] = []  # The node ids of the trackers that have the fault.
    details: list[str] = []  # Further sentences, for those who run things.

    @property
    def text(self) -> str:
        """All sentences. The remedy comes last, because it may end with a command."""
        return " ".join([self.cause, *self.details, self.remedy])
