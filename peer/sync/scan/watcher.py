"""Turns file system events in mirrors and in the folders that publish into scans of the changed paths.

The scans set up the watches; see `Watches`. A mirror ignores the events of the paths that it leaves alone, because a
program that keeps writing there would keep the daemon scanning.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from peer.home.records import FolderConfig, WorkingCopy
from peer.paths import PathsWhere, covering_path, is_internal_name, is_utf8, parent_of
from peer.settings import Timings
from peer.storage import sqlite_files
from peer.storage.plan import Selector
from peer.supervision.supervisor import Supervisor
from peer.sync.scan.scanner import Scanner
from peer.sync.scan.watches import Watches
from peer.sync.state.copies import WorkingCopies
from trimaran.system.entries import path_status
from trimaran.system.mounts import mount_points
from trimaran.tasks import wait_for_event

# A mount or the rename of a parent causes no event, so each folder's place is checked at this interval.
CHECK_SECONDS: Final = 5.0


@dataclass(eq=False)
class Watcher:
    """Schedules scans for the changes in the watched folders. It runs on the event loop."""

    _copies: WorkingCopies
    _watches: Watches
    _scanner: Scanner
    _scan_top_level: Callable[[FolderConfig], Awaitable[None]]
    _tasks: Supervisor
    _timings: Timings
    _checked: set[FolderConfig] = field(default_factory=set)  # The folders for which `_check_place` runs.
    _is_dispatching: bool = False  # If it is set when `run` restarts, a failure has lost some events.

    async def run(self) -> None:
        """Dispatch events until cancelled. If events were lost, all watched folders are scanned."""
        while True:
            paths = None if self._is_dispatching else await self._watches.changes()
            self._is_dispatching = True
            folders = self._watched_folders()
            if paths is None:
                paths = {live.copy.path for folder in folders for live in self._copies.in_folder(folder)}
            # The index cannot look up a name that is not UTF-8, so its directory is scanned instead.
            paths = {covering_path(path, PathsWhere(is_utf8)) or "" for path in paths}
            # A database is free again when its side files disappear.
            self._dispatch(folders, paths | set(map(sqlite_files.database_of, paths)))
            self._is_dispatching = False

    async def follow_folders(self) -> None:
        """Check the place of each new folder, and remove the watches of former working copies, until cancelled."""
        while True:
            self._copies.folders_changed.clear()
            folders = self._watched_folders()
            for folder in set(folders) - self._checked:
                self._checked.add(folder)
                check = partial(self._check_place, folder)
                self._tasks.supervise(f"the check of {folder.path}", check, scope=folder.path)
            await self._watches.keep_only(
                {live.copy.id for folder in folders for live in self._copies.in_folder(folder)}
            )
            await wait_for_event(self._copies.folders_changed)

    def _watched_folders(self) -> list[FolderConfig]:
        return [folder for folder in self._copies.folders.values() if not folder.is_receive_only]

    async def _check_place(self, folder: FolderConfig) -> None:
        """Scan a folder whenever its path leads elsewhere or its mounts change, for as long as it has these settings.

        Each folder has a task of its own, so that a hung disk delays no other.
        """
        previous = None
        while self._copies.folders.get((folder.group, folder.path)) == folder:
            place = await asyncio.to_thread(_place_of, folder)
            if previous not in (None, place):
                await self._scan_top_level(folder)
                for live in self._copies.in_folder(folder):
                    if live.is_saved or folder.is_single_share:
                        self._scanner.schedule(live, [live.copy.top])
            previous = place
            await asyncio.sleep(CHECK_SECONDS)
        self._checked.remove(folder)

    def _dispatch(self, folders: Iterable[FolderConfig], paths: set[str]) -> None:
        """Schedule scans for the changed absolute `paths`, in the working copies that contain them."""
        copies = self._copies
        for folder in folders:
            # The scanner takes paths relative to a working copy's parent, so the first component (`top`)
            # names the working copy.
            parent = (parent_of(folder.path) if folder.is_single_share else folder.path.rstrip("/")) + "/"
            by_top: dict[str, set[str]] = {}
            for path in paths:
                if path == folder.path or path.startswith(folder.path + "/"):
                    relative = path.removeprefix(parent)
                    if not any(map(is_internal_name, relative.split("/"))):
                        by_top.setdefault(relative.partition("/")[0], set()).add(relative)
            for top, changed in by_top.items():
                if not top:
                    continue
                members = [live for live in copies.at(parent + top) if live.synced_folder is not None]
                for live in members:
                    if folder.publishes:
                        self._scanner.schedule(live, changed)
                    elif _may_need_repair(live.copy, folder, changed):
                        # A mirror is always scanned completely, so one scan should cover a burst of changes.
                        self._scanner.schedule(live, changed, self._timings.settle_seconds)


def _may_need_repair(copy: WorkingCopy, folder: FolderConfig, paths: Iterable[str]) -> bool:
    """Whether a mirror would undo a change at one of these paths."""
    selector, spared = Selector(folder.selection), copy.hook_output.union(copy.issues)
    return any(
        (selector.selects(path) or selector.selects(path, is_folder=True)) and not covering_path(path, spared)
        for path in paths
    )


def _place_of(folder: FolderConfig) -> tuple[object, ...]:
    """Return a value that changes with the directory at a folder's path, and with the mounts in it. Blocks."""
    for path in (f"{folder.path}/.", f"{parent_of(folder.path)}/."):
        with suppress(OSError):
            status = path_status(path)
            return path, status.st_dev, status.st_ino, mount_points(folder.path)
    return ()
