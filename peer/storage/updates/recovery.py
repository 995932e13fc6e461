"""Finishes or undoes each path of an update that was interrupted, from its journal. All functions block."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from peer.home.records import WorkingCopy
from peer.paths import (
    conflict_label,
    parent_of,
    with_ancestors,
)
from peer.storage.access_rules import AccessRules
from peer.storage.disk_errors import FATAL_ERRORS, NOT_FOUND_ERRORS
from peer.storage.plan import FOLDER_ROW
from peer.storage.rows import NEW_TREE, FileStatus, Row, RowChanges, Signature, TrashReason, TrashRow
from peer.storage.store import Store
from peer.storage.trash import (
    as_local_change,
    is_in_trash,
    location,
    stored_path,
    was_modified,
)
from peer.storage.updates.file_modes import regular_file_status, set_executable
from peer.storage.updates.rescue import (
    discard_assembled_tree,
    discard_unused_trash,
    make_conflict_copy,
    rescue,
)
from trimaran.system.entries import (
    Tree,
    rename_new,
)


def departure_marker(row: TrashRow) -> str:
    """Return a name in the staging folder that is the same for all trash rows of one batch."""
    return f"departed-{row.trashed_at:f}"


def recover(copy: WorkingCopy, store: Store) -> set[str]:
    """Reconcile the journal of an interrupted update with the disk, and clear it. Return its paths. Raises OSError.

    Entries that reached their path keep their new rows, and other empty paths lose theirs. New files
    that were in transit return to the staging folder. A file that was saved just before it went to the trash is
    brought back.
    """
    if pending := store.index.journal(copy):
        _recover_journal(copy, store, pending)
    discard_assembled_tree(copy, store, time.time())
    return set(pending)


def _recover_journal(copy: WorkingCopy, store: Store, pending: Mapping[str, Row]) -> None:
    staging = copy.staging.path if copy.staging else ""
    recovered: RowChanges = {}
    trashed = [
        old for old in store.index.trash(copy.parent.as_posix()) if old.path in pending and not old.is_chunked
    ]
    in_transit = _files_in_transit(copy, trashed, pending)
    rules = AccessRules(store.database, copy.parent)
    with Tree(copy.parent) as tree:
        for path, row in pending.items():
            if row.status is FileStatus.CHANGED:
                # Complete a change of mode, unless the file was edited since.
                with suppress(OSError):
                    if Signature.at(tree.at(path)) == row.signature:
                        set_executable(tree.at(path), executable=row.executable)
                recovered[path] = row
                continue
            try:
                # A new file that is no longer on its way has reached its path, whatever the user has done to it since.
                has_arrived = (
                    row.is_file
                    and in_transit is not None
                    and (row.signature.size_bytes, row.signature.mtime_ns) not in in_transit
                )
                if row.is_folder and stat.S_ISDIR(tree.at(path).status().st_mode):
                    has_arrived = True
                    rules.finish_folder(tree, path)
                if has_arrived or _was_placed(copy, Signature.at(tree.at(path)), row):
                    recovered[path] = row
                    recovered |= dict.fromkeys(with_ancestors([parent_of(path)]), FOLDER_ROW)
            except OSError as error:
                # A row without its file would look like a deletion by the user.
                if error.errno in NOT_FOUND_ERRORS:
                    recovered[path] = None
            if staging and recovered.get(path) is None:
                _roll_back(tree, f"{staging}/{NEW_TREE}/{path}", row, staging)
        by_signature = {row.signature: row for row in pending.values()}
        for old in trashed:
            # A new file is in the trash in the middle of a move, and just before the exchange in `_swap`.
            _roll_back(tree, stored_path(old), by_signature.get(old.signature, pending[old.path]), staging)
            _rescue_if_modified(tree, old, store)
    discard_unused_trash(trashed, store)
    store.index.apply_row_changes(copy, recovered)


def _files_in_transit(
    copy: WorkingCopy, trashed: list[TrashRow], pending: Mapping[str, Row]
) -> set[tuple[int, int]] | None:
    """Return the size and mtime of each file in the places that new files pass through, or None if that is unknown."""
    staging = copy.staging_path
    if not copy.staging or not staging.is_dir() or os.path.lexists(staging / NEW_TREE):
        return None
    new_files = {row.signature for row in pending.values()}
    statuses = map(regular_file_status, (*staging.iterdir(), *map(location, trashed)))
    # A copy has the size and mtime of its original, which may be one of the old files.
    old_files = {old.signature for old in trashed} - new_files
    found = {Signature.from_stat(status) for status in statuses if status is not None} - old_files
    for old in trashed:
        if old.signature in new_files:
            # Before the departure, the file has not arrived, even if the user has edited or deleted it at its old path.
            has_departed = (staging / departure_marker(old)).exists()
            status = regular_file_status(copy.parent / old.path)
            if not has_departed or (status and Signature.from_stat(status) == old.signature):
                found.add(old.signature)
    return {(signature.size_bytes, signature.mtime_ns) for signature in found}


def _was_placed(copy: WorkingCopy, found: Signature, row: Row) -> bool:
    """Whether the entry at a path is the new one of a journal row, even if the user has since written to it."""
    if found == row.signature:
        return True
    if not row.is_file or found.inode != row.signature.inode:
        return False
    # Some file systems assign inodes anew on each mount, so the file must also have left the staging folder. The
    # fallback of `rename_new` may have left a hard link there.
    staged = regular_file_status(copy.staging_path / row.content.hex())
    return staged is None or Signature.from_stat(staged) == found


def _rescue_if_modified(tree: Tree, row: TrashRow, store: Store) -> None:
    """Bring a trash entry back if it exists, and was changed after the update had inspected it."""
    if row.reason is TrashReason.CHANGED or not is_in_trash(row):
        return
    in_trash = tree.at(stored_path(row))
    now = Signature.at(in_trash)
    set_aside = partial(make_conflict_copy, label=conflict_label("recovered", row.trashed_at))
    if was_modified(row, now) and rescue(tree, row, in_trash, set_aside, store) is None:
        store.index.put_trash([as_local_change(row, now)])


def _roll_back(tree: Tree, path: str, new: Row, staging: str) -> None:
    """Remove the new entry from an intermediate `path`, if it is there. A file returns to the staging folder."""
    try:
        at = tree.at(path)
        if Signature.at(at) == new.signature:
            if staging and new.is_file:
                with suppress(FileNotFoundError), Tree(tree.root) as other:
                    with suppress(FileExistsError):
                        rename_new(at, other.at(f"{staging}/{new.content.hex()}"))
                    # A duplicate is kept too. After another crash, its absence would mean that it had arrived.
                    if at.status().st_nlink == 1:
                        rename_new(at, other.at(f"{staging}/put-{os.urandom(8).hex()}"))
            at.unlink()
    except OSError as error:
        if error.errno in FATAL_ERRORS:
            raise
