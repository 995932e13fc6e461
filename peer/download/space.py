"""Free space checks for downloads."""

from __future__ import annotations

import shutil
import sys
import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from peer.download import errors
from peer.home.records import GroupKey
from peer.manifest import FileEntry
from peer.storage.history import History
from peer.storage.rows import TrashRow
from peer.storage.staging import staged_bytes
from peer.storage.store import Store
from peer.storage.trash import Trash, total_used_bytes, trash_root
from trimaran.chunks import list_bytes_max
from trimaran.errors import NoSpaceError
from trimaran.formatting import format_size
from trimaran.hints import command_line
from trimaran.system.paths import existing_ancestor

# Automatic downloads leave this much of each disk free, or a twentieth of a smaller disk.
FREE_BYTES: Final = 5 << 30
# A download asks before it leaves less than this, or than a fifth of a smaller disk, unless it is negligible.
SPARE_BYTES_MAX: Final = 10 << 30
NO_SPACE: Final = "there is not enough disk space on this device"
_NEGLIGIBLE_LISTS_BYTES: Final = 64 << 10


class Room(NamedTuple):
    """The space of a disk, as automatic downloads see it."""

    free_bytes: int
    unasked_bytes: int  # What a download may take without a question.
    negligible_bytes: int  # What is not worth a question.


def free_disk_bytes(disk: tuple[int, int, int], *, keeps_reserve: bool) -> int:
    """Return the usable space, given the result of `shutil.disk_usage`.

    With `keeps_reserve`, the reserve for automatic downloads is subtracted, so the result may be negative.
    """
    total, _, free = disk
    if not total:  # Some file systems do not report their size.
        return sys.maxsize
    return free - (min(FREE_BYTES, total // 20) if keeps_reserve else 0)


def unfinished_bytes(claims: Mapping[Path, int]) -> int:
    """Return the part of a quota that unfinished downloads take. `claims` has their claimed bytes by staging folder.

    A download that has stopped claims nothing, but keeps its preallocated files so that it can resume.
    """
    return sum(max(claimed_bytes, staged_bytes(path)) for path, claimed_bytes in claims.items())


@dataclass(eq=False)
class DiskSpace:
    """Checks free space and quotas. The methods block, and raise `NoSpaceError` if something does not fit."""

    _store: Store
    _trash: Trash
    _history: History

    def __post_init__(self) -> None:
        # Downloads hold this while they check and claim space, so that each sees the claims of the others.
        self.lock = threading.Lock()

    def require_for_lists(self, files: Iterable[FileEntry]) -> None:
        """Check that the chunk lists of these files leave the reserve of the home's disk free.

        The home may be on a much smaller disk than the files, and sparse files have chunk lists but take no
        space.
        """
        lists_bytes = sum(list_bytes_max(file.size_bytes) for file in files)
        if lists_bytes > _NEGLIGIBLE_LISTS_BYTES:
            disk = shutil.disk_usage(self._store.home.folder)
            if lists_bytes > free_disk_bytes(disk, keeps_reserve=True):
                raise NoSpaceError("the home's disk is almost full", code="no-space")

    def require(self, group: GroupKey, folder: Path, needed_bytes: int, is_automatic: bool) -> None:
        """Check that the disk of `folder` has `needed_bytes` free, evicting old versions if that is enough.

        An automatic download must also leave the reserve free. Raises `OSError` if the disk cannot be accessed.
        """
        disk = shutil.disk_usage(folder)
        lacking_bytes = needed_bytes - free_disk_bytes(disk, keeps_reserve=is_automatic)
        if not needed_bytes or lacking_bytes <= 0:
            return
        device = folder.stat().st_dev

        @cache
        def is_on_disk(directory: Path) -> bool:
            with suppress(OSError):
                return directory.stat().st_dev == device
            return False

        # One group's downloads never evict from the trash of another.
        trash = [row for row in self._trash_of(group, None) if is_on_disk(trash_root(row))]
        frees_home = is_on_disk(self._store.home.folder)
        if lacking_bytes := self._history.make_room(trash, lacking_bytes, frees_home=frees_home):
            if not is_automatic:
                raise errors.no_space(folder, f"{format_size(needed_bytes)} ({format_size(disk.free)} free)")
            raise errors.ShortageError(NO_SPACE, "no-space", lacking_bytes)

    def room(self, folder: Path) -> Room:
        """Return how much automatic downloads may add to a folder, which need not exist yet."""
        folder = existing_ancestor(folder)
        disk = shutil.disk_usage(folder)
        usable_bytes = free_disk_bytes(disk, keeps_reserve=True)
        spare_bytes, negligible_bytes = min(disk.total // 5, SPARE_BYTES_MAX), disk.free // 100
        unasked_bytes = min(usable_bytes, max(disk.free - spare_bytes, negligible_bytes))
        return Room(disk.free, unasked_bytes if disk.total else usable_bytes, negligible_bytes)

    def consented_bytes(self, folder: Path) -> int:
        """Return what automatic downloads may add to a folder with the user's consent, if they can evict everything."""
        existing = existing_ancestor(folder)
        is_beside_home = existing.stat().st_dev == self._store.home.folder.stat().st_dev
        evictable_bytes = self.trash_bytes(folder) + (self._history.used_bytes if is_beside_home else 0)
        return free_disk_bytes(shutil.disk_usage(existing), keeps_reserve=True) + evictable_bytes

    def trash_bytes(self, folder: Path) -> int:
        """Return the size of the whole files in the trash of a folder and of those beside it."""
        totals = self._store.index.trash_totals()
        places = folder, folder.parent
        return int(
            sum(size for place, _, is_chunked, _, size in totals if not is_chunked and Path(place) in places)
        )

    def require_quota(self, group: GroupKey, folder: Path, quota_bytes: int, added_bytes: int) -> None:
        """Check that a group's working copies in a folder, their trash and `added_bytes` fit into a quota."""
        trash = self._trash_of(group, folder)
        trash_bytes = total_used_bytes(trash)
        excess_bytes = (
            self._store.index.used_bytes(group, folder.as_posix()) + trash_bytes + added_bytes - quota_bytes
        )
        if excess_bytes > 0 and (
            lacking_bytes := self._history.make_room(trash, excess_bytes, frees_home=False)
        ):
            message = "it would exceed this folder's --quota"
            if trash_bytes:
                message += (
                    f"; {format_size(trash_bytes)} of it is in the trash, see: {command_line('trash list')}"
                )
            raise errors.ShortageError(message, "over-quota", lacking_bytes)

    def _trash_of(self, group: GroupKey, folder: Path | None) -> list[TrashRow]:
        return [row for row in self._trash.rows(folder) if row.group_key == str(group)]
