"""Commands for replicas, and for the sync status of devices."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from state_machine import limits
from state_machine.schema.fields import FileName, InRequest, Number, PeerId, Version, matching
from state_machine.schema.operations import ApiResponse, Done, Operation, Route
from state_machine.schema.sync_reports import SyncReport
from state_machine.schema.timestamps import Milliseconds

from .base import Command


@Route("PUT", "/v1/groups/{group}/replicas/{peer_id}", own_peer=True)
class PutReplica(Command, Operation[Done], tag="replica.put"):
    """Make the caller's peer a replica. Unless the caller is an admin, it is pending until an admin accepts it.

    With `tracker_request`, the device also asks to run a tracker. The value is the SHA-256 of a secret that only
    the device knows. It grants nothing until an operator creates a tracker invite with that hash.
    """

    group: str
    peer_id: Annotated[str, InRequest(PeerId)]
    actor: str = ""
    at_ms: Milliseconds = 0
    tracker_request: Annotated[str, InRequest(Annotated[str, matching("([0-9a-f]{64})?")])] = ""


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


class PutSyncReport(Command, tag="sync_report.put"):
    """Store the sync status of one of the actor's peers.

    A `report` of None means that the peer has stopped syncing.
    """

    group: str
    peer_id: str
    report: SyncReport | None
    after_revision: int  # The report is ignored if the stored report was written after this revision.
    actor: str
