"""Moves the rows, the trash and the staging folder of a working copy to another path.

In a renamed directory or an exact copy, the differences from the rows are the user's changes. A copy whose original
is gone may be an old backup, so its differences are merged without a base, which deletes nothing. All functions block.
"""

from __future__ import annotations

import filecmp
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import Enum
from pathlib import Path

from msgspec.structs import replace

from peer.home.records import FolderConfig, WorkingCopy
from peer.paths import METADATA_FOLDER, is_housekeeping
from peer.storage.atomic import remove_tree
from peer.storage.index import FOLDER, Index, Row, Signature
from peer.storage.store import Store


class Match(Enum):
    """How an entry at the new path relates to its row."""

    DIFFERENT = 0
    COPIED = 1  # The size and the modification time are the same.
    RENAMED = 2  # So is the inode.


def at_new_path(copy: WorkingCopy, folder: FolderConfig, path: str) -> WorkingCopy:
    """Return the record that a working copy has after its synced folder has moved to `path`."""
    return replace(
        copy,
        path=path + copy.path.removeprefix(folder.path),
        deleted_at=None,
        spreads_deletion=False,
        # The next update finds the skipped paths again, and the hook runs for the new path.
        outstanding=frozenset() if copy.is_complete and not copy.issues else None,
        issues={},
        hook_output=frozenset(),
    )


def identify(index: Index, copies: Iterable[WorkingCopy], folder: FolderConfig, path: str) -> Match:
    """Return how `path` relates to a synced folder that is gone, judging by half of its files."""
    counts = Counter(
        match
        for copy in copies
        for _, row, match in _compare(index, copy, at_new_path(copy, folder, path))
        if row.content != FOLDER
    )
    if not counts:  # A group folder that has no files yet is recognized by its metadata.
        return Match.COPIED if not folder.name and Path(path, METADATA_FOLDER).is_dir() else Match.DIFFERENT
    if 2 * counts[Match.RENAMED] >= counts.total():
        return Match.RENAMED
    # A send-only folder cannot merge, so it would publish whatever a copy lacks as a deletion.
    differences_max = counts.total() / 2 if folder.receives else 0
    return Match.COPIED if counts[Match.DIFFERENT] <= differences_max else Match.DIFFERENT


def is_exact_copy(original: Path, copy: Path) -> bool:
    """Whether two trees have the same names and file contents, apart from internal files. Raises `OSError`."""
    if original.is_symlink():
        return copy.is_symlink() and original.readlink() == copy.readlink()
    if not (original.is_dir() and copy.is_dir()):
        return original.exists() and copy.exists() and filecmp.cmp(original, copy)
    names = {entry.name for entry in (*original.iterdir(), *copy.iterdir())}
    return all(is_housekeeping(name) or is_exact_copy(original / name, copy / name) for name in names)


def move_records(store: Store, old: WorkingCopy, new: WorkingCopy, *, is_copy: bool) -> None:
    """Save a working copy under its new path. Raises `OSError`."""
    index = store.index
    if old.staging:
        new.staging = new.metadata + old.staging.removeprefix(old.metadata)
        if old.folder / old.staging != new.folder / new.staging:
            store.stagings.pop(str(old.folder / old.staging), None)
            remove_tree(old.folder / old.staging)  # It has moved with the folder, or is downloaded again.
    if is_copy:
        different = [path for path, _, match in _compare(index, old, new) if match is Match.DIFFERENT]
        index.apply_row_changes(old, dict.fromkeys(different))
        new.is_complete = False
    index.move(new, old.top)


def _compare(index: Index, old: WorkingCopy, new: WorkingCopy) -> Iterator[tuple[str, Row, Match]]:
    for path, row in index.iter_rows(old):
        match = Match.DIFFERENT
        with suppress(OSError):
            found = Signature.from_stat(Path(new.path + path.removeprefix(old.top)).lstat())
            if found == row.signature:
                match = Match.RENAMED
            elif row.content == FOLDER or replace(found, inode=row.signature.inode) == row.signature:
                match = Match.COPIED
        yield path, row, match
