"""The errors of downloads, as the user reads them: what happened, and what to do next.

The modules of this folder raise them.
"""

from __future__ import annotations

from pathlib import Path

from cluster.api import types as t
from peer.home.state_db import ShareRecord
from peer.manifest import ManifestError
from peer.paths import PathError
from trimaran.errors import (
    ConflictError,
    DeniedError,
    Exit,
    IntegrityError,
    TrimaranError,
    UnavailableError,
    UnfinishedError,
)
from trimaran.hints import command_line
from trimaran.reports import State


def file_unknown() -> TrimaranError:
    return UnavailableError(
        "No tracker answers, and this peer does not know the file yet.",
        code="cluster-unavailable",
        hint=f"Look at the nodes with: {command_line('cluster status')}",
    )


def bad_name(name: str, error: PathError) -> TrimaranError:
    return IntegrityError(
        f"{name[:300]!r} cannot be the name of a file here: {error.reason}.",
        code="bad-name",
        hint="Nothing was written.",
    )


def obeyed(file: t.FileView, path: str, folder: Path) -> TrimaranError:
    """The message is the reason for which the follower holds the file back."""
    getting = command_line("get", name_of(file), output=folder, replace=True)
    return DeniedError(
        f"other programs obey {path!r}. If you trust {file.shared_by} with this machine: {getting}",
        code="obeyed-name",
    )


def of_earlier_group(record: ShareRecord) -> TrimaranError:
    return DeniedError(
        f"{name_of(record)} was begun in a group that is deleted. Another group has its name.",
        code="withdrawn",
        hint=f"Give that download up: {command_line('cancel', name_of(record))}",
    )


def bad_manifest(file: t.FileView, error: ManifestError) -> TrimaranError:
    return IntegrityError(
        f"The manifest of {name_of(file)} cannot be used: {error}.",
        code="bad-manifest",
        hint="Nothing was written. Ask the member who shared the file to share it again.",
    )


def no_peers(file: t.FileView, reason: str, clock_error: str) -> TrimaranError:
    if clock_error:
        reason += f". Also, {clock_error}"
    return UnfinishedError(
        f"{name_of(file)} cannot be fetched now: {reason}.",
        code="no-peers",
        hint="Set this machine's clock right, then get it again. Nothing was written."
        if clock_error
        else "Get it again when a peer that has it can be reached. Nothing was written.",
    )


def no_download(group: str, name: str, *, is_complete: bool) -> TrimaranError:
    return TrimaranError(
        f"{group}/{name} is complete." if is_complete else f"This peer has no download {group}/{name}.",
        exit_code=Exit.CONFLICT if is_complete else Exit.NOT_FOUND,
        code="complete" if is_complete else "not-downloading",
        hint=f"To remove its row and keep the file: {command_line('unshare', f'{group}/{name}')}"
        if is_complete
        else f"See what it has with: {command_line('ps')}",
    )


def downloading_elsewhere(record: ShareRecord) -> TrimaranError:
    path = Path(record.path)
    return ConflictError(
        f"{name_of(record)} was begun at {path} and is not complete. Nothing was changed.",
        code="downloading-elsewhere",
        hint=f"Give that download up with `{command_line('cancel', name_of(record))}`, or continue it: "
        f"{command_line('get', name_of(record), output=path.parent)}",
    )


def downloading_whole(file: t.FileView) -> TrimaranError:
    return ConflictError(
        f"{name_of(file)} is being downloaded as a whole. Nothing was changed.",
        code="downloading-elsewhere",
        hint=f"Look at it with: {command_line('ps')}",
    )


def selection_not_written(file: t.FileView, reason: str) -> TrimaranError:
    return UnfinishedError(
        f"The disk does not take files of {name_of(file)}: {reason}.",
        code="disk-trouble",
        hint="What was fetched is kept. Get it again when the disk works.",
    )


# --- a run that ended early -------------------------------------------------------------------------


def not_complete(record: ShareRecord) -> TrimaranError:
    """The download stopped without an error: it was paused, or waits."""
    if record.state is State.PAUSED and not record.reason:
        message = f"{name_of(record)} was paused by another command; what was fetched is kept."
        hint = f"Get it again, or continue with: {command_line('resume', name_of(record))}"
    else:
        message = f"{name_of(record)} is not complete: {record.reason or record.state.value}."
        hint = "What was fetched is kept. Get it again to continue."
    return UnfinishedError(message, code="unfinished", hint=hint)


def cancelled(record: ShareRecord) -> TrimaranError:
    return UnfinishedError(
        f"{name_of(record)} was cancelled by another command; its unfinished part is deleted.",
        code="cancelled",
        hint="Get it again to start from the beginning.",
    )


def replaced(record: ShareRecord) -> TrimaranError:
    return UnfinishedError(
        f"{name_of(record)} has a new version, and no peer has the one that was being fetched.",
        code="replaced",
        hint="Get it again for the new version: what is the same in both is not fetched twice.",
    )


def withdrawn(record: ShareRecord, reason: str) -> TrimaranError:
    return DeniedError(
        f"{name_of(record)} cannot be fetched any more: {reason}.",
        code="withdrawn",
        hint="What was fetched is kept until you cancel it.",
    )


def disk_failed(record: ShareRecord, reason: str) -> TrimaranError:
    return UnfinishedError(
        f"The disk does not take {name_of(record)}: {reason}.",
        code="disk-trouble",
        hint="What was fetched is kept. Get it again when the disk works.",
    )


def unexpected(record: ShareRecord, reason: str, log_file: Path) -> TrimaranError:
    return TrimaranError(
        f"{name_of(record)}: {reason}.",
        code="unexpected",
        hint=f"The details are in {log_file}; what was fetched is kept.",
    )


def other_download_ended() -> TrimaranError:
    return UnfinishedError(
        "The other download of the same content ended early.",
        code="unfinished",
        hint="Get it again to continue.",
    )


# --- verification -----------------------------------------------------------------------------------


def verifying_already(record: ShareRecord) -> TrimaranError:
    return ConflictError(
        f"{name_of(record)} is being verified already.",
        code="verifying",
        hint=f"Look at it with: {command_line('ps')}",
    )


def verification_interrupted(record: ShareRecord) -> TrimaranError:
    return UnfinishedError(
        f"{name_of(record)} was not verified completely: another command needed it.",
        code="unfinished",
        hint=f"Verify it again with: {command_line('verify', name_of(record))}",
    )


def share_ended(group: str, name: str) -> TrimaranError:
    return UnfinishedError(
        f"{group}/{name} was not verified completely: it is no longer shared, or has a new version.",
        code="unfinished",
        hint=f"See what this peer has with: {command_line('ps')}",
    )


def name_of(file: ShareRecord | t.FileView) -> str:
    """Return the name that people type. The file of a link is in no group."""
    return f"{file.group}/{file.name}" if file.group else file.name
