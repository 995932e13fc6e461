"""The errors of downloads and reads.

Automatic downloads show an error's `message` as the reason why a share was skipped. That is why some messages
are lowercase fragments.
"""

from __future__ import annotations

from pathlib import Path

from cluster.api import types as t
from cluster.client.errors import TrackerError
from trimaran.errors import (
    DeniedError,
    IntegrityError,
    NoSpaceError,
    NotFoundError,
    TrimaranError,
    UnavailableError,
    UnfinishedError,
)
from trimaran.formatting import format_size
from trimaran.hints import command_line
from trimaran.reports import Entry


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


def stalled(code: str, reason: str) -> TrimaranError:
    return UnfinishedError(reason, code=code, hint="The downloaded data is kept.")


def no_space(folder: Path, needed_bytes: int, free_bytes: int | None = None) -> TrimaranError:
    free = f" {format_size(free_bytes)} are free." if free_bytes is not None else ""
    return NoSpaceError(
        f"There is not enough space for {format_size(needed_bytes)} in {folder}.{free}",
        code="no-space",
        hint="Free disk space and repeat the download, or choose another folder with -o.",
    )


class ShortageError(NoSpaceError):
    """An automatic download would fit if it were `lacking_bytes` smaller."""

    def __init__(self, message: str, code: str, lacking_bytes: int) -> None:
        super().__init__(message, code=code)
        self.lacking_bytes = lacking_bytes


def disk_almost_full(lacking_bytes: int) -> TrimaranError:
    message = f"there is not enough disk space; free some, for example with `{command_line('trash empty')}`"
    return ShortageError(message, "no-space", lacking_bytes)


def home_almost_full() -> TrimaranError:
    return NoSpaceError("the home's disk is almost full", code="no-space")


def manifest_quota_exceeded(publisher: str, quota_bytes: int) -> TrimaranError:
    return NoSpaceError(
        f"the manifests of {publisher}'s shares would exceed their quota of {format_size(quota_bytes)}; raise it with --quota",
        code="over-quota",
    )


def too_many_pieces(publisher: str) -> TrimaranError:
    return NoSpaceError(
        f"the versions that {publisher} has published are too large in total; remove some of them, or download this one with `get`",
        code="over-quota",
    )


def too_little_memory(needed_bytes: int) -> TrimaranError:
    return NoSpaceError(
        f"it has so many files that syncing it needs a device with {format_size(needed_bytes)} of memory",
        code="over-quota",
    )


def over_quota(trash_bytes: int, lacking_bytes: int) -> TrimaranError:
    trash = (
        f"; {format_size(trash_bytes)} of it is in the trash, see: {command_line('trash list')}"
        if trash_bytes
        else ""
    )
    return ShortageError(f"it would exceed the group's quota{trash}", "over-quota", lacking_bytes)


def bad_manifest(file: t.FileView | Entry, error: ValueError) -> TrimaranError:
    return IntegrityError(
        f"The manifest of {share_label(file)} cannot be used: {error}.",
        code="bad-manifest",
        hint="Nothing was written. Ask the member who shared the file to share it again.",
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
        f"{share_label(entry)} has no file {entry.path!r}."
        if entry.path
        else f"{share_label(entry)} is a folder.",
        code="no-such-path",
        hint=f"To list its files: {command_line('ls', share_label(entry))}",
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


def share_label(file: t.FileView | Entry) -> str:
    """Return "GROUP/NAME", or only the name for the share of a send link, which belongs to no group."""
    return f"{file.group}/{file.name}" if file.group else file.name
