"""The errors of downloads and reads.

Automatic downloads show an error's `message` as the reason why a share was skipped. That is why some messages
are lowercase fragments.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.errors import OutageError
from peer.manifest_pages import LaterFormatError
from trimaran.errors import (
    ConflictError,
    IntegrityError,
    NoSpaceError,
    NotFoundError,
    TrimaranError,
    UnavailableError,
    UnfinishedError,
)
from trimaran.formatting import format_user
from trimaran.hints import command_line
from trimaran.reports import Entry
from trimaran.version import __version__


def file_unknown() -> TrimaranError:
    return OutageError(
        "The trackers are unreachable or have no quorum, and this device has no cached information about the file.",
        code="cluster-unavailable",
        hint=f"Check the trackers: {command_line('cluster status')}",
    )


def no_token(group: str, had_token: bool, error: TrackerError) -> TrimaranError:
    why = f"the token for {group} has expired" if had_token else f"this device has no token for {group}"
    return UnavailableError(
        f"The trackers are unreachable or have no quorum, and {why}. Nothing was downloaded.",
        code=error.code if error.outcome == "definite" else "cluster-unavailable",
        hint=f"Try again when a tracker is reachable, or ask a member who has it to run: {command_line('send', 'PATH')}",
        details=(error.message,) if error.outcome == "definite" else (),
    )


def stalled(code: str, reason: str) -> TrimaranError:
    return UnfinishedError(reason, code=code, hint="The downloaded data is kept.")


def no_space(folder: Path, what: str) -> TrimaranError:
    return NoSpaceError(
        f"There is not enough space for {what} in {folder}.",
        code="no-space",
        hint="Free disk space and repeat the download, or choose another folder with -o.",
    ).at(folder)


class ShortageError(NoSpaceError):
    """An automatic download would fit if it were `lacking_bytes` smaller."""

    def __init__(self, message: str, code: str, lacking_bytes: int) -> None:
        super().__init__(message, code=code)
        self.lacking_bytes = lacking_bytes


# The codes of `bad_manifest`. Fetching the same manifest again would give the same error.
UNUSABLE_MANIFEST_CODES: Final = ("bad-manifest", "upgrade-needed")


def bad_manifest(file: t.FileView | Entry, error: ValueError) -> TrimaranError:
    if isinstance(error, LaterFormatError):
        # Any editor can claim a later format, so the message also says how to do without that version.
        by_author = f" by {format_user(file.shared_by)}" if isinstance(file, t.FileView) else ""
        go_back = command_line("restore", share_label(file), previous=True)
        return ConflictError(
            f"{share_label(file)} was shared{by_author} with a later release than this one ({__version__}). Nothing was "
            f"written. To receive it, upgrade Trimaran. If there is no later release, an editor can undo it: {go_back}",
            code="upgrade-needed",
        )
    return IntegrityError(
        f"The file list of {share_label(file)} cannot be used: {error}.",
        code="bad-manifest",
        hint="Nothing was written. Ask the member who shared the file to share it again.",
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


class BlockedFileError(NotFoundError):
    """A version is listed, but the content of one of its files was withdrawn."""

    def __init__(self, version: t.FileView | Entry, path: str) -> None:
        shared = f"{share_label(version)}@{version.version}/{path}".removesuffix("/")
        super().__init__(
            f"{shared} can no longer be read, because its content was withdrawn.", code="withdrawn"
        )


def reading_stopped() -> TrimaranError:
    return UnfinishedError("The daemon stopped during the read.", code="unfinished", hint="Read it again.")


def share_label(file: t.FileView | Entry) -> str:
    """Return "GROUP/NAME", or only the name for the share of a send link, which belongs to no group."""
    return f"{file.group}/{file.name}" if file.group else file.name
