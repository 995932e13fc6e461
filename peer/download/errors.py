"""The errors of downloads, as the user reads them: what happened, and what to do next.

The modules of this folder raise them.
"""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Final

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.errors import is_disk_full
from peer.home.records import Copy, Update
from peer.paths import PathError
from trimaran.errors import (
    ConflictError,
    DeniedError,
    Exit,
    IntegrityError,
    NoSpaceError,
    NotFoundError,
    TrimaranError,
    UnavailableError,
    UnfinishedError,
)
from trimaran.formatting import format_count, format_names, format_size
from trimaran.hints import command_line
from trimaran.reports import Entry, State

UNSAFE_PATH: Final = "unsafe path"  # begins the reason for which a follower holds such a file back


def file_unknown() -> TrimaranError:
    return UnavailableError(
        "No tracker is reachable, and this device has no cached information about the file.",
        code="cluster-unavailable",
        hint=f"Check the trackers: {command_line('cluster status')}",
    )


def no_token(group: str, had_token: bool, error: TrackerError) -> TrimaranError:
    why = f"the token for {group} has expired" if had_token else f"this device has no token for {group}"
    return UnavailableError(
        f"No tracker is reachable, and {why}. Nothing was downloaded.",
        code=error.code if error.outcome == "definite" else "cluster-unavailable",
        hint=f"Try again when a tracker is reachable, or ask a member who has it to run: {command_line('send', 'PATH')}",
        details=(error.message,) if error.outcome == "definite" else (),
    )


def bad_name(name: str, error: PathError) -> TrimaranError:
    return IntegrityError(
        f"{name[:300]!r} cannot be the name of a file here: {error.reason}.",
        code="bad-name",
        hint="Nothing was written.",
    )


def unsafe_paths(copy: Copy, shared_by: str, path: str) -> TrimaranError:
    """The message is the reason for which the follower holds the file back."""
    getting = command_line("get", name_of(copy), output=copy.folder, replace=True)
    return DeniedError(
        f"{UNSAFE_PATH} {path!r} can make other programs run code. If you trust {shared_by}: {getting}",
        code="unsafe-path",
    )


def nothing_selected(file: Copy | t.FileView) -> TrimaranError:
    return NotFoundError(
        f"{name_of(file)} has no such file.",
        code="not-selected",
        hint=f"To list its files: {command_line('ls', name_of(file))}",
    )


def target_exists(copy: Copy, paths: list[str]) -> TrimaranError:
    inner = sorted(filter(None, (path.partition("/")[2] for path in paths)))
    return ConflictError(
        f"{copy.path} exists with different content{f' ({format_names(inner)})' if inner else ''}. It was not changed.",
        code="target-exists",
        hint="Overwrite it with --replace (replaced files stay in the trash for 30 days), or choose another folder with -o.",
    )


def in_use(copy: Copy) -> TrimaranError:
    return ConflictError(f"The --exec command for {copy.path} must finish first.", code="in-use")


def is_kept(copy: Copy) -> TrimaranError:
    return ConflictError(
        f"{copy.path} belongs to the replica of {copy.group.name}. Nothing was written.",
        code="kept",
        hint="Choose another folder with -o.",
    )


def not_all_written(copy: Copy) -> TrimaranError:
    return ConflictError(
        f"{format_count(len(copy.conflicts), 'path')} of {name_of(copy)} could not be written. All others are in {copy.path}.",
        code="not-all-written",
        hint="Clear these paths and download it again, or choose a folder on another disk with -o.",
        details=tuple(f"{copy.folder / path}: {why}" for path, why in sorted(copy.conflicts.items())[:50]),
    )


def no_space(copy: Copy, needed_bytes: int, free_bytes: int | None = None) -> TrimaranError:
    free = f" {format_size(free_bytes)} are free." if free_bytes is not None else ""
    return NoSpaceError(
        f"There is not enough space for {format_size(needed_bytes)} at {copy.path}.{free}",
        code="no-space",
        hint="Free disk space and repeat the download, or choose another folder with -o.",
    )


def disk_almost_full() -> TrimaranError:
    """The message is the reason for which the follower holds the file back."""
    return NoSpaceError("the disk is almost full", code="no-space")


def home_almost_full() -> TrimaranError:
    """The message is the reason for which the follower or the replica skips the file."""
    return NoSpaceError("the home's disk is almost full", code="no-space")


def manifest_quota_exceeded(publisher: str, quota_bytes: int) -> TrimaranError:
    """The message is the reason for which the follower or the replica skips the file."""
    return NoSpaceError(
        f"the manifests of {publisher}'s shares would exceed their quota of {format_size(quota_bytes)}; raise it with --quota",
        code="over-quota",
    )


def no_room(trash_bytes: int) -> TrimaranError:
    """The message is the reason for which the follower holds the file back."""
    trash = (
        f"; {format_size(trash_bytes)} of it is in the trash, see: {command_line('trash list')}"
        if trash_bytes
        else ""
    )
    return NoSpaceError(f"it would exceed the group's quota{trash}", code="over-quota")


