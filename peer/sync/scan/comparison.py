"""Compares a working copy on disk with its rows.

Size, times and inode only decide whether a file is hashed again. Nothing relies on the result for integrity,
because the store verifies every byte that it reads.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable, Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from peer.home.holds import EARLIER
from peer.home.records import FolderConfig, HeldChange, PathIssue, Selection, WorkingCopy
from peer.paths import (
    PathLookup,
    PathsWhere,
    conflict_original_path,
    covering_path,
    is_utf8,
    outermost_paths,
    parent_of,
    path_in_share,
    with_ancestors,
)
from peer.storage import sqlite_files
from peer.storage.hasher import ctime_to_record
from peer.storage.ignores import IGNORED, is_rule_file
from peer.storage.index import Index
from peer.storage.plan import FOLDER_ROW, Selector
from peer.storage.rows import ContentScope, FileStatus, Row, Signature
from peer.storage.store import NO_RESOURCES, Store, open_in_copy
from peer.storage.threads import OnRead
from peer.storage.tree_walk import MOUNT_POINT, UNCHANGED_FILE, Scan, ScannedFile, scan
from peer.storage.untracked import untracked
from peer.storage.updates.file_modes import stores_executable_bit
from peer.sync.planning.situation import Presence
from peer.sync.privacy.databases import database_identities, is_shared
from peer.sync.privacy.ledger import Ledger
from peer.sync.privacy.scan_options import ignores_of, saved_scan_options
from peer.sync.scan.differences import changed_files_in, deselected_paths, differences_from_rows
from peer.sync.scan.held_moves import hold_sources
from peer.sync.scan.watches import ScanWatches
from peer.sync.state.local_state import Change, Observation
from peer.sync.state.metadata import is_disk_unavailable
from trimaran.chunks import HASH_BYTES
from trimaran.errors import TrimaranError
from trimaran.system.entries import Tree, is_link, link_status, path_status

UNMOUNTED: Final = PathIssue(
    "not-shareable",
    "the group keeps the files that vanished from it while it was a mount point or was skipped; "
    "to delete them, delete the directory",
)
_HELD: Final = {
    "deleted": PathIssue("mass-deletion", "its deletion waits for an answer"),
    "emptied": PathIssue("mass-deletion", "it has become empty, which waits for an answer"),
    "reverted": PathIssue("old-files", "it has gone back to an earlier state, which waits for an answer"),
}
# Stands for the row of every file that is exactly as recorded, so that a full scan needs little memory.
_UNCHANGED_ROW: Final = Row(bytes(HASH_BYTES), UNCHANGED_FILE.signature)


ALL_PATHS: Final = PathsWhere(lambda path: True)


@dataclass
class Comparison:
    """One scan of a working copy. `run` blocks, changes only the watches, and raises `OSError` if no file can be opened."""

    copy: WorkingCopy
    folder: FolderConfig | None
    store: Store
    earlier: Observation  # The result of the previous scan.
    only: Set[str] | None = None  # The subtrees to scan, or None for everything.
    suspect: PathLookup = frozenset()  # Files to hash even if they look unchanged.
    on_read: OnRead | None = None  # Without it, nothing is hashed.
    watches: ScanWatches | None = None  # Without them, nothing is watched.

    def run(self) -> Observation:
        """Compare the disk with the rows. The caller saves the result's `row_updates`."""
        copy, folder, index = self.copy, self.folder, self.store.index
        found = Observation()
        self._watch_root()
        rows = self._check_rows(found)
        if folder is not None and is_disk_unavailable(copy, folder):
            found.presence = Presence.AWAY
        elif not copy.exists():
            # The journal does not count, because a first download may have been interrupted before it placed anything.
            was_present = bool(rows) or any(index.iter_rows(copy))
            found.presence = Presence.DELETED if was_present else Presence.PRESENT
        elif folder is not None:
            if folder.publishes:
                self._find_publishable(folder, rows, found)
            else:
                self._find_deviations(folder, rows, found)
            for path in (*rows, *found.changes, *found.added, *found.issues, *found.ignored):
                if _is_outermost_conflict_copy(path) and os.path.lexists(copy.parent / path):
                    found.conflicts[path] = None
        elif rows and not copy.is_source and copy.base is not None and copy.base.kind == "folder":
            # The user may have saved new files in a download, which the web UI names as not shared.
            with Tree(copy.parent) as tree:
                found.extras = dict.fromkeys(untracked(tree, Path(copy.path), rows, Selector(Selection())))
        if folder is not None and folder.publishes and copy.held:
            self._separate_accident(found)
        if self.watches is not None:
            self.watches.finish(self.only)
        return found

    def _watch(self, directory: str) -> None:
        if self.watches is not None:
            self.watches.add(directory)

    def _watch_root(self) -> None:
        """Watch the working copy, or else its parent, which reports when a file is replaced or a directory returns."""
        watches = self.watches
        if watches is not None and not (watches.add(self.copy.top) or watches.add("")) and self.copy.exists():
            watches.problem = "its directory cannot be read"

    def _check_rows(self, found: Observation) -> dict[str, Row]:
        """Return the rows of the scanned subtrees, with the current status of each file."""
        copy, index, rows = self.copy, self.store.index, {}
        saved = (
            index.iter_rows(copy) if self.only is None else sorted(index.rows_around(copy, self.only).items())
        )
        for path, row in saved:
            # The walk comes later, and would miss an edit between the check of a file and the start of its watch.
            if self.watches is not None and row.is_folder and not covering_path(path, copy.unscanned):
                self.watches.add(path, is_visited=False)
            rows[path] = self._check_file(path, row, found) if row.is_file else row
        return rows

    def _separate_accident(self, found: Observation) -> None:
        """List the changes of an accident in `found.held`, and turn those that wait for an answer into issues."""
        copy = self.copy
        for path in found.changes.keys() & copy.held.keys():
            if _is_same_change(copy.held[path], found.changes[path]):
                found.held[path] = found.changes[path]
                if copy.holds(path):
                    del found.changes[path]
                    found.issues[path] = _HELD[copy.held[path].kind]

    def _check_file(self, path: str, row: Row, found: Observation) -> Row:
        """Return a file's row with its current status, or `_UNCHANGED_ROW`.

        The file is hashed only if its metadata is inconclusive. The result is also recorded in `found`.
        """
        location = f"{parent_of(self.copy.path)}/{path}"
        signature, ctime_ns, status = row.signature, row.ctime_ns, FileStatus.MISSING
        on_disk = None
        with suppress(OSError):
            on_disk = path_status(location)
            signature, ctime_ns = Signature.from_stat(on_disk), on_disk.st_ctime_ns
            status = FileStatus.CHANGED
            if self.watches is not None and (on_disk.st_nlink > 1 or row.is_dereferenced):
                self.watches.problem = f"{path_in_share(path) or path} can be changed through another path"
        looks_same = signature == row.signature and row.matches_ctime(ctime_ns) and path not in self.suspect
        is_as_recorded = looks_same and row.status is FileStatus.UNCHANGED
        has_mode = on_disk is not None and bool(on_disk.st_mode & stat.S_IXUSR) == row.executable
        if is_as_recorded and has_mode and row.scope is ContentScope.GROUP and not row.is_dereferenced:
            return _UNCHANGED_ROW
        # The status is announced to the group, so it must reveal nothing about the target of a member's symlink.
        if not (is_as_recorded or row.is_dereferenced) and is_behind_link(self.copy, path):
            status = FileStatus.MISSING
        before = row
        if status is FileStatus.MISSING or signature.size_bytes != row.signature.size_bytes:
            pass  # Hashing cannot change that.
        elif looks_same and row.status is not FileStatus.MISSING:
            # The file looks as it did when its row was written, so the recorded status still holds.
            status = row.status
        elif self.earlier.hashed.get(path) == (signature, ctime_ns) and path not in self.suspect:
            # An earlier scan hashed the file in this state, and found it changed.
            found.hashed[path] = signature, ctime_ns
        elif self.on_read is None:
            found.has_unread, status = True, row.status
        else:
            new_ctime_ns = ctime_to_record(ctime_ns, time.time_ns()) if row.ctime_ns else 0
            # A changed file keeps its old signature and ctime. That tells an edit, which is published, from corruption.
            if self._has_content(path, row, self.on_read):
                status, row = FileStatus.UNCHANGED, replace(row, signature=signature, ctime_ns=new_ctime_ns)
            else:
                found.hashed[path] = signature, ctime_ns
        if status is not row.status:
            row = replace(row, status=status)
        if row != before:
            found.row_updates[path] = row
        if status is not FileStatus.UNCHANGED:
            found.modified[path] = row
        return row

    def _has_content(self, path: str, row: Row, on_read: OnRead) -> bool:
        """Hash a file, and return whether it matches its row. An unreadable file does not match."""
        try:
            with open_in_copy(self.copy, path, is_dereferenced=row.is_dereferenced) as file:
                return self.store.has_content(
                    self.copy.group, file, row.content, row.signature.size_bytes, on_read
                )
        except OSError as error:
            if error.errno in NO_RESOURCES:
                raise
            return False

    def _find_publishable(self, folder: FolderConfig, rows: Mapping[str, Row], found: Observation) -> None:
        """Record in `found` the changes to publish, and the paths that cannot be published."""
        copy, selector = self.copy, Selector(folder.selection)
        options, holds = saved_scan_options(self.store, copy, folder), self.store.database.holds.of(copy)
        # Known files skip the ignore patterns and most checks for secrets. Every edit is checked, because a member
        # could send a harmless file with a secret's name, and could even make this device publish it once.
        known = PathsWhere(
            lambda path: is_shared(rows.get(path)) and rows[path].status is FileStatus.UNCHANGED
        )
        shared = PathsWhere(
            lambda path: (
                is_shared(rows.get(path))
                or not set(database_identities(copy, [path])).isdisjoint(holds.database_copies)
            )
        )
        unchanged = PathsWhere(lambda path: rows.get(path) is _UNCHANGED_ROW)
        walk = replace(
            options,
            known=known,
            shared=shared,
            unchanged=unchanged,
            skips_mounts=True,
            before_listing=self._watch,
        )
        try:
            scanned = scan(Path(copy.path), walk, self.only)
            deselected = deselected_paths(self.store, copy, selector, scanned)
            found.unselected = dict.fromkeys(
                changed_files_in(deselected, scanned.path, walk, rows, self.only)
            )
        except TrimaranError as error:
            found.issues[copy.top] = PathIssue(error.code, error.message)
            return
        if scanned.path.as_posix() != copy.path:
            found.issues[copy.top] = PathIssue("not-shareable", f"it has become a link to {scanned.path}")
            return
        if scanned.kind == "file" and folder.receives:
            found.issues[copy.top] = PathIssue(
                "not-shareable", "it is a file, but two-way sync needs a folder"
            )
            return
        skipped = {*scanned.ignored, *scanned.issues}
        differences = {}
        for path, change in differences_from_rows(scanned, rows).items():
            if not self._is_scanned(path) or covering_path(path, skipped):
                continue
            if path == copy.top or selector.selects(path, is_folder=_is_folder(change, rows.get(path))):
                differences[path] = change
            elif isinstance(change, ScannedFile):
                found.unselected[path] = None
        unscanned = self._drop_false_deletions(folder, scanned, rows, differences, found)
        leftovers = self._drop_leftovers(scanned, rows, differences, found)
        if (unscanned, leftovers) != (copy.unscanned, copy.leftovers):
            found.remembered = unscanned, leftovers
        found.changes |= differences
        for path, issue in scanned.issues.items():
            is_unchanged = path in rows and rows[path].is_file and path not in found.modified
            is_unchanged &= issue != sqlite_files.IN_USE
            if is_unchanged:
                continue
            if selector.selects(path) and selector.selects(path, is_folder=True):
                found.issues[path] = issue
            elif issue == MOUNT_POINT:
                found.ignored[path] = PathIssue("ignored", issue.message)
            else:
                found.unselected[path] = None
        found.ignored |= scanned.ignored
        ledger = Ledger(copy, holds, options)
        self._separate_private(ledger, scanned, rows, found)
        found.holds = None if (revised := ledger.result()) is holds else revised
        if None in found.changes.values():
            hold_sources(Path(copy.path), rows, found, self.earlier.outside(self.only))

    def _separate_private(
        self, ledger: Ledger, scanned: Scan, rows: Mapping[str, Row], found: Observation
    ) -> None:
        """Bring the holds up to date, and turn the changes that they cover into issues."""
        ledger.include(self.store.database.holds.around(self.copy))
        ledger.note_scan(scanned)
        for path, hold in ledger.held_changes(found.changes, rows).items():
            change, found.issues[path] = found.changes.pop(path), hold.issue
            if hold.code == EARLIER:
                found.held[path] = change
        if ledger.entries:
            folders, skipped = set(scanned.folders), {*scanned.ignored, *scanned.issues, *found.unselected}
            ledger.expire_unconfirmed(
                self.only, PathsWhere(lambda path: path in scanned.files or path in folders), skipped
            )

    def _is_scanned(self, path: str) -> bool:
        return self.only is None or covering_path(path, self.only) is not None

    def _drop_false_deletions(
        self,
        folder: FolderConfig,
        scanned: Scan,
        rows: Mapping[str, Row],
        differences: dict[str, Change],
        found: Observation,
    ) -> frozenset[str]:
        """Drop the missing paths that were not synced when they disappeared. Return the new `copy.unscanned`.

        Such a path stays missing while it is ignored, and is stale afterwards. A send-only folder cannot download it
        again, so there it waits until the user deletes the directory that could not be scanned.
        """
        earlier, ignores = self.copy.unscanned, ignores_of(self.copy, folder)
        missing = {path for path, change in differences.items() if change is None}
        ignored = {path for path in missing if ignores.covers(path, is_folder=rows[path].is_folder)}
        stale = {path for path in missing - ignored if covering_path(path, earlier)}
        if folder.receives:
            found.stale |= dict.fromkeys(stale)
        else:
            remaining = earlier.intersection(with_ancestors(stale)).intersection(scanned.folders)
            stale = {path for path in stale if covering_path(path, remaining)}
            found.issues |= dict.fromkeys(remaining, UNMOUNTED)
            ignored |= remaining
        for path in missing.intersection(with_ancestors(ignored | stale)):
            del differences[path]
        skipped = (
            path
            for path in (*scanned.ignored, *scanned.issues)
            if path in rows and (rows[path].is_folder or ignores.covers(path))
        )
        # The scan lists an unchanged file even if a rule matches it.
        ignored.update(
            path for path in scanned.files if path in rows and ignores.check(path, is_folder=False) is IGNORED
        )
        elsewhere = (path for path in earlier if not self._is_scanned(path))
        return frozenset(outermost_paths({*ignored, *stale, *skipped, *elsewhere}))

    def _drop_leftovers(
        self, scanned: Scan, rows: Mapping[str, Row], differences: dict[str, Change], found: Observation
    ) -> frozenset[str]:
        """Drop the new directories that only private files keep on disk. Return the new `copy.leftovers`.

        A directory that the group has deleted must not come back because of a file such as .DS_Store, and it is stale
        once that file is gone. A new file in it publishes it again.
        """
        earlier = self.copy.leftovers
        leftovers = {path for path in earlier if path not in rows and differences.get(path) is FOLDER_ROW}
        if leftovers:
            leftovers.difference_update(with_ancestors(differences.keys() - leftovers))
            occupied = with_ancestors(
                chain(scanned.files, scanned.ignored, scanned.issues, set(scanned.folders) - leftovers)
            )
            found.stale |= dict.fromkeys(leftovers.difference(occupied), FOLDER_ROW)
        for path in leftovers.union(with_ancestors(scanned.ignored)):
            if path not in rows and path != self.copy.top:
                differences.pop(path, None)
        return frozenset(leftovers.union(path for path in earlier if not self._is_scanned(path)))

    def _find_deviations(self, folder: FolderConfig, rows: Mapping[str, Row], found: Observation) -> None:
        """Find what differs from the rows in a folder that only receives, except its hook's output."""
        copy, selector, is_mirror = self.copy, Selector(folder.selection), folder.undoes_local_changes
        with Tree(copy.parent) as tree:
            for path, row in rows.items():
                is_selected = path == copy.top or selector.selects(path, is_folder=row.is_folder)
                is_changed = is_selected and not _matches_row(tree, path, row, copy.storage_root)
                if is_changed and not covering_path(path, copy.hook_output):
                    found.changes[path] = None
            added = untracked(tree, Path(copy.path), rows, selector, self.only, self._watch) if rows else []
        additions = found.changes if is_mirror else found.added
        additions.update({path: None for path in added if not covering_path(path, copy.hook_output)})


