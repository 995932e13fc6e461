"""Operations on replicas, the copies of files, and the sync status of devices."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, field

from state_machine import limits
from state_machine.commands import ClaimsAnswer as ClaimsAnswer
from state_machine.fields import (
    FileName,
    Message,
    OptionalVersion,
    PeerId,
    Revision,
)
from state_machine.operations import Answer, Body, Operation, Page, Route
from state_machine.views import (
    CopyCount,
    Duty,
    HolderView,
    KeeperView,
    RolloutAnswer,
    WeakVersion,
)


class CopiesAnswer(Page, frozen=True, kw_only=True):
    copies: CopyCount
    holders: list[HolderView]


@Route("GET", "/v1/groups/{group}/files/{name}/copies", role="member", allows_keys=True)
class ListCopies(Operation[CopiesAnswer]):
    """List the devices that have a version of a file."""

    group: str
    name: str
    version: OptionalVersion = None


class KeepersAnswer(Answer, frozen=True, kw_only=True):
    """`copies` is the group's setting. `wanted` is less while fewer computers have keepers that count."""

    copies: int
    wanted: int
    keepers: list[KeeperView]


@Route("GET", "/v1/groups/{group}/keepers", role="member", allows_keys=True)
class ListKeepers(Operation[KeepersAnswer]):
    """List the replicas of a group."""

    group: str


class RiskAnswer(KeepersAnswer, frozen=True, kw_only=True):
    """Of a group's `files`, so many have a current version that is `at_risk`. `names` are the first of them.

    `weak` counts the files with a version that running keepers on fewer than two computers hold, and `weakest`
    is the worst such version. An earlier version that no peer has is not weak. It is `lost`, if it was shared after the
    group got its first keeper."""

    files: int
    at_risk: int
    names: list[str]
    weak: int = 0
    weakest: WeakVersion | None = None
    lost: int = 0


@Route("GET", "/v1/groups/{group}/copies", role="member", allows_keys=True)
class ShowRisk(Operation[RiskAnswer]):
    """Count the files that the loss of one device could destroy."""

    group: str


class LastCopiesAnswer(Answer, frozen=True, kw_only=True):
    """What only the peer in the query `on` has; without it, what only the caller's peers have. `files` counts current
    versions, and `names` are the first of them."""

    files: int
    names: list[str]
    earlier_versions: int
    removed_files: int


@Route("GET", "/v1/groups/{group}/last-copies", role="member", allows_keys=True)
class CountLastCopies(Operation[LastCopiesAnswer]):
    """Count the versions that only some devices have."""

    group: str
    on: Annotated[str | None, Meta(description="The id of a peer; default: all peers of the caller")] = None


class DutiesAnswer(Answer, frozen=True, kw_only=True):
    """Has the duties for the first `answered` names; names without a file have none. `era` changes when the cluster is
    restored from a snapshot. A claim counts for `patience_seconds` without progress, and a keeper for `silence_seconds`
    while it is off."""

    duties: list[Duty]
    answered: int
    era: int
    patience_seconds: float
    silence_seconds: float


@Route(
    "POST",
    "/v1/groups/{group}/keepers/{peer_id}/duties",
    role="member",
    own_peer=True,
    retry="safe",
    body_bytes_max=128 << 10,
)
class ListDuties(Operation[DutiesAnswer]):
    """Show a replica which of some files it should hold."""

    group: str
    peer_id: PeerId
    names: Annotated[list[FileName], Meta(max_length=limits.CLAIMS_PER_REQUEST_MAX)]


# --- sync status --------------------------------------------------------------------------------

STANDING = Literal["done", "fetching", "failed", "unwanted"]


class FollowerNote(Body, frozen=True, kw_only=True):
    name: FileName
    standing: STANDING
    why: Message = ""


class FollowerSpan(Body, frozen=True, kw_only=True):
    """The files without a note whose `file_id` is in a range."""

    first_file_id: Revision
    last_file_id: Revision
    standing: STANDING


class FollowerReport(Body, frozen=True, kw_only=True):
    """How far a follower is with the files that its group had at `seen_revision`. `others` and `why` are for the files
    without a note or span; there `unwanted` means: unless the peer has announced them. With `has_patterns` it may take only a part
    of a folder."""

    seen_revision: Revision
    notes: Annotated[list[FollowerNote], Meta(max_length=limits.FOLLOWER_NOTES_MAX)] = []
    others: STANDING = "done"
    why: Message = ""
    has_patterns: bool = False
    spans: Annotated[list[FollowerSpan], Meta(max_length=limits.FOLLOWER_SPANS_MAX)] = []


class FollowerAnswer(Answer, frozen=True, kw_only=True):
    """A report that is not `accepted` can be sent again, after the `revision` of this answer."""

    accepted: bool


@Route(
    "PUT",
    "/v1/groups/{group}/followers/{peer_id}",
    role="member",
    own_peer=True,
    allows_keys=True,
    retry="safe",
    counts_as_change=True,
    body_bytes_max=64 << 10,
)
class PutFollower(Operation[FollowerAnswer]):
    """Report how far a device has synced the files of a group.

    Without a `report`, the device no longer syncs the group. A report is not accepted if another one came after
    `after_revision`. With `is_repeated`, no earlier request is in flight, so an equal report need not be written.
    """

    group: str
    peer_id: PeerId
    report: FollowerReport | None
    after_revision: Revision
    is_repeated: bool = False


@Route("GET", "/v1/groups/{group}/files/{name}/rollout", role="member", allows_keys=True)
class ShowRollout(Operation[RolloutAnswer]):
    """Show how far the syncing devices are with a file."""

    group: str
    name: str
    version: OptionalVersion = None
    key_name: Annotated[str, Meta(description="Count only the devices of the access key with this name")] = (
        field(default="", name="key")
    )
