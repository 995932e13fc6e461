"""The sync status that a device reports to the trackers for one group.

Log entries and snapshots contain these types, so new fields must be appended with a default.

The status of a file comes from the first of these that covers it: a note, a span, or `others`. A file id is
the revision of the file's first version.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from msgspec import Struct

# "unwanted" means that the device does not sync the file.
SyncStatus = Literal["done", "fetching", "failed", "unwanted"]


class SyncNote(Struct, frozen=True, array_like=True, gc=False):
    """The sync status of one file."""

    name: str
    sync_status: SyncStatus
    reason: str  # A reason to show to users, such as an error message.


class SyncSpan(Struct, frozen=True, array_like=True, gc=False):
    """The sync status of all files in an inclusive range of file ids. A note overrides it."""

    first_file_id: int
    last_file_id: int
    sync_status: SyncStatus


class SyncReport(Struct, frozen=True, array_like=True, gc=False):
    """A device's sync status for the files that its group had at `seen_revision`."""

    seen_revision: int
    notes: tuple[SyncNote, ...] = ()
    # The status of the files that no note or span covers. With "unwanted", a file that the device has still
    # counts as done.
    others: SyncStatus = "done"
    reason: str = ""  # The reason for `others`.
    has_patterns: bool = False  # The device filters by path, so it may sync only part of a folder.
    spans: tuple[SyncSpan, ...] = ()


def notes_bytes(notes: Iterable[tuple[str, str]]) -> int:
    """Return the total size in UTF-8 of (file name, reason) pairs."""
    return sum(len((name + reason).encode("utf-8", "surrogatepass")) for name, reason in notes)