def files_as_recorded(copy: WorkingCopy, index: Index, paths: Iterable[str]) -> Iterator[str]:
    """Yield those paths that are files exactly as in their rows, about which a scan would report nothing. Blocks."""
    parent = parent_of(copy.path)
    for path, row in index.rows_at(copy, filter(is_utf8, paths)):
        if not row.is_file or row.status is not FileStatus.UNCHANGED or row.scope is not ContentScope.GROUP:
            continue
        # Even unchanged, these affect other paths, count as conflicts, or may be in use.
        size_bytes = row.signature.size_bytes
        if (
            is_rule_file(path)
            or conflict_original_path(path)
            or (size_bytes and sqlite_files.may_be_database(size_bytes))
        ):
            continue
        try:
            status = link_status(f"{parent}/{path}")
        except OSError:
            continue
        if ScannedFile.from_stat(status) == ScannedFile(row.signature, row.ctime_ns, row.executable):
            yield path


def is_behind_link(copy: WorkingCopy, path: str) -> bool:
    """Whether a path, or a directory between it and the working copy's root, is a symlink."""
    parent = parent_of(copy.path)
    return any(is_link(f"{parent}/{part}") for part in with_ancestors([path]) if "/" in part)


def _is_folder(change: Change, row: Row | None) -> bool:
    return change is FOLDER_ROW or (change is None and row is not None and row.is_folder)


def _is_same_change(held: HeldChange, change: Change) -> bool:
    if not isinstance(change, ScannedFile):
        return held == HeldChange("deleted" if change is None else "reverted", 0, held.is_confirmed)
    if held.kind == "emptied":
        return not change.signature.size_bytes
    return held.kind == "reverted" and change.signature.mtime_ns == held.mtime_ns


def _is_outermost_conflict_copy(path: str) -> bool:
    return bool(conflict_original_path(path)) and not conflict_original_path(parent_of(path))


def _matches_row(tree: Tree, path: str, row: Row, storage_root: Path) -> bool:
    """Return whether a path is as its row describes. For a file, `row.status` must already be up to date."""
    try:
        status = tree.at(path).status()
    except OSError:
        return False
    if row.is_folder:
        return stat.S_ISDIR(status.st_mode)
    if not row.is_file:
        return stat.S_ISLNK(status.st_mode) and status.st_mtime_ns == row.signature.mtime_ns
    has_mode = (
        row is _UNCHANGED_ROW
        or bool(status.st_mode & stat.S_IXUSR) == row.executable
        or not stores_executable_bit(storage_root)
    )
    return has_mode and stat.S_ISREG(status.st_mode) and row.status is FileStatus.UNCHANGED