def of_disk(copy: Copy, update: Update, error: OSError, needed_bytes: int) -> TrimaranError:
    if is_disk_full(error):
        return no_space(copy, needed_bytes)
    if error.errno == errno.EFBIG:
        return DeniedError(
            f"A file of {name_of(copy)} is too large for the file system of {copy.folder}.",
            code="file-too-large",
            hint="Choose a folder on another disk with -o. FAT limits files to less than 4 GiB.",
        )
    if not update.is_begun:
        return DeniedError(
            f"Cannot write to the folder of {copy.path}: {error.strerror}.",
            code="target-unwritable",
            hint="Choose a writable folder with -o.",
        )
    return UnfinishedError(
        f"Cannot write {name_of(copy)} to the disk: {error.strerror}.",
        code="disk-trouble",
        hint="The downloaded data is kept. Try again when the disk works.",
    )


def of_earlier_group(copy: Copy) -> TrimaranError:
    return DeniedError(
        f"The download of {name_of(copy)} belongs to a deleted group, whose name another group now has.",
        code="withdrawn",
        hint=f"Cancel that download: {command_line('transfer cancel', name_of(copy))}",
    )


def bad_manifest(file: Copy | t.FileView | Entry, error: ValueError) -> TrimaranError:
    return IntegrityError(
        f"The manifest of {name_of(file)} cannot be used: {error}.",
        code="bad-manifest",
        hint="Nothing was written. Ask the member who shared the file to share it again.",
    )


def no_download(group: str, name: str, *, is_complete: bool) -> TrimaranError:
    return TrimaranError(
        f"{group}/{name} is complete." if is_complete else f"This device is not downloading {group}/{name}.",
        exit_code=Exit.CONFLICT if is_complete else Exit.NOT_FOUND,
        code="complete" if is_complete else "not-downloading",
        hint=f"To stop sharing it and keep the file: {command_line('unshare', f'{group}/{name}')}"
        if is_complete
        else f"To list the transfers: {command_line('transfer list')}",
    )


# --- a run that ended early -------------------------------------------------------------------------


def not_complete(copy: Copy, update: Update) -> TrimaranError:
    """The download stopped without an error: it was paused, or waits."""
    if update.state is State.PAUSED and not update.reason:
        message = f"{name_of(copy)} was paused by another command. The downloaded data is kept."
        hint = f"To resume: {command_line('transfer resume', name_of(copy))}"
    else:
        message = f"{name_of(copy)} is not complete: {update.reason or update.state.value}."
        hint = "The downloaded data is kept. Repeat the command to resume."
    return UnfinishedError(message, code="unfinished", hint=hint)


def cancelled(copy: Copy) -> TrimaranError:
    return UnfinishedError(
        f"{name_of(copy)} was cancelled by another command. The downloaded data was deleted.",
        code="cancelled",
        hint="Repeat the command to start over.",
    )


def withdrawn(copy: Copy, reason: str) -> TrimaranError:
    return DeniedError(
        f"{name_of(copy)} can no longer be downloaded: {reason}.",
        code="withdrawn",
        hint="The downloaded data is kept until you cancel the download.",
    )


def unexpected(copy: Copy, error: Exception, log_file: Path) -> TrimaranError:
    return TrimaranError(
        f"{name_of(copy)}: unexpected error ({type(error).__name__}).",
        code="unexpected",
        hint=f"The details are in {log_file}. The downloaded data is kept.",
    )


def share_ended(group: str, name: str) -> TrimaranError:
    return UnfinishedError(
        f"{group}/{name} was not verified completely: it is no longer shared, or has a new version.",
        code="unfinished",
        hint=f"To list the transfers: {command_line('transfer list')}",
    )


# --- reading ----------------------------------------------------------------------------------------


def not_readable(group: str, name: str, reason: str) -> TrimaranError:
    return UnfinishedError(
        f"{f'{group}/{name}'.lstrip('/')} cannot be read now: {reason}.",
        code="no-peers",
        hint="Try again when a peer that has it is reachable.",
    )


def no_such_file(entry: Entry) -> TrimaranError:
    return NotFoundError(
        f"{name_of(entry)} has no file {entry.path!r}." if entry.path else f"{name_of(entry)} is a folder.",
        code="no-such-path",
        hint=f"To list its files: {command_line('ls', name_of(entry))}",
    )


def version_gone(group: str, name: str) -> TrimaranError:
    return NotFoundError(
        f"This version of {group}/{name} can no longer be read: it was deleted or removed from the history.",
        code="withdrawn",
        hint=f"To list the group's files: {command_line('ls', group)}",
    )


def read_of_earlier_group(group: str) -> TrimaranError:
    return DeniedError(
        f"This file belongs to a deleted group. Another group now has the name {group}.",
        code="withdrawn",
        hint="Open the file again by its name.",
    )


def too_many_readers(count: int) -> TrimaranError:
    return UnfinishedError(
        f"The daemon is already serving {count} reads.",
        code="busy",
        hint="Try again when one of them has finished.",
    )


def reading_stopped() -> TrimaranError:
    return UnfinishedError("The daemon stopped during the read.", code="unfinished", hint="Read it again.")


def name_of(file: Copy | t.FileView | Entry) -> str:
    """Return the name that people type. The file of a link is in no group."""
    group = file.group.name if isinstance(file, Copy) else file.group
    return f"{group}/{file.name}" if group else file.name
