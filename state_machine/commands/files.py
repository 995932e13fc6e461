from __future__ import annotations

from typing import Annotated

from msgspec import Meta
from msgspec.structs import force_setattr

from state_machine import limits
from state_machine.cluster_version import CLUSTER_VERSION_1_3
from state_machine.schema.fields import (
    FILE_EDITORS,
    KIND,
    FileName,
    InRequest,
    MachineId,
    ManifestId,
    Message,
    Number,
    TagName,
    Version,
)
from state_machine.schema.lineage import Lineage, Stamp
from state_machine.schema.operations import Done, Operation, Route
from state_machine.schema.timestamps import Milliseconds
from state_machine.schema.views import FileResponse
from state_machine.schema.withdrawals import Digests, Withdrawal

from .base import Command

FileSize = Annotated[int, Meta(ge=0, le=limits.FILE_SIZE_BYTES_MAX)]
PieceCount = Annotated[int, Meta(ge=0, le=limits.PIECES_PER_FILE_MAX)]
PieceSize = Annotated[int, Meta(ge=limits.PIECE_BYTES_MIN, le=limits.PIECE_BYTES_MAX)]
ExpectedVersionId = Annotated[
    Number | None, Meta(description="The current version, for an automatic removal")
]
RemovedFileId = Annotated[Number | None, Meta(description="Chooses among removed files with the same name")]
# A request may list every version of a history, including those of access keys.
RedundantStamps = Annotated[
    tuple[Stamp, ...],
    Meta(max_length=limits.HISTORY_PER_FILE_MAX + limits.KEY_HISTORY_PER_FILE_MAX),
]


@Route("PUT", "/v1/groups/{group}/files/{name}", allows_keys=True, body_bytes_max=96 << 10)
class PublishVersion(Command, Operation[FileResponse], tag="version.publish"):
    """Share a new file, or with `replace` publish a new version of a file.

    A nonzero `parent_id` makes the request a compare-and-set: it is rejected unless `parent_id` is the
    `version_id` of the current version. Versions that a file watcher published (`is_automatic`) are pruned by age.
    For 30 days, that applies to the versions of a folder only if their author lists them in `redundant_stamps`,
    newest first. Only the first 1,000 are used.
    `machine` is the id of the publisher's device. A replica on that device is never sufficient as the only
    replica of the version. `editors` applies only if the request creates the file. `is_restore` marks a version
    that brings back earlier content, and affects only how the history is displayed.

    `lineage` lists the versions whose changes this one includes. The default is those of the current version. It
    must end with the stamp that the new version gets. An access key cannot include versions that were lost in a
    restore of the cluster.

    If `withdrawn_revision` is given, it must equal that of the current version. A publisher that builds on an earlier
    version thereby avoids listing its content again just after it was withdrawn.

    The response is the version that this request created, or the current version if it has the same manifest and
    includes as much. A request with a `message` always creates a version if the current one `is_automatic`.
    """

    group: str
    name: str
    kind: KIND
    size_bytes: Annotated[int, InRequest(FileSize)]
    pieces: Annotated[int, InRequest(PieceCount)]
    piece_bytes: Annotated[int, InRequest(PieceSize)]
    manifest_id: Annotated[str, InRequest(ManifestId)]
    replace: bool = False
    actor: str = ""
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0
    parent_id: Annotated[int | None, InRequest(Number | None)] = None
    message: Annotated[str, InRequest(Message)] = ""
    is_automatic: bool = False
    machine: Annotated[str, InRequest(MachineId)] = ""
    is_busy: bool = False
    editors: FILE_EDITORS = "owner"
    lineage: Lineage | None = None
    withdrawn_revision: Annotated[int | None, InRequest(Number | None)] = None
    redundant_stamps: Annotated[
        tuple[Stamp, ...], Meta(max_length=limits.REDUNDANT_STAMPS_MAX), InRequest(RedundantStamps)
    ] = ()
    is_restore: bool = False

    def __post_init__(self) -> None:
        # The format of the log has no longer list. An omitted version is only pruned later.
        force_setattr(self, "redundant_stamps", self.redundant_stamps[: limits.REDUNDANT_STAMPS_MAX])


@Route("POST", "/v1/groups/{group}/files/{name}/versions", allows_keys=True)
class RevertFile(Command, Operation[FileResponse], tag="file.revert"):
    """Publish the content of an earlier version as a new version. An online peer must have that content."""

    group: str
    name: str
    version: Annotated[int, InRequest(Version)]
    message: Annotated[str, InRequest(Message)] = ""
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("DELETE", "/v1/groups/{group}/files/{name}/versions/{version}")
class RemoveVersion(Command, Operation[Done], tag="version.remove"):
    """Remove an earlier version without recording its content. Its author, the file's owner and admins may do this."""

    group: str
    name: str
    version: Annotated[int, InRequest(Number)]
    actor: str = ""
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


