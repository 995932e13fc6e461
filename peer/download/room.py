"""Room for a download: on its disk, and within the `--quota` of a followed folder. All functions block.

What counts is what the files cost on the disk: all of the group's in the folder, also removed ones, and their trash. When
room runs out, old versions leave the trash early (`storage/trash.py` says which). If that is not enough, the download
does not begin.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterable
from typing import Final

from peer.chunks import list_bytes_max
from peer.download import errors
from peer.download.download import DownloadContext
from peer.home.records import Copy
from peer.manifest import FileEntry
from peer.storage.index import Reason, TrashRow, disk_bytes
from peer.storage.plan import Plan
from peer.storage.trash import is_evictable_version

FREE_BYTES: Final = (
    5 << 30
)  # of each disk, or a twentieth of a smaller one, stays free of what arrives by itself
_NEGLIGIBLE_LISTS_BYTES: Final = 64 << 10


def _trash_of(context: DownloadContext, copy: Copy) -> list[TrashRow]:
    return [row for row in context.trash.rows(copy.folder) if row.group_key == str(copy.group)]


def fit_into_room(
    context: DownloadContext, copy: Copy, quota_bytes: int, plan: Plan, claimed_bytes: int
) -> int:
    """Make sure that the folder is within its room after the plan. Other downloads will add `claimed_bytes`.

    Return how many bytes this one adds. Raises TrimaranError, and then has deleted nothing.
    """
    trash = _trash_of(context, copy)
    leaving_bytes = sum(
        disk_bytes(step.old.signature.size_bytes)
        for step in plan.puts
        if step.old
        and step.new
        and step.reason is Reason.REPLACED
        and not copy.is_source
        and copy.kept is None
        if is_evictable_version(step.old.signature.size_bytes, step.new.size_bytes)
    )
    trash_bytes = sum(disk_bytes(row.size_bytes) for row in trash)
    used_bytes = context.store.index.used_bytes(copy.group, str(copy.folder)) + trash_bytes + claimed_bytes
    added_bytes = plan.new_bytes - leaving_bytes
    if (excess_bytes := used_bytes + added_bytes - quota_bytes) > 0:
        expendable_bytes = sum(disk_bytes(row.size_bytes) for row in context.trash.evictable_rows(trash))
        if plan.puts and expendable_bytes < excess_bytes:
            raise errors.no_room(trash_bytes)
        if context.trash.evict_old_versions(copy.group, trash, excess_bytes) < excess_bytes and plan.puts:
            raise errors.no_room(trash_bytes)
    return max(0, added_bytes)


def free_disk_bytes(disk: tuple[int, int, int], *, keeps_reserve: bool) -> int:
    """`disk` is the result of `shutil.disk_usage`."""
    total, _, free = disk
    if not total:  # some file systems do not report their size
        return sys.maxsize
    return free - (min(FREE_BYTES, total // 20) if keeps_reserve else 0)


def fit_lists_into_home(context: DownloadContext, files: Iterable[FileEntry]) -> None:
    """Raise TrimaranError if the chunk lists of these files could use up the free space reserve of the home's disk.

    The home may be on a much smaller disk than the files, and sparse files have chunk lists but take no space.
    """
    lists_bytes = sum(list_bytes_max(file.size_bytes) for file in files)
    if lists_bytes > _NEGLIGIBLE_LISTS_BYTES:
        disk = shutil.disk_usage(context.home.folder)
        if lists_bytes > free_disk_bytes(disk, keeps_reserve=True):
            raise errors.home_almost_full()


def fit_onto_disk(context: DownloadContext, copy: Copy, needed_bytes: int, *, keeps_reserve: bool) -> None:
    """Raises TrimaranError, and OSError."""
    disk = shutil.disk_usage(copy.folder)
    if needed_bytes and needed_bytes > (free_bytes := free_disk_bytes(disk, keeps_reserve=keeps_reserve)):
        trash, lacking_bytes = _trash_of(context, copy), needed_bytes - free_bytes
        if (
            sum(row.size_bytes for row in context.trash.evictable_rows(trash)) < lacking_bytes
            or context.trash.evict_old_versions(copy.group, trash, lacking_bytes) < lacking_bytes
        ):
            raise (
                errors.disk_almost_full() if keeps_reserve else errors.no_space(copy, needed_bytes, disk.free)
            )
