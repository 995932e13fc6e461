"""The sync status that a device reports to the trackers for one group.

Requests, log entries and snapshots all contain these types, so a new field needs a default.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Literal

from msgspec import Meta, Struct

from state_machine.limits import TAG_CHARS_MAX

from .fields import FileName, Message, Revision

# "unwanted" means that the device does not sync the file.
SyncStatus = Literal["done", "fetching", "failed", "unwanted"]
# If several folders of a device sync one file, the status that comes first here counts.
PRECEDENCE: tuple[SyncStatus, ...] = ("failed", "fetching", "done", "unwanted")


class SyncNote(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """The sync status of one file."""

    name: FileName
    sync_status: SyncStatus
    reason: Message = ""  # A reason to show to users, such as an error message.
    tag: Annotated[str, Meta(max_length=TAG_CHARS_MAX)] = (
        ""  # If set, the note is about a mirror that follows this tag.
    )


class SyncSpan(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """The sync status of all files in an inclusive range of `file_id`. A note overrides it."""

    first_file_id: Revision
    last_file_id: Revision
    sync_status: SyncStatus


class SyncReport(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """A device's sync status for the files that its group had at `seen_revision`.

    The status of a file comes from its entry in `notes`, or else from `spans`, or else from `others` and
    `reason`. In `others`, `unwanted` does not apply to files that the peer has announced. With `has_patterns`,
    the device may sync only part of a folder.
    """

    seen_revision: Revision
    notes: tuple[SyncNote, ...] = ()
    others: SyncStatus = "done"
    reason: Message = ""
    has_patterns: bool = False
    spans: tuple[SyncSpan, ...] = ()

    def status_of(self, name: str, file_id: int, *, is_held: bool) -> tuple[SyncStatus, str]:
        """Return the status of a file and its reason. `is_held` says whether the peer has announced the file."""
        for note in self.notes:
            if note.name == name and not note.tag:
                return note.sync_status, note.reason
        for span in self.spans:
            if span.first_file_id <= file_id <= span.last_file_id:
                return span.sync_status, ""
        if self.others == "unwanted" and is_held:
            return "done", ""
        return self.others, self.reason


def notes_bytes(notes: Iterable[tuple[str, str]]) -> int:
    """Return the total size in UTF-8 of (file name, reason) pairs."""
    return sum(len((name + reason).encode("utf-8", "surrogatepass")) for name, reason in notes)
