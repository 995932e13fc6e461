"""Discovers the top-level entries of synced folders, in the group and on disk."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cluster.api import types as t
from cluster.api.tasks import KeyedLocks, TaskSet
from peer.home.records import FolderConfig, GroupKey, PathIssue, WorkingCopy
from peer.paths import METADATA_FOLDER, PathError, check_share_name, with_ancestors
from peer.patterns import TOP_LEVEL_IGNORES, Patterns
from peer.storage import sqlite_files
from peer.storage.ignores import IGNORE_FILE
from peer.storage.store import Store
from peer.storage.update import unchanged_entries
from peer.sync.planning.next_version import is_mass_deletion
from peer.sync.scan.scanner import Scanner
from peer.sync.state.copies import LiveCopy, WorkingCopies
from peer.sync.state.local_state import LocalState
from peer.sync.top_level.renames import Renames
from peer.tracker.agent import TrackerAgent
from peer.tracker.group_view import GroupView


@dataclass(eq=False)
class TopLevel:
    """Creates working copies for new shares and for new local entries."""

    _agent: TrackerAgent
    _store: Store
    _copies: WorkingCopies
    _scanner: Scanner
    _renames: Renames
    _tasks: TaskSet

    def __post_init__(self) -> None:
        self.lock = KeyedLocks()  # Held, by path, while a folder is scanned.
        self.unavailable: dict[FolderConfig, str] = {}  # The group folders that cannot be read, and why.
        # The entries at the top of each two-way group folder that cannot become shares, by name.
        self.rejected: dict[FolderConfig, dict[str, PathIssue]] = {}
        # The monotonic time at which each working copy of a two-way folder was first found missing. These
        # working copies are the candidates when a new entry may be the result of a rename.
        self._vanished_at: dict[FolderConfig, dict[LiveCopy, float]] = {}
        self._due: set[FolderConfig] = set()  # The folders for which `scan_soon` is waiting.
        self._copies.on_vacated = self._fill_vacancy
        self._agent.views.subscribe(self._view_changed)

    def _view_changed(self, view: GroupView, share_ids: Collection[int] | None) -> None:
        for folder in self._copies.folders.values():
            if folder.group == view.key:
                heads = view.shares.values() if share_ids is None else map(view.shares.get, share_ids)
                self.populate(folder, view, filter(None, heads))
                if share_ids is None and view.is_loaded and folder.publishes and not folder.name:
                    self._tasks.start(self.scan(folder))

    def _fill_vacancy(self, group: GroupKey, path: str, share_id: int) -> None:
        """Create the working copies that are missing after another one has left a path or a share."""
        view = self._agent.views.get(group)
        heads = [view.shares.get(share_id), view.by_name(path.rpartition("/")[2])]
        for folder in self._copies.folders.values():
            if folder.group == group:
                self.populate(folder, view, filter(None, heads))
                if share_id and folder.publishes:
                    self.scan_soon(folder)  # Files that have left their share become a new one.

    def populate(self, folder: FolderConfig, view: GroupView, heads: Iterable[t.FileView]) -> None:
        """Create the missing working copies of these shares. A share whose path is taken must wait for it."""
        copies = self._copies

        def has_member(candidates: Iterable[LiveCopy]) -> bool:
            return any(live.synced_folder == folder for live in candidates)

        if folder.name:
            if not has_member(copies.at(folder.path)):
                live = copies.create(folder.group, folder.name, Path(folder.path))
                live.copy.synced_as, live.local = folder.name, LocalState()
                self._scanner.schedule(live, [live.copy.top])
        elif view.is_loaded:
            for head in heads:
                path = f"{folder.path.rstrip('/')}/{head.name}"
                if not has_member((*copies.for_share(folder.group, head.file_id), *copies.at(path))):
                    copies.create(folder.group, head.name, Path(path), head)

    async def scan(self, folder: FolderConfig) -> None:
        """Check that a group folder is available. In a two-way folder, also find new, renamed and deleted shares."""
        copies = self._copies
        if folder.name:
            return
        async with self.lock(folder.path):
            try:
                names = await asyncio.to_thread(_list_top_level, folder)
            except OSError as error:
                self.unavailable[folder] = error.strerror or "unknown error"
                return
            # The disk is back, so the failures that its absence caused no longer apply.
            if self.unavailable.pop(folder, None) is not None:
                for live in copies.in_folder(folder):
                    live.failures.clear()
                    copies.mark_dirty(live)
                    if live.is_saved:
                        self._scanner.schedule(live, [live.copy.top])
            if not folder.publishes or not self._agent.views.get(folder.group).is_loaded:
                return
            members, excluded = copies.in_folder(folder), Patterns(folder.exclude)
            vanished = [live for live in members if live.copy.top not in names and not live.copy.is_removed]
            # Forget the new entries that were deleted or excluded before they were ever published.
            for live in members:
                is_new = not (live.is_saved or live.copy.share_id or live.copy.request or live.task)
                if is_new and (live.copy.top not in names or excluded.match(live.copy.top)):
                    await copies.forget(live)
            now, before = time.monotonic(), self._vanished_at.get(folder, {})
            self._vanished_at[folder] = {live: before.get(live, now) for live in vanished if live.copy.base}
            self.rejected[folder] = {}
            for name in sorted(names - {live.copy.top for live in members}):
                with suppress(OSError):  # The next scan tries again.
                    await self._add_local_entry(folder, name)
            await self._review_deletions(folder, now)

    async def _review_deletions(self, folder: FolderConfig, listed_at: float) -> None:
        """Decide for all deleted entries together whether their deletion may spread, as for one directory."""
        copies, index = self._copies, self._store.index
        deleted = {
            live: since
            for live, since in self._vanished_at[folder].items()
            if live.copy.deletion is None or live.copy.deletion.spreads
        }
        if not deleted:
            return
        members = copies.in_folder(folder)
        # By then a rename has been recognized, and the destination of a move has been scanned.
        is_settled = listed_at - max(deleted.values()) > 2 * self._agent.timings.settle_seconds
        is_settled &= not any(live.local.may_be_deleting for live in members)
        found_missing = {live for live in deleted if live.copy.deletion}
        # The guard must see all deletions at once. An incomplete entry may be missing because it has yet to arrive.
        is_settled &= not any(live.copy.is_complete for live in deleted.keys() - found_missing)
        if is_settled:
            # An entry that has become restricted since must not keep the others from being judged together.
            await self.hold_mass_deletion(folder, max(deleted, key=copies.is_plain_entry))
        unpublished = {signature for live in members for signature in live.local.changed_files.values()}
        for live in deleted:
            # A moved file stays in its old share until the group has it in the new one.
            signatures = (row.signature for _, row in index.iter_rows(live.copy))
            is_moving = unpublished and not await asyncio.to_thread(unpublished.isdisjoint, signatures)
            live.is_deletion_settled = is_settled and live in found_missing and not is_moving
            copies.mark_dirty(live)
            if not live.is_deletion_settled:
                self.scan_soon(folder)

    async def hold_mass_deletion(self, folder: FolderConfig, changed: LiveCopy) -> None:
        """Hold the new deletions of a working copy for the user's answer, if they are part of a mass deletion.

        A group folder is one directory to its user, so its entries are judged together.
        """
        if folder.allow_mass_deletion:
            return
        copies, members = self._copies, [changed]
        if copies.is_plain_entry(changed):
            members = list(filter(copies.is_plain_entry, copies.in_folder(folder)))
        if gone := [live for live in members if live.copy.deletion]:
            await self._scanner.scan_all(gone)  # This lists their paths, now that they are known to spread.
        before = await asyncio.to_thread(sum, (self._store.index.count_files(live.copy) for live in members))
        new_signatures = {signature for live in members for signature in live.local.changed_files.values()}
        lost, deletions = 0, {}
        for live in members:
            modified, earlier = live.local.observation.modified, live.copy.mass_deletion.keys()
            deleted = live.local.deleted_paths - earlier
            files = deleted & modified.keys()
            before -= len(earlier & modified.keys())
            lost += len(files) - len(live.local.changed_files.keys() - modified.keys())
            moved = {path for path in files if modified[path].signature in new_signatures}
            deletions[live] = deleted - (set(with_ancestors(moved)) - set(with_ancestors(files - moved)))
        # Without a metadata directory in it, an emptied directory looks like an unmounted disk.
        has_marker = folder.receives and (folder.name or not changed.copy.is_mount_point)
        if is_mass_deletion(before, before - lost) or (0 < before == lost and not has_marker):
            held = [live for live in members if deletions[live]]
            for live in held:
                live.copy.mass_deletion = live.copy.mass_deletion | dict.fromkeys(deletions[live], False)
            for live in held:
                await copies.save_if_possible(live)
                self._scanner.schedule(live, ())

    async def _add_local_entry(self, folder: FolderConfig, name: str) -> None:
        """Create a working copy for a new file or directory, unless it is a renamed working copy."""
        copies, path = self._copies, Path(folder.path, name)
        vanished = self._vanished_at[folder]

        def is_taken() -> bool:
            """Whether the path has a working copy or the folder is gone. An `await` can change either."""
            is_current = copies.folders.get((folder.group, folder.path)) == folder
            return not is_current or any(live.copy.group == folder.group for live in copies.at(str(path)))

        def find_renamed() -> LiveCopy | None:
            gone = (live for live in vanished if not live.copy.exists())
            return next((live for live in gone if self._has_most_files(live.copy, name)), None)

        if is_taken() or copies.is_in_replica(path) or await asyncio.to_thread(_is_ignored, folder, path):
            return
        if (issue := await asyncio.to_thread(_why_not_shareable, path)) is not None:
            self.rejected[folder][name] = issue
            return
        renamed = await asyncio.to_thread(find_renamed) if vanished else None
        if is_taken():
            return
        if renamed is None:
            live = copies.create(folder.group, name, path)
            live.local = LocalState()
            self._scanner.schedule(live, [name])
            return
        # An editor may be renaming the old file to a backup, and is about to write a new one.
        if time.monotonic() - vanished[renamed] < self._agent.timings.settle_seconds:
            self.scan_soon(folder)
            return
        async with copies.suspended(renamed):
            renamed.copy.is_renamed_locally = name != renamed.name
            await self._renames.rename_on_disk(renamed, name)

    def scan_soon(self, folder: FolderConfig) -> None:
        """Scan a folder again when its changes may have settled. Calls until then are merged."""

        async def scan_later() -> None:
            await asyncio.sleep(self._agent.timings.settle_seconds)
            self._due.remove(folder)
            await self.scan(folder)

        if folder not in self._due:
            self._due.add(folder)
            self._tasks.start(scan_later())

    def _has_most_files(self, copy: WorkingCopy, name: str) -> bool:
        """Whether the entry `name` next to a working copy has over half of its files, unchanged. Blocks."""
        matches = list(unchanged_entries(copy, self._store, name))
        return 2 * sum(matches) > len(matches)


def _list_top_level(folder: FolderConfig) -> set[str]:
    """Return the names in a group folder, if it publishes. Blocks. Raises `OSError` if it is unavailable."""
    Path(folder.path, METADATA_FOLDER).stat()
    return {entry.name for entry in os.scandir(folder.path)} if folder.publishes else set()


def _is_ignored(folder: FolderConfig, path: Path) -> bool:
    """Whether a new entry at the top of a two-way folder is left out without a report. Blocks."""
    is_folder = path.is_dir()
    ignored = Patterns((*TOP_LEVEL_IGNORES, ".*", f"!{IGNORE_FILE}", *folder.exclude))
    if ignored.match(path.name, is_folder=is_folder) or sqlite_files.is_side_file(str(path)):
        return True
    if is_folder:
        return not any(path.iterdir())  # A new, empty directory is usually about to be renamed.
    return bool(folder.include) and not Patterns(folder.include).match(path.name)


def _why_not_shareable(path: Path) -> PathIssue | None:
    """Return why a new entry at the top of a two-way folder cannot become a share. Blocks."""
    try:
        check_share_name(path.name)
    except PathError as error:
        return PathIssue("not-shareable", error.reason)
    if path.is_symlink() or not (path.is_file() or path.is_dir()):
        return PathIssue("not-shareable", "it is neither a regular file nor a folder")
    return None
