"""Turns file system events in mirrors and in the folders that publish into scans of the changed paths.

The periodic scan finds what the events miss, for example on a network disk. Receive-only
folders are not watched, because a program that keeps writing there would keep the daemon scanning. For the same
reason, a mirror ignores the events of the paths that it leaves alone.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from watchfiles import Change, awatch

from peer.home.records import FolderConfig, WorkingCopy
from peer.paths import covering_path, is_internal_name, parent_of
from peer.settings import Timings
from peer.storage import sqlite_files
from peer.storage.plan import Selector
from peer.supervision.stacks import idle
from peer.supervision.supervisor import Supervisor
from peer.supervision.watchdog import ALL_FOLDERS
from peer.sync.scan.scanner import Scanner
from peer.sync.state.copies import WorkingCopies
from trimaran.network.backoff import backoff_seconds
from trimaran.system.file_systems import reports_all_changes
from trimaran.tasks import cancel_and_wait, finish_even_if_cancelled, wait_for_event

log = logging.getLogger("trimaran.peer.sync")
logging.getLogger("watchfiles").setLevel(logging.WARNING)

# A mount replaces a directory without an event, so the watched directories are also checked at this interval.
CHECK_SECONDS: Final = 5.0
STARTUP_SECONDS: Final = 0.5  # The time that the operating system is given to set up its watches.
POLL_PAUSE_FACTOR: Final = 50  # Without events, scans pause this many times as long as they ran.
# After an error, the watches are set up again with this backoff, because that walks all watched directories.
RETRY_SECONDS: Final = 1.0
RETRY_SECONDS_MAX: Final = 600.0

_FolderScan: TypeAlias = Callable[[FolderConfig], Awaitable[None]]


class _Root(NamedTuple):
    """The directory that is watched for a folder."""

    path: str
    is_recursive: bool
    inode: int  # It shows when the directory is replaced.
    is_reliable: bool


@dataclass(eq=False)
class Watcher:
    """Watches synced folders, and polls them if notifications fail. It runs on the event loop."""

    _copies: WorkingCopies
    _scanner: Scanner
    _scan_top_level: _FolderScan
    _tasks: Supervisor
    _timings: Timings
    _roots: dict[FolderConfig, _Root] | None = field(default_factory=dict)  # None forces new watches.
    _lookups: dict[FolderConfig, asyncio.Task[_Root | None]] = field(default_factory=dict)  # Unanswered ones.
    # The scans that are running in the background, and whether each has been requested again since it began.
    _scans: dict[tuple[_FolderScan, FolderConfig], bool] = field(default_factory=dict)

    async def run(self) -> None:
        """Watch until cancelled."""
        tasks: list[asyncio.Task[None]] = []
        self._roots = None
        try:
            while True:
                self._copies.folders_changed.clear()
                watched = [folder for folder in self._copies.all_folders() if not folder.is_receive_only]
                found = await self._find_roots(watched)
                # A folder whose disk does not respond keeps its watches, but new ones would block the event loop.
                is_changed = self._roots is None or any(
                    found.get(folder) != self._roots.get(folder)
                    for folder in (*found, *self._roots)
                    if folder not in self._lookups
                )
                if is_changed:
                    await cancel_and_wait(*tasks)
                    self._roots = found
                    tasks = await self._start_watches(found)
                    for folder in watched:
                        if (
                            folder not in found
                        ):  # Its directory has disappeared, or its disk does not respond.
                            self._scan_in_background(self._catch_up_soon, folder)
                if not self._copies.folders_changed.is_set():
                    self._copies.watcher_ready.set()
                await wait_for_event(self._copies.folders_changed, CHECK_SECONDS if watched else None)
        finally:
            await cancel_and_wait(*tasks)

    async def _find_roots(self, folders: Sequence[FolderConfig]) -> dict[FolderConfig, _Root]:
        """Return the directory to watch for each folder that has one, and whose disk responds."""
        started = {
            folder: self._tasks.start(asyncio.to_thread(_find_root, folder))
            for folder in folders
            if folder not in self._lookups
        }
        self._lookups = {folder: started.get(folder) or self._lookups[folder] for folder in folders}
        if started:
            await asyncio.wait(started.values(), timeout=self._timings.disk_probe_seconds)
        roots = {}
        for folder in folders:
            if self._lookups[folder].done() and (root := self._lookups.pop(folder).result()) is not None:
                roots[folder] = root
        return roots

    async def _start_watches(self, roots: Mapping[FolderConfig, _Root]) -> list[asyncio.Task[None]]:
        """Start a task for each kind of root, because `awatch` is either recursive or not for all of its paths."""
        tasks = []
        for is_recursive in (True, False):
            if selected := {
                folder: root for folder, root in roots.items() if root.is_recursive == is_recursive
            }:
                has_started = asyncio.Event()
                watch = partial(self._watch, selected, has_started, is_recursive=is_recursive)
                tasks.append(self._tasks.supervise("the file watcher", watch, scope=ALL_FOLDERS))
                await wait_for_event(has_started, CHECK_SECONDS)
        return tasks

    async def _watch(
        self, roots: Mapping[FolderConfig, _Root], has_started: asyncio.Event, *, is_recursive: bool
    ) -> None:
        """Follow the events in these folders until cancelled, and poll them while that is impossible."""
        failures = 0
        while True:
            started_at, stop = time.monotonic(), asyncio.Event()
            following = self._follow_events(roots, has_started, stop, is_recursive=is_recursive)
            try:
                # `awatch` is stopped and never cancelled, because whether a cancellation reaches its thread depends
                # on the version of anyio.
                await idle(finish_even_if_cancelled(following, stop.set))
            except* (OSError, RuntimeError) as errors:
                # There are too many directories, or an event has a name that is not UTF-8. anyio wraps the error
                # in a group.
                log.warning(
                    "file system notifications are unavailable, so folders are polled: %s",
                    errors.exceptions[0],
                )
            failures = failures + 1 if time.monotonic() - started_at < CHECK_SECONDS else 1
            await self._poll(list(roots), backoff_seconds(failures, RETRY_SECONDS, RETRY_SECONDS_MAX))

    async def _follow_events(
        self,
        roots: Mapping[FolderConfig, _Root],
        has_started: asyncio.Event,
        stop: asyncio.Event,
        *,
        is_recursive: bool,
    ) -> None:
        """Set up the watches, and dispatch their events until `stop` is set. This waits for nothing else."""
        watched_since, directories = self._copies.watched_since, {root.path for root in roots.values()}
        debounce_ms = max(1, int(self._timings.debounce_seconds * 1000))
        # No other task runs between here and the setup of the watches.
        watched_since.update({folder: time.monotonic() for folder, root in roots.items() if root.is_reliable})
        # `awatch` silently skips a directory that has just disappeared, and it may return with the same inode.
        if not all(map(os.path.exists, directories)):
            self._roots = None
            self._copies.folders_changed.set()
        has_started.set()
        for folder in roots:  # Earlier changes have caused no event.
            self._scan_in_background(self._catch_up_soon, folder)
        try:
            async for reported in awatch(
                *directories,
                watch_filter=None,
                recursive=is_recursive,
                debounce=debounce_ms,
                step=debounce_ms,  # The library polls at this interval, even while nothing changes.
                rust_timeout=0,  # Otherwise the library wakes the event loop every five seconds.
                ignore_permission_denied=True,
                stop_event=stop,
            ):
                events = {(change, path.replace(os.sep, "/")) for change, path in reported}
                # A watch ends with its directory, and a new directory at that path may get the same inode.
                if any((Change.deleted, path) in events for path in directories):
                    self._roots = None
                changed = {path for _, path in events}
                if self._roots is None or any(folder.path in changed for folder in roots):
                    self._copies.folders_changed.set()
                # A database is free again when its side files disappear.
                changed |= {sqlite_files.database_of(path) for path in changed}
                self._dispatch(roots, changed)
        finally:
            for folder in roots:
                watched_since.pop(folder, None)

    async def _poll(self, folders: Sequence[FolderConfig], seconds: float) -> None:
        """Scan folders again and again for at least this long."""
        ends_at = time.monotonic() + seconds
        while (started_at := time.monotonic()) < ends_at:
            for folder in folders:
                await self._catch_up(folder)
            pause_seconds = POLL_PAUSE_FACTOR * min(time.monotonic() - started_at, 1)
            await asyncio.sleep(max(self._timings.settle_seconds / 2, pause_seconds))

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

    def _scan_in_background(self, scan: _FolderScan, folder: FolderConfig) -> None:
        """Run a scan in a task of its own, so that a slow or failing folder delays no other. Requests are merged."""
        key = scan, folder

        async def run() -> None:
            while folder in self._copies.folders.values():
                self._scans[key] = False
                await scan(folder)
                if not self._scans[key]:
                    break
            del self._scans[key]

        if key not in self._scans:
            self._tasks.supervise(f"the scan of {folder.path}", run, scope=folder.path)
        self._scans[key] = True

    async def _catch_up_soon(self, folder: FolderConfig) -> None:
        await asyncio.sleep(STARTUP_SECONDS)
        await self._catch_up(folder)

    async def _catch_up(self, folder: FolderConfig) -> None:
        """Find the changes in a folder that no event has reported."""
        await self._scanner.wait_for_first_scan(folder)  # Until then, every working copy looks unwatched.
        await self._scan_top_level(folder)
        await self._scanner.catch_up(self._copies.in_folder(folder))


def _may_need_repair(copy: WorkingCopy, folder: FolderConfig, paths: Iterable[str]) -> bool:
    """Whether a mirror would undo a change at one of these paths."""
    selector, spared = Selector(folder.selection), copy.hook_output.union(copy.issues)
    return any(
        (selector.selects(path) or selector.selects(path, is_folder=True)) and not covering_path(path, spared)
        for path in paths
    )


def _find_root(folder: FolderConfig) -> _Root | None:
    """Return the directory to watch for a folder, or None if it has none. Blocks."""
    path = Path(folder.path)
    try:
        # Editors save a file by replacing it, which only its parent directory reports.
        root = path if path.is_dir() else path.parent
        return _Root(root.as_posix(), root == path, root.stat().st_ino, reports_all_changes(root))
    except OSError:
        return None
