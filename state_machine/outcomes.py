"""The outcomes of commands. `StateMachine.apply` returns one for each command.

A rejection is a value rather than an exception, because the idempotency cache stores it for repeated requests.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Any, Final

import msgspec

from .errors import Description, Error, describe


class Applied(msgspec.Struct, frozen=True, array_like=True, tag="applied"):
    """The command took effect, or there was nothing to change.

    `revision` is that of the state afterwards. `value` depends on the command and consists of MessagePack's types.
    """

    revision: int
    value: Any = None
    replayed: bool = False  # this answers a repeated request


class Refused(msgspec.Struct, frozen=True, array_like=True, tag="refused"):
    """The command was rejected and rolled back. `revision` is that of the unchanged state."""

    error: Error
    parameters: dict[str, str | int | bool] = {}
    revision: int = 0
    replayed: bool = False

    def describe(self) -> Description:
        return describe(self.error, self.parameters)


Outcome = Applied | Refused


class DropReason(StrEnum):
    """Why a fact of an announcement was not accepted."""

    INVALID_ADDRESSES = auto()
    NOT_A_MEMBER = auto()
    VERSION_NOT_LISTED = auto()
    TOO_MANY_FACTS = auto()
    FILE_QUOTA = auto()
    PEER_QUOTA = auto()
    USER_QUOTA = auto()
    ENOUGH_PEERS = auto()


DROP_MESSAGES: Final[dict[str, str]] = {
    DropReason.INVALID_ADDRESSES: "too many addresses, or one that is too long",
    DropReason.NOT_A_MEMBER: "not a member of the group",
    DropReason.VERSION_NOT_LISTED: "the group no longer lists this version under this name",
    DropReason.TOO_MANY_FACTS: "too many facts in one announcement",
    DropReason.FILE_QUOTA: "too many devices hold versions of this file; remove versions that nobody needs",
    DropReason.PEER_QUOTA: "the peer is in too many swarms",
    DropReason.USER_QUOTA: "the devices of this user hold too many versions together; remove one that is not used",
    DropReason.ENOUGH_PEERS: "the swarm has enough peers",
}


class FactDropped(msgspec.Struct, frozen=True, array_like=True):
    """A fact of an announcement that was not accepted. All names are "" if `reason` concerns the addresses."""

    group: str
    name: str
    manifest_id: str
    reason: DropReason


class AnnounceValue(msgspec.Struct, frozen=True, array_like=True):
    """The answer to one announcement. The value of an applied `AnnouncePeers` is a tuple of these, in order."""

    known: bool  # False: the peer is not bound to this user, and nothing was accepted. `PutPeer` binds it
    whole_wanted: bool  # the peer's next announcement must be complete
    dropped: tuple[FactDropped, ...] = ()
