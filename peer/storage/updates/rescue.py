"""Keeps the local changes that are in an update's way: as conflict copies, or in the trash. All functions block.

Both an update and the recovery after a crash use these functions.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from peer.home.records import WorkingCopy
from peer.paths import (
    base_name,
    conflict_copy_paths,
)
from peer.storage.access_rules import AccessRules
from peer.storage.disk_errors import FATAL_ERRORS
from peer.storage.rows import NEW_TREE, Signature, TrashRow
from peer.storage.store import Store
from peer.storage.switch import walk
from peer.storage.trash import (
    Origin,
    is_in_trash,
    location,
    make_trash,
    stored_path,
)
from trimaran.system.durable_files import sync_open_folder
from trimaran.system.entries import (
    DirEntryRef,
    Tree,
    remove_tree,
    rename_in_use,
    rename_new,
)

# `make_conflict_copy`, bound to a label and to the names that are taken.
type SetAside = Callable[[DirEntryRef, int, str], str]


def discard_assembled_tree(copy: WorkingCopy, store: Store, now: float) -> None:
    """Delete the tree in the staging folder, if there is one. After a switch, that is the old tree. Raises OSError.

    A file without a second link was created in the old tree during the switch, so it goes to the trash.
    """
    if not copy.staging or not os.path.lexists(copy.staging_path / NEW_TREE):
        return
    assembled = f"{copy.staging.path}/{NEW_TREE}"
    with Tree(copy.parent) as tree, Tree(tree.root) as trash:
        for path, status in walk(tree, assembled):
            if status.st_nlink == 1 and stat.S_ISREG(status.st_mode):
                row = Origin.of(copy).entry(path.removeprefix(f"{assembled}/"), Signature.from_stat(status))
                make_trash(copy.storage_root)
                store.index.put_trash([replace(row, trashed_at=now)])
                rename_new(tree.at(path), trash.at(stored_path(row)))
    remove_tree(copy.parent / assembled)


def make_conflict_copy(
    source: DirEntryRef, folder: int, path: str, *, label: str, taken: Container[str] = ()
) -> str:
    """Rename `source` to the first free conflict copy name of `path`, and return that path. Raises OSError.

    `folder` is the open parent directory of `path`.
    """
    for candidate in conflict_copy_paths(path, label):
        if candidate not in taken:
            with suppress(FileExistsError):
                rename_in_use(source, DirEntryRef(folder, base_name(candidate)))
                break
    return candidate


def rescue(tree: Tree, row: TrashRow, in_trash: DirEntryRef, set_aside: SetAside, store: Store) -> str | None:
    """Bring a trashed entry back, as a conflict copy if its name is taken, and return its path. Raises OSError.

    If the update has removed the entry's directory, the directory is created again. Returns None if that is impossible,
    or the directory is not writable. The entry then stays in the trash: at any other path, a private file might be
    published, and a link could point out of the share.
    """
    with Tree(tree.root) as fresh:
        try:
            at, path = AccessRules(store.database, Path(row.folder)).with_parents(fresh, row.path), row.path
            try:
                rename_in_use(in_trash, at)
            except FileExistsError:
                path = set_aside(in_trash, at.folder, path)
        except OSError as error:
            if error.errno in FATAL_ERRORS:
                raise
            return None
        sync_open_folder(at.folder)
        return path


def discard_unused_trash(rows: Iterable[TrashRow], store: Store) -> None:
    """Remove the trash rows and wrapper folders that an update prepared but did not use."""
    unused = [row for row in rows if not is_in_trash(row)]
    for row in unused:
        for folder in location(row).parents[: row.stored.count("/")]:
            with suppress(OSError):  # Only empty folders go, so a failed `lexists` cannot lose anything.
                folder.rmdir()
    if unused:
        store.index.delete_trash(unused)
