"""The thresholds at which local changes look like an accident. docs/decisions/accidents.md has the reasons."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from peer.home.records import Tally

MASS_DELETION_FILES_MIN: Final = 10  # Losing fewer files is ordinary work, whatever their size.
# Files that have arrived within the window count only if this many are lost at once.
NEW_FILES_MIN: Final = 100
WINDOW_MINUTES: Final = 60


def recent_tallies(tallies: Iterable[Tally], minute: int) -> list[Tally]:
    # A time far in the future comes from a wrong clock, and would never expire.
    return [tally for tally in tallies if abs(minute - tally.minute) <= WINDOW_MINUTES]


def is_mass_loss(earlier: Tally, new: Tally, files_left: int) -> bool:
    """Whether `new` changes lose most files, alone or together with the `earlier` ones of the window.

    `files_left` counts the files after all these changes, including the emptied ones. The files that have arrived
    within the window offset the loss, so that an inbox can be worked off.
    """
    total = earlier + new
    lost_at_once = new.deleted + max(0, new.emptied)
    lost_in_window = total.deleted + max(0, total.emptied) - max(0, total.received)
    intact = max(0, files_left - max(0, total.emptied, new.emptied))
    lost = max(lost_in_window, lost_at_once if lost_at_once >= NEW_FILES_MIN else 0)
    return is_mass_deletion(intact + lost, intact)


def is_mass_revert(total: Tally) -> bool:
    """Whether many files have gone back. A backup differs only in recent work, so their share is irrelevant."""
    return total.reverted >= MASS_DELETION_FILES_MIN


def is_mass_deletion(files_before: int, files_after: int) -> bool:
    """Whether many files are lost, and less than 40 % remain.

    The totals are compared, so renaming files or rotating checkpoints loses nothing. The limit is below one
    half, because the deletion of the older of two checkpoints may be published on its own.
    """
    return files_before - files_after >= MASS_DELETION_FILES_MIN and 5 * files_after < 2 * files_before
