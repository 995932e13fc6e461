"""The outcomes of commands. `StateMachine.apply` returns one for each command.

A rejection is a value rather than an exception, because the idempotency cache stores it for repeated
requests. Snapshots store outcomes as arrays, so new fields must be appended with a default.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Any, Final

import msgspec

from .errors import Description, Error, describe
from .schema.fields import ParameterValue


class Applied(msgspec.Struct, frozen=True, array_like=True, tag="applied"):
    """The command took effect, or there was nothing to change.

    `revision` is the state's revision afterwards. `value` is the rule's result, and must be encodable as
    MessagePack.
    """

    revision: int
    value: Any = None
    replayed: bool = False  # The outcome comes from the idempotency cache.


class RuleRejection(msgspec.Struct, frozen=True, array_like=True, tag="rejected"):
    """The command was rejected and rolled back. `revision` is the revision of the unchanged state."""

    error: Error
    parameters: dict[str, ParameterValue] = {}
    revision: int = 0
    replayed: bool = False  # The outcome comes from the idempotency cache.

    def describe(self) -> Description:
        return describe(self.error, self.parameters)


Outcome = Applied | RuleRejection


class DropReason(StrEnum):
    """Why an item of an announcement was not accepted."""

    NOT_A_MEMBER = auto()
    VERSION_NOT_LISTED = auto()
    FILE_QUOTA = auto()
    PEER_QUOTA = auto()
    USER_QUOTA = auto()
    ENOUGH_PEERS = auto()


DROP_MESSAGES: Final[dict[str, str]] = {
    DropReason.NOT_A_MEMBER: "not a member of the group",
    DropReason.VERSION_NOT_LISTED: "the group no longer lists this version under this name",
    DropReason.FILE_QUOTA: "too many devices hold versions of this file; remove old versions",
    DropReason.PEER_QUOTA: "the peer is in too many swarms",
    DropReason.USER_QUOTA: "this user's devices are in too many swarms; remove an unused device",
    DropReason.ENOUGH_PEERS: "the swarm has enough peers",
}


class DroppedUpdate(msgspec.Struct, frozen=True):
    """An item of an announcement that was not accepted."""

    group: str
    name: str
    manifest_id: str
    reason: str  # A `DropReason`. Clients must accept the reasons of later releases too.


class AnnounceResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of one announcement. `AnnouncePeers` returns a tuple of these results, in order."""

    known: bool  # If False, the peer is not bound to this user (see `PutPeer`), and nothing was accepted.
    needs_full_announcement: bool  # The peer must send a full announcement next.
    dropped: tuple[DroppedUpdate, ...] = ()
