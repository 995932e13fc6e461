"""Commands for replicas, and for the sync status of devices."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from state_machine import limits
from state_machine.fields import (
    FileName,
    InRequest,
    Number,
    PeerId,
    Version,
)
from state_machine.follower_reports import FollowerReport
from state_machine.operations import Answer, Done, Operation, Route
from state_machine.timestamps import Milliseconds

from .base import Command


@Route("PUT", "/v1/groups/{group}/keepers/{peer_id}", own_peer=True)
class PutKeeper(Command, Operation[Done], tag="keeper.put"):
    """Make the caller's peer a replica. Unless the caller is an admin, it is pending until an admin accepts it."""

    group: str
    peer_id: Annotated[str, InRequest(PeerId)]
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("PUT", "/v1/groups/{group}/keepers/{peer_id}/accepted")
class AcceptKeeper(Command, Operation[Done], tag="keeper.accept"):
    """Accept a pending replica."""

    group: str
    peer_id: str
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("DELETE", "/v1/groups/{group}/keepers/{peer_id}")
class RemoveKeeper(Command, Operation[Done], tag="keeper.remove"):
    """Remove a replica and its claims. Its files stay on its disk. Its user and admins may do this."""

    group: str
    peer_id: str
    actor: str = ""
    at_ms: Milliseconds = 0


_BATCH = Meta(max_length=limits.CLAIMS_PER_REQUEST_MAX)
FileNames = Annotated[tuple[FileName, ...], _BATCH]
Claims = Annotated[tuple[tuple[FileName, Version], ...], _BATCH]
Removals = Annotated[tuple[tuple[Number, bool], ...], _BATCH]


class ClaimsAnswer(Answer, frozen=True, kw_only=True):
    """The names for which the claim or the release was granted. The `deferred` names were not examined, because the
    request was too much work: send them again."""

    claimed: list[str]
    released: list[str]
    deferred: list[str] = []


@Route(
    "POST",
    "/v1/groups/{group}/keepers/{peer_id}/claims",
    role="member",
    own_peer=True,
    retry="safe",
    counts_as_change=True,
    body_bytes_max=256 << 10,
)
class ChangeClaims(Command, Operation[ClaimsAnswer], tag="keeper.claims"):
    """Claim and release files, as a replica.

    A claim is a file's name and the first version to hold. Repeating a claim reports progress. The replica may delete the
    files whose release is granted. `removed` corrects which removed files it holds: each item is the revision of a
    removal, and whether it holds that file.
    """

    group: str
    peer_id: Annotated[str, InRequest(PeerId)]
    claims: Annotated[tuple[tuple[str, int], ...], InRequest(Claims)] = ()
    releases: Annotated[tuple[str, ...], InRequest(FileNames)] = ()
    is_full: bool = False
    silence_ms: Milliseconds = 0  # Replicas that have been offline for so long do not count.
    actor: str = ""
    at_ms: Milliseconds = 0
    removed: Annotated[tuple[tuple[int, bool], ...], InRequest(Removals)] = ()


class PutFollower(Command, tag="follower.put"):
    """Note how far a peer of the actor is with a group. Without a report, it does not follow the group any more."""

    group: str
    peer_id: str
    report: FollowerReport | None
    after_revision: int
    actor: str
