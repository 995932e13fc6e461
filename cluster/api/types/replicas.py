"""API operations on replicas, the copies of files, and the sync status of devices."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from state_machine import limits
from state_machine.commands import ClaimsResponse as ClaimsResponse
from state_machine.commands import SyncReportResponse as SyncReportResponse
from state_machine.schema.fields import FileName, OptionalVersion, PeerId
from state_machine.schema.operations import ApiResponse, Operation, Page, Route
from state_machine.schema.views import (
    AssignmentView,
    ReplicaView,
    ShareAtRisk,
    SourceView,
    TrackerOfferView,
    WeakVersion,
)
from trimaran.reports import CopyCount, Holder, Rollout, TrackerCandidate


class CopiesResponse(Page):
    """The copy counts of a version, and one page of the peers that have all of it."""

    copies: CopyCount
    holders: list[Holder]


@Route("GET", "/v1/groups/{group}/files/{name}/copies", role="member", allows_keys=True)
class ListCopies(Operation[CopiesResponse]):
    """List the devices that have a version of a file."""

    group: str
    name: str
    version: OptionalVersion = None


class SourcesResponse(ApiResponse):
    """The manifest ids of a file's versions, oldest first, and the devices that may have content of them.

    `sources` is null if there are more than 64.
    """

    file_id: int
    manifest_ids: list[str]
    sources: list[SourceView] | None


@Route("GET", "/v1/groups/{group}/files/{name}/sources", role="member", allows_keys=True)
class ListSources(Operation[SourcesResponse]):
    """List the online and offline devices that may have content of any version of a file."""

    group: str
    name: str


class ReplicasResponse(ApiResponse):
    """The replicas of a group.

    `copies` is the configured replication factor. `wanted` is the effective target, which is lower while the
    group has fewer active replicas than that.
    """

    copies: int
    wanted: int
    replicas: list[ReplicaView]
    tracker_offers: list[TrackerOfferView] = []


@Route("GET", "/v1/groups/{group}/replicas", role="member", allows_keys=True)
class ListReplicas(Operation[ReplicasResponse]):
    """List the replicas of a group."""

    group: str


class RiskResponse(ReplicasResponse):
    """The redundancy of a group's files.

    `files` counts all files. `at_risk` counts the files whose current version the loss of one device could
    destroy, and `names` lists the first of them. `most_at_risk` describes one, if possible one that is not being copied.

    `weak` counts the files with a version that online replicas store on fewer than two devices, and `weakest`
    is the worst such version. An earlier version that no peer has counts as `lost` instead, if it was shared
    after the group got its first replica.
    """

    files: int
    at_risk: int
    names: list[str]
    most_at_risk: ShareAtRisk | None = None
    weak: int = 0
    weakest: WeakVersion | None = None
    lost: int = 0
    # While the trackers are in homes and fewer than three: some devices that could run one, those of admins first.
    tracker_candidates: list[TrackerCandidate] = []


@Route("GET", "/v1/groups/{group}/copies", role="member", allows_keys=True)
class ShowRisk(Operation[RiskResponse]):
    """Count the files that the loss of one device could destroy."""

    group: str


class LastCopiesResponse(ApiResponse):
    """The data that exists only on the peer given by `on`, or by default only on the peers of `user`.

    `files` counts current versions, and `names` lists the first of them.
    """

    files: int
    names: list[str]
    earlier_versions: int
    removed_files: int


@Route("GET", "/v1/groups/{group}/last-copies", role="member", allows_keys=True)
class CountLastCopies(Operation[LastCopiesResponse]):
    """Count the versions that exist only on one device, or only on one member's devices."""

    group: str
    on: Annotated[str | None, Meta(description="The id of a peer; default: all peers of `user`")] = None
    user: Annotated[str | None, Meta(description="A member; default: the caller")] = None


class AssignmentsResponse(ApiResponse):
    """A replica's assignments for the first `answered` requested names. Unknown names have no assignment.

    `era` changes when the cluster is restored from a snapshot. A replica's claim on a version expires after
    `patience_seconds` without progress. A replica becomes stale after it has been offline for
    `silence_seconds`.
    """

    assignments: list[AssignmentView]
    answered: int
    era: int
    patience_seconds: float
    silence_seconds: float


@Route(
    "POST",
    "/v1/groups/{group}/replicas/{peer_id}/assignments",
    role="member",
    own_peer=True,
    retry="safe",
    body_bytes_max=128 << 10,
)
class ListAssignments(Operation[AssignmentsResponse]):
    """Show which versions of the given files a replica should store."""

    group: str
    peer_id: PeerId
    names: Annotated[list[FileName], Meta(max_length=limits.CLAIMS_PER_REQUEST_MAX)]


class RolloutResponse(ApiResponse):
    """In `rollout`, `long_offline` counts the devices in `offline` that have been offline for at least an hour.

    If `is_list_full` is true, a limit was reached and devices may be missing.
    """

    rollout: Rollout


@Route("GET", "/v1/groups/{group}/files/{name}/rollout", role="member", allows_keys=True)
class ShowRollout(Operation[RolloutResponse]):
    """Show the rollout of a file's version to the devices that sync its group."""

    group: str
    name: str
    version: OptionalVersion = None
    key_name: Annotated[str, Meta(description="Count only the devices of the access key with this name")] = (
        field(default="", name="key")
    )
    tag: Annotated[
        str, Meta(description="Names the version, and counts only the mirrors that follow one of its tags")
    ] = ""