@Route("POST", "/v1/groups/{group}/files/{name}/withdrawals", body_bytes_max=1 << 20)
class WithdrawContent(Command, Operation[Done], tag="content.withdraw"):
    """Record content that devices must not publish in a file again, and optionally remove the version that had it.

    `head_id` must be the `version_id` of the current version, so that no version with that content has appeared since
    the caller looked. A nonzero `version` is removed, which its author, the file's owner and admins may do. Without it,
    the caller must be an editor. Only the file's owner and admins may set `is_enforced`. `has_unread` says that the
    caller could not read every listed version.
    """

    min_cluster_version = CLUSTER_VERSION_1_3

    group: str
    name: str
    head_id: Annotated[int, InRequest(Number)]
    digests: Annotated[bytes, InRequest(Digests)] = b""
    version: Annotated[int, InRequest(Number)] = 0
    is_enforced: bool = False
    has_unread: bool = False
    actor: str = ""
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


@Route("POST", "/v1/groups/{group}/files/{name}/readmissions", allows_keys=True, body_bytes_max=1 << 20)
class ReadmitContent(Command, Operation[Done], tag="content.readmit"):
    """Let withdrawn content be published in a file again. Its editors may do this. Unknown digests are ignored."""

    min_cluster_version = CLUSTER_VERSION_1_3

    group: str
    name: str
    digests: Annotated[bytes, InRequest(Digests)]
    actor: str = ""
    at_ms: Milliseconds = 0


class RepeatWithdrawal(Command, tag="content.repeat_withdrawal"):
    """Repeat a withdrawal that a restore or a rollback has undone. The proposer has verified a device's proof of it."""

    min_cluster_version = CLUSTER_VERSION_1_3

    group: str
    name: str
    withdrawal: Withdrawal
    at_ms: Milliseconds
    token_expiry_ms: Milliseconds


@Route("POST", "/v1/groups/{group}/files/{name}/rename")
class RenameFile(Command, Operation[FileResponse], tag="file.rename"):
    """Rename a file. Its id, history and swarms move with it.

    Its owner and admins may do this, and every member who may write if its `editors` are `all`.
    """

    group: str
    name: str
    new_name: Annotated[str, InRequest(FileName)]
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("PUT", "/v1/groups/{group}/files/{name}/editors")
class SetFileEditors(Command, Operation[FileResponse], tag="file.editors"):
    """Choose who may publish versions of a file: its `owner` and the admins, or `all` members who may write.

    The file's owner and admins may do this. An editor cannot remove the versions of others.
    """

    group: str
    name: str
    editors: FILE_EDITORS
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("PUT", "/v1/groups/{group}/files/{name}/tags/{tag}", allows_keys=True)
class SetTag(Command, Operation[FileResponse], tag="file.tag"):
    """Create, move or delete a tag. A tagged version is never pruned.

    The request is a compare-and-set: unless the tag names `version` already, it must name the version `expected`. For
    both, 0 means that the tag does not exist. The file's editors may create tags. Its owner, admins, access keys and the
    member who has set a tag may move and delete it. An access key may tag only a version that is on a replica, or has
    a tag already, because its device may be gone in a moment. The response is the current version.
    """

    min_cluster_version = CLUSTER_VERSION_1_3

    group: str
    name: str
    tag: Annotated[str, InRequest(TagName)]
    version: Annotated[int, InRequest(Number)]
    expected: Annotated[int, InRequest(Number)] = 0
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("DELETE", "/v1/groups/{group}/files/{name}")
class RemoveFile(Command, Operation[Done], tag="file.remove"):
    """Remove a file from the group. Its owner and admins may do this."""

    group: str
    name: str
    actor: str = ""
    at_ms: Milliseconds = 0
    token_expiry_ms: Milliseconds = 0


@Route("POST", "/v1/groups/{group}/removed/{name}")
class RestoreFile(Command, Operation[FileResponse], tag="file.restore"):
    """Restore a removed file with its history. Only admins may do this.

    `file_id` selects among removed files with the same name. The default is the most recently removed file.
    """

    group: str
    name: str
    file_id: Annotated[int | None, InRequest(RemovedFileId)] = None
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("DELETE", "/v1/groups/{group}/removed/{name}")
class PurgeFile(Command, Operation[Done], tag="file.purge"):
    """Delete a removed file from the replicas now.

    `file_id` is required if several removed files have this name.
    """

    group: str
    name: str
    actor: str = ""
    at_ms: Milliseconds = 0
    file_id: Annotated[int | None, InRequest(RemovedFileId)] = None


class SweepFiles(Command, tag="sweep.files"):
    """Remove some files of a deleted group. Does nothing if the group is not marked as deleted."""

    group: str
    names: tuple[str, ...]
