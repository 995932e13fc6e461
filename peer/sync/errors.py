"""The errors of `get`, `share` and synced folders that are raised in several places or have long texts.

The sync status shows only an error's `message`.
"""

from __future__ import annotations

import errno
from pathlib import Path

from cluster.api import types as t
from peer.download.errors import no_space
from peer.errors import is_disk_full
from peer.home.records import FolderConfig, GetRequest, ShareRequest, WorkingCopy
from peer.paths import PathError, check_name, path_in_share
from peer.sharing.fetcher import NO_PEER_ONLINE
from trimaran.errors import (
    ConflictError,
    DeniedError,
    IntegrityError,
    NotFoundError,
    TrimaranError,
    UnfinishedError,
)
from trimaran.formatting import format_count, format_names, format_user
from trimaran.hints import command_line, shell_line
from trimaran.reports import FolderOptions


def require_file_name(name: str) -> None:
    """Raise `IntegrityError` unless a share's name, which a member chose, can be the name of a file."""
    try:
        check_name(name)
    except PathError as error:
        message = f"{name[:300]!r} cannot be the name of a file here: {error.reason}."
        raise IntegrityError(message, code="bad-name", hint="Nothing was written.") from error


def unsafe_path_message(pattern: str) -> str:
    """Explain why an unsafe path was skipped, and how to accept it. `pattern` matches the path."""
    option = shell_line("--allow-unsafe", pattern)
    return f"it can make other programs run code. If you trust the group, repeat `sync add` with {option}"


def nothing_selected(shared: str) -> TrimaranError:
    """Return the error for patterns that match no file of the share GROUP/NAME."""
    hint = f"To list its files: {command_line('ls', shared)}"
    return NotFoundError(f"{shared} has no such file.", code="not-selected", hint=hint)


def target_exists(copy: WorkingCopy, paths: list[str]) -> TrimaranError:
    """Return the error for a download that would overwrite local files, naming the index `paths` if any."""
    inner = sorted(filter(None, map(path_in_share, paths)))
    named = f" ({format_names(inner)})" if inner else ""
    return ConflictError(
        f"{copy.path} exists with different content{named}. It was not changed.",
        code="target-exists",
        hint="Overwrite it with --replace (replaced files stay in the trash for 30 days), or choose another folder with -o.",
    )


def folder_missing(copy: WorkingCopy) -> TrimaranError:
    return UnfinishedError(
        f"{copy.storage_root} is missing, or its disk is unmounted.", code="directory-missing"
    )


def not_all_written(copy: WorkingCopy, count: int) -> TrimaranError:
    hint = "Clear these paths and download it again, or choose a folder on another disk with -o."
    if {issue.code for issue in copy.issues.values()} == {"unstorable"}:
        hint = "Ask an editor of the group to rename or replace them."
    return ConflictError(
        f"{format_count(count, 'path')} of {copy.label} could not be written. All others are in {copy.path}.",
        code="not-all-written",
        hint=hint,
        details=tuple(
            f"{copy.parent / path}: {issue.message}" for path, issue in sorted(copy.issues.items())[:50]
        ),
    )


def translate_disk_error(copy: WorkingCopy, error: OSError, *, has_begun: bool) -> TrimaranError:
    """Return the error to show for a disk error during a download.

    `has_begun` says whether pieces have been requested, in which case the download can be resumed.
    """
    if is_disk_full(error):
        return no_space(copy.storage_root, copy.label)
    if error.errno == errno.EFBIG:
        return DeniedError(
            f"A file of {copy.label} is too large for the file system of {copy.parent}.",
            code="file-too-large",
            hint="Choose a folder on another disk with -o. FAT limits files to less than 4 GiB.",
        )
    if not has_begun:
        return DeniedError(
            f"Cannot write to the folder of {copy.path}: {error.strerror}.",
            code="target-unwritable",
            hint="Choose a writable folder with -o.",
        )
    return UnfinishedError(
        f"Cannot write {copy.label} to the disk: {error.strerror}.",
        code="disk-trouble",
        hint="The downloaded data is kept. Try again when the disk works.",
    )


def no_download(group: str, name: str, *, is_complete: bool) -> TrimaranError:
    """Return the error for pausing, resuming or cancelling a download that does not exist."""
    if is_complete:
        hint = f"To stop sharing it and keep the file: {command_line('unshare', f'{group}/{name}')}"
        return ConflictError(f"{group}/{name} is complete.", code="complete", hint=hint)
    return NotFoundError(
        f"This device is not downloading {group}/{name}.",
        code="not-downloading",
        hint=f"To list the transfers: {command_line('transfer list')}",
    )


def paused(copy: WorkingCopy) -> TrimaranError:
    return UnfinishedError(
        f"{copy.label} was paused by another command. The downloaded data is kept.",
        code="unfinished",
        hint=f"To resume: {command_line('transfer resume', copy.label)}",
    )


def gave_up(copy: WorkingCopy, reason: str) -> TrimaranError:
    """Return the error for a `get` that has waited too long for a peer."""
    if not copy.staging:
        hint = "Try again when a device that has it is reachable. Nothing was written."
        return UnfinishedError(
            f"{copy.label} cannot be downloaded now: {reason}.", code="no-peers", hint=hint
        )
    hint = "The downloaded data is kept. Repeat the command to resume."
    return UnfinishedError(f"{copy.label} is not complete: {reason}.", code="unfinished", hint=hint)


