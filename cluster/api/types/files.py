from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from state_machine.schema.fields import FileName, Number, OptionalVersion
from state_machine.schema.operations import Done, Operation, Page, Route
from state_machine.schema.views import FileResponse, FileView, RemovedView
from state_machine.schema.withdrawals import Withdrawal
from trimaran.structs import FrozenStruct

WithCopies = Annotated[bool, Meta(description="Count the copies of each version")]


class FilesResponse(Page):
    """One page of a group's files, ordered by `file_id`, which is stable across renames.

    `era` changes when the cluster is restored from a snapshot.
    """

    files: list[FileView]
    era: int = 0


@Route("GET", "/v1/groups/{group}/files", role="member", allows_keys=True)
class ListFiles(Operation[FilesResponse]):
    """List the files of a group."""

    group: str
    copies: WithCopies = False


@Route("GET", "/v1/groups/{group}/files/{name}", role="member", allows_keys=True)
class ShowFile(Operation[FileResponse]):
    """Show a file."""

    group: str
    name: str
    version: OptionalVersion = None


class VersionsResponse(Page):
    """One page of a file's retained versions, oldest first. The last version is the current one."""

    versions: list[FileView]


@Route("GET", "/v1/groups/{group}/files/{name}/versions", role="member", allows_keys=True)
class ListVersions(Operation[VersionsResponse]):
    """List the versions of a file."""

    group: str
    name: str
    copies: WithCopies = False
    file_id: Annotated[
        Number, Meta(description="If not 0, list the file with this id, even if it has another name now")
    ] = 0


class WithdrawalProof(FrozenStruct):
    """The cluster's statement that content was withdrawn from the file that had this `name`."""

    name: FileName
    withdrawal: Withdrawal
    signature: str


class WithdrawalsResponse(Page):
    """One page of a file's withdrawals, oldest first. They change together with the file's `withdrawn_revision`."""

    withdrawals: list[WithdrawalProof]


@Route("GET", "/v1/groups/{group}/files/{name}/withdrawals", role="member", allows_keys=True)
class ListWithdrawals(Operation[WithdrawalsResponse]):
    """List the content that was withdrawn from a file."""

    group: str
    name: str
    file_id: Annotated[
        Number, Meta(description="If not 0, list the file with this id, even if it has another name now")
    ] = 0


@Route(
    "POST",
    "/v1/groups/{group}/files/{name}/withdrawals/lost",
    role="member",
    allows_keys=True,
    retry="safe",
    counts_as_change=True,
    body_bytes_max=1 << 20,
)
class ProveWithdrawal(Operation[Done]):
    """Repeat a withdrawal that a restore or a rollback has undone. Any other proof is ignored."""

    group: str
    name: str
    proof: WithdrawalProof


class RemovedFilesResponse(Page):
    """One page of removed files. Admins see all of them, and members see the files removed since they joined.

    `era` changes when the cluster is restored from a snapshot.
    """

    files: list[RemovedView]
    era: int


@Route("GET", "/v1/groups/{group}/removed", role="member", allows_keys=True)
class ListRemoved(Operation[RemovedFilesResponse]):
    """List the removed files that can still be restored."""

    group: str
    file_id: Annotated[Number, Meta(description="If nonzero, lists only this file")] = 0
