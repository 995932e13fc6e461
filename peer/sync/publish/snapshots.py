"""Preserves the bytes that a synced folder publishes, in case they are overwritten before a peer has them.

A snapshot is a hidden entry in a trash inside the daemon's home. The store serves it like any other trashed
file, and it expires like one. Snapshots are a best effort: large files get none, and the oldest are deleted
to bound their size.
"""

from __future__ import annotations

import shutil
from collections.abc import Container, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from msgspec.structs import asdict, replace

from peer.home.records import WorkingCopy
from peer.storage.atomic import remove_tree
from peer.storage.index import Row, Signature, TrashRow, disk_bytes
from peer.storage.store import Store, open_in_copy, open_regular_file
from peer.storage.trash import Origin, Trash, as_snapshot, location, make_trash

FILE_BYTES_MAX: Final = 1 << 20  # Files that never settle may be larger.
VERSION_BYTES_MAX: Final = 64 << 20
VERSION_FILES_MAX: Final = 1_000
TOTAL_BYTES_MAX: Final = 256 << 20
FREE_BYTES_MIN: Final = 512 << 20  # No snapshot is taken if the home's disk has less free space.


@dataclass(eq=False)
class Snapshots:
    """Takes snapshots, and deletes the oldest ones."""

    _store: Store
    _trash: Trash

    def take_snapshots(
        self,
        copy: WorkingCopy,
        rows: Mapping[str, Row],
        unsettled: Container[str],
        moved: Container[bytes] = (),
    ) -> set[str]:
        """Snapshot the small and the `unsettled` files among `rows`, and return the paths that have one.

        A settled file whose hash is in `moved` is not copied. Blocks.
        """
        wanted = [
            (path, row)
            for path, row in rows.items()
            if row.is_file and row.signature.size_bytes
            if (row.signature.size_bytes <= FILE_BYTES_MAX and row.content not in moved) or path in unsettled
        ]
        # Without a share id, no withdrawal could unlist the snapshots.
        if (
            not wanted
            or not copy.share_id
            or shutil.disk_usage(self._store.home.folder).free < FREE_BYTES_MIN
        ):
            return set()
        wanted.sort(key=lambda item: item[0] not in unsettled)
        taken, remaining_bytes = [], VERSION_BYTES_MAX
        for path, row in wanted[:VERSION_FILES_MAX]:
            if row.signature.size_bytes <= remaining_bytes and (snapshot := self._snapshot(copy, path, row)):
                taken.append(snapshot)
                remaining_bytes -= snapshot.size_bytes
        self._store.index.put_trash(taken)
        self._delete_oldest()
        return {snapshot.path for snapshot in taken}

    def _snapshot(self, copy: WorkingCopy, path: str, row: Row) -> TrashRow | None:
        """Copy one file. Return None if it cannot be copied, or no longer has the content of its row."""
        origin = Origin(copy.group, copy.share_id, copy.name, self._store.home.folder)
        snapshot = as_snapshot(origin.entry(path, row.signature), row.content)
        target = location(snapshot)
        with suppress(OSError):
            make_trash(origin.folder)
            with (
                open_in_copy(copy, path, is_dereferenced=row.is_dereferenced) as descriptor,
                open(descriptor, "rb", closefd=False) as source,
            ):
                target.write_bytes(source.read(snapshot.size_bytes))
            with open_regular_file(str(target)) as descriptor:
                if self._store.has_content(copy.group, descriptor, row.content, snapshot.size_bytes):
                    return replace(snapshot, **asdict(Signature.from_stat(target.stat())))
        remove_tree(target)
        return None

    def _delete_oldest(self) -> None:
        total_bytes, excess = 0, []
        for snapshot in reversed(self._store.index.snapshots(str(self._store.home.folder))):
            total_bytes += disk_bytes(snapshot.size_bytes)
            if total_bytes > TOTAL_BYTES_MAX:
                excess.append(snapshot)
        if excess:
            self._trash.delete(excess)