def with_advice(copy: WorkingCopy, reason: str) -> str:
    """Extend the reason why a download waits, if no peer has the content but the target path may have it."""
    is_requested = isinstance(copy.request, GetRequest)
    if reason == NO_PEER_ONLINE and is_requested and copy.base is None and copy.exists():
        # Only the user may offer the content of an existing file to the group.
        return f"{reason}. If {copy.path} has the same content, cancel the download and share it again"
    return reason


def cancelled(copy: WorkingCopy) -> TrimaranError:
    return UnfinishedError(
        f"{copy.label} was cancelled by another command. The downloaded data was deleted.",
        code="cancelled",
        hint="Repeat the command to start over.",
    )


def withdrawn(copy: WorkingCopy, reason: str) -> TrimaranError:
    return DeniedError(
        f"{copy.label} is no longer available: {reason}.",
        code="withdrawn",
        hint="Downloaded data is kept until you cancel the download.",
    )


def _forced_share(copy: WorkingCopy) -> str:
    """Return the `share --force` command, with the exclusions of the rejected request, which are not saved."""
    command = command_line("share", copy.path, group=copy.group.name, name=copy.name, force=True)
    exclude = copy.request.exclude if isinstance(copy.request, ShareRequest) else ()
    return " ".join([command, *FolderOptions(exclude=exclude).flags()])


def stale_copy(copy: WorkingCopy, head: t.FileView, *, is_own_work: bool) -> TrimaranError:
    """Return the error for publishing files that may lack changes in the head.

    `is_own_work` means that those changes are the user's own, such as a rollback.
    """
    is_part = copy.base is not None and copy.base.version_id == head.version_id
    why = "Your copy has only a part of version" if is_part else "The group now has version"
    if copy.base is None:
        download = command_line("get", copy.label, output="DIR")
        merge = f"To keep both, run `{download}`, repeat your changes there, and share that."
    else:
        merge = f"To download it and move your changes to the trash, run `{copy.update_command}`."
    remedies = [merge, f"To overwrite the group's version with yours, run `{_forced_share(copy)}`."]
    if is_own_work and not is_part:
        remedies.reverse()
    return ConflictError(
        f"{why} {head.version}, by {format_user(head.shared_by)}. Nothing was shared, because your copy could undo changes in it.",
        code="stale-copy",
        hint=" ".join(remedies),
    )


def withdrawn_before_restore(copy: WorkingCopy) -> TrimaranError:
    message = "the trackers have lost this version, and it may have withdrawn files"
    return ConflictError(f"{message}; to share it anyway: {_forced_share(copy)}", code="ahead")


def maybe_withdrawn(folder: FolderConfig) -> TrimaranError:
    return ConflictError(
        "the last version from this device may have been withdrawn; remove the files that must not be "
        f"shared again, and then run `{command_line('sync remove', folder.target, folder.path)}` "
        f"and `{command_line('sync add', folder.target, folder.path)}`",
        code="maybe-withdrawn",
    )


def name_in_use(copy: WorkingCopy) -> TrimaranError:
    """Return the transient error for a rename whose target another working copy is about to vacate."""
    return UnfinishedError(
        f"not renamed from {copy.top} yet: another file or folder has to give up the name", code="name-in-use"
    )


def not_renamed(copy: WorkingCopy, error: OSError | TrimaranError) -> TrimaranError:
    """Wrap the error that kept a working copy from taking its share's new name."""
    if isinstance(error, FileExistsError):
        why = "another file has the old or the new name"
    elif isinstance(error, OSError):
        why = str(error.strerror)
    elif error.code == "name-in-use":
        return error
    else:
        why = f"{copy.name!r} is an unsafe path" if error.code == "unsafe-path" else error.message
    return ConflictError(f"not renamed from {copy.top}: {why}", code="rename-blocked")


def already_synced(path: Path, other: FolderConfig) -> TrimaranError:
    return ConflictError(
        f"{path} overlaps {other.path}, which is synced with {other.target}. Nothing was changed.",
        code="already-synced",
        hint=f"Choose another folder, or first stop syncing that one: {command_line('sync remove', other.target, other.path)}",
    )


def move_target_exists(folder: FolderConfig, path: str) -> TrimaranError:
    return ConflictError(
        f"{path} belongs to another shared file or folder, or differs from {folder.path}. Nothing was changed.",
        code="target-exists",
        hint=f"Choose a new path or an exact copy. To merge the files, add that path after `{command_line('sync remove', folder.target, folder.path)}`.",
    )


def cannot_move(folder: FolderConfig, path: str, reason: str | None) -> TrimaranError:
    return ConflictError(
        f"{folder.path} cannot be moved to {path}: {reason}. Nothing was changed.",
        code="cannot-move",
        hint="For another disk, copy the folder there with `cp -a`, and repeat this command.",
    )


def contains_synced_folder(folder: FolderConfig, nested: WorkingCopy) -> TrimaranError:
    return ConflictError(
        f"{folder.path} contains the synced folder of {nested.label}. Nothing was changed.",
        code="cannot-move",
        hint=f"Run `{command_line('sync remove', nested.label)}` first, and add it again afterwards.",
    )
