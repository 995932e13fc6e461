from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from state_machine import limits
from state_machine.schema.fields import FileName, InRequest, Number, PeerId, Revision, Version, matching
from state_machine.schema.operations import ApiResponse, Done, Operation, Route
from state_machine.schema.sync_reports import SyncReport
from state_machine.schema.timestamps import Milliseconds

from .base import Command


@Route("PUT", "/v1/groups/{group}/replicas/{peer_id}", own_peer=True)
class PutReplica(Command, Operation[Done], tag="replica.put"):
    """Make the caller's peer a replica. Unless the caller is an admin, it is pending until an admin accepts it."""

    group: str
    peer_id: Annotated[str, InRequest(PeerId)]
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("PUT", "/v1/groups/{group}/tracker-offers/{peer_id}", own_peer=True)
class PutTrackerOffer(Command, Operation[Done], tag="tracker_offer.put"):
    """Offer to run a tracker on the caller's peer. The group's members see the offer.

    `secret_hash` is the SHA-256 of a secret that only the device knows. It grants nothing until an operator creates a
    tracker invite with that hash.
    """

    group: str
    peer_id: Annotated[str, InRequest(PeerId)]
    secret_hash: Annotated[str, InRequest(Annotated[str, matching("[0-9a-f]{64}")])]
    actor: str = ""


@Route("DELETE", "/v1/groups/{group}/tracker-offers/{peer_id}")
class RemoveTrackerOffer(Command, Operation[Done], tag="tracker_offer.remove"):
    """Remove an offer to run a tracker, and revoke its approval. The peer's user and admins may do this."""

    group: str
    peer_id: str
    actor: str = ""


@Route("PUT", "/v1/groups/{group}/replicas/{peer_id}/accepted")
class AcceptReplica(Command, Operation[Done], tag="replica.accept"):
    """Accept a pending replica."""

    group: str
    peer_id: str
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("DELETE", "/v1/groups/{group}/replicas/{peer_id}")
class RemoveReplica(Command, Operation[Done], tag="replica.remove"):
    """Remove a replica and its claims. Its files stay on its disk. Its user and admins may do this."""

    group: str
    peer_id: str
    actor: str = ""
    at_ms: Milliseconds = 0


_BATCH = Meta(max_length=limits.CLAIMS_PER_REQUEST_MAX)
FileNames = Annotated[tuple[FileName, ...], _BATCH]
Claims = Annotated[tuple[tuple[FileName, Version], ...], _BATCH]
Removals = Annotated[tuple[tuple[Number, bool], ...], _BATCH]


class ClaimsResponse(ApiResponse):
    """The file names whose claim or release was granted.

    The `deferred` names were not evaluated, because the request exceeded its work budget. Send them again.
    """

    claimed: list[str]
    released: list[str]
    deferred: list[str] = []


@Route(
    "POST",
    "/v1/groups/{group}/replicas/{peer_id}/claims",
    role="member",
    own_peer=True,
    retry="safe",
    counts_as_change=True,
    body_bytes_max=256 << 10,
)
class ChangeClaims(Command, Operation[ClaimsResponse], tag="replica.claims"):
    """Claim files for a replica, or release them.

    A claim is a file name and the first version to store. Repeating a claim reports progress. The replica may
    delete the files whose release is granted. `removed` corrects which removed files the replica stores: each
    item is the revision of a removal, and whether the replica has that file. With `is_stopped`, the replica's
    directory is unavailable, and the replica does not count until its next request.
    """

    group: str
    peer_id: Annotated[str, InRequest(PeerId)]
    claims: Annotated[tuple[tuple[str, int], ...], InRequest(Claims)] = ()
    releases: Annotated[tuple[str, ...], InRequest(FileNames)] = ()
    is_full: bool = False  # The replica lacks the space for an under-replicated file.
    stale_after_ms: Milliseconds = 0  # Replicas that have been offline this long are stale, and do not count.
    actor: str = ""
    at_ms: Milliseconds = 0
    removed: Annotated[tuple[tuple[int, bool], ...], InRequest(Removals)] = ()
    is_stopped: bool = False


class SyncReportResponse(ApiResponse):
    """If `accepted` is false, send the report again with this response's `revision` as `after_revision`."""

    accepted: bool


@Route(
    "PUT",
    "/v1/groups/{group}/sync-reports/{peer_id}",
    role="member",
    own_peer=True,
    allows_keys=True,
    retry="safe",
    counts_as_change=True,
    body_bytes_max=192 << 10,
)
class PutSyncReport(Command, Operation[SyncReportResponse], tag="sync_report.put"):
    """Report a device's sync status for a group.

    A null `report` means that the device no longer syncs the group. `after_revision` makes the request a
    compare-and-set: it is not accepted if another report of this peer was stored after that revision, so a
    delayed request cannot overwrite a newer report. `is_repeated` promises that no earlier request is in flight,
    so an unchanged report does not have to be written.
    """

    group: str
    peer_id: Annotated[str, InRequest(PeerId)]
    report: SyncReport | None
    after_revision: Revision
    actor: str = ""
    is_repeated: bool = False
