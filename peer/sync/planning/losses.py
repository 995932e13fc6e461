"""The thresholds at which local changes look like an accident. docs/design/sync.md has the reasons."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from peer.home.records import Tally

# Losing fewer files, and fewer bytes, is ordinary work.
MASS_DELETION_FILES_MIN: Final = 10
MASS_DELETION_BYTES_MIN: Final = 32 << 20
WINDOW_MINUTES: Final = 60


def recent_tallies(tallies: Iterable[Tally], minute: int) -> list[Tally]:
    # A time far in the future comes from a wrong clock, and would never expire.
    return [tally for tally in tallies if abs(minute - tally.minute) <= WINDOW_MINUTES]


def net_loss(tallies: Iterable[Tally]) -> Tally:
    """Sum up consecutive tallies. New files offset only the losses before them, because they can be lost in turn."""
    total = Tally()
    for tally in tallies:
        emptied = max(0, total.emptied + tally.emptied)
        total = Tally(
            deleted=max(-emptied, total.deleted + tally.deleted - max(0, tally.received)),
            emptied=emptied,
            reverted=total.reverted + tally.reverted,
            deleted_bytes=max(0, total.deleted_bytes + tally.deleted_bytes),
        )
    return total


def can_combine(earlier: Tally, later: Tally) -> bool:
    """Whether the sum of two tallies can stand for both in `net_loss`. A gain would hide a later loss."""
    has_gain = earlier.received > 0 or min(earlier.deleted, earlier.emptied, earlier.deleted_bytes) < 0
    has_loss = max(later.deleted, later.emptied, later.deleted_bytes) > 0
    return earlier.minute == later.minute and not (has_gain and has_loss)


def is_mass_loss(loss: Tally, files_left: int, bytes_left: int) -> bool:
    """Whether a `net_loss` is most of a folder's files, or most of its bytes. `files_left` includes the emptied ones."""
    if loss.deleted_bytes >= MASS_DELETION_BYTES_MIN and _is_most(loss.deleted_bytes, bytes_left):
        return True
    intact = max(0, files_left - loss.emptied)
    return is_mass_deletion(intact + loss.deleted + loss.emptied, intact)


def is_mass_revert(total: Tally) -> bool:
    """Whether many files have gone back. A backup differs only in recent work, so their share is irrelevant."""
    return total.reverted >= MASS_DELETION_FILES_MIN


def is_mass_deletion(files_before: int, files_after: int) -> bool:
    """Whether many files are lost, and most of them. The totals are compared, so renaming files loses nothing."""
    lost = files_before - files_after
    return lost >= MASS_DELETION_FILES_MIN and _is_most(lost, files_after)


def _is_most(lost: int, left: int) -> bool:
    """Whether less than 40 % is left. One half would not do, because the older of two checkpoints may go on its own."""
    return 5 * left < 2 * (lost + left)
