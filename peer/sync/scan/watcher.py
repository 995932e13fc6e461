"""Turns file system events in mirrors and in the folders that publish into scans of the changed paths.

The periodic scan finds what the events miss, for example on a network disk. Receive-only
folders are not watched, because a program that keeps writing there would keep the daemon scanning. For the same
reason, a mirror ignores the events of the paths that it leaves alone.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from watchfiles import Change, awatch

from cluster.api.tasks import TaskSet, cancel_and_wait, finish_even_if_cancelled, wait_for_event
from peer.home.records import FolderConfig, WorkingCopy
from peer.paths import covering_path, is_internal_name, parent_of
from peer.settings import Timings
from peer.storage import sqlite_files
from peer.storage.atomic import reports_all_changes
from peer.storage.ignores import is_rule_file
from peer.storage.plan import Selector
from peer.sync.scan.scanner import Scanner
from peer.sync.state.copies import WorkingCopies

log = logging.getLogger("trimaran.peer.sync")
logging.getLogger("watchfiles").setLevel(logging.WARNING)

# A mount replaces a directory without an event, so the watched directories are also checked at this interval.
CHECK_SECONDS: Final = 5.0
STARTUP_SECONDS: Final = 0.5  # The time that the operating system is given to set up its watches.
POLL_PAUSE_FACTOR: Final = 50  # Without events, scans pause this many times as long as they ran.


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
    _scan_top_level: Callable[[FolderConfig], Awaitable[None]]
    _tasks: TaskSet
    _timings: Timings
    _roots: dict[FolderConfig, _Root] | None = field(default_factory=dict)  # None forces new watches.

    async def run(self) -> None:
        """Watch until cancelled."""
        tasks: list[asyncio.Task[None]] = []
        try:
            while True:
                self._copies.folders_changed.clear()
                watched = [folder for folder in self._copies.all_folders() if folder.mode != "receive-only"]
                found = await asyncio.to_thread(_find_roots, watched) if watched else {}
                if found != self._roots:
                    self._copies.watched_since.clear()
                    await cancel_and_wait(*tasks)
                    self._roots = found
                    # `awatch` is either recursive or not for all of its paths, so each kind gets its own
                    # task.
                    tasks = [
                        asyncio.create_task(self._watch(found, is_recursive=flag)) for flag in (True, False)
                    ]
                    # The tasks set up their watches in their second step.
                    await asyncio.sleep(0)
                    await asyncio.sleep(0)
                    # No events were reported while the watches were being replaced.
                    self._tasks.start(self._catch_up(watched, STARTUP_SECONDS))
                if not self._copies.folders_changed.is_set():
                    self._copies.watcher_ready.set()
                await wait_for_event(self._copies.folders_changed, CHECK_SECONDS if watched else None)
        finally:
            await cancel_and_wait(*tasks)

    async def _watch(self, roots: dict[FolderConfig, _Root], *, is_recursive: bool) -> None:
        paths = {folder: root.path for folder, root in roots.items() if root.is_recursive == is_recursive}
        if not paths:
            return
        timings, watched_since = self._timings, self._copies.watched_since
        watched_since.update({folder: time.monotonic() for folder in paths if roots[folder].is_reliable})
        stop = asyncio.Event()
        debounce_ms = max(1, int(timings.debounce_seconds * 1000))
        stream = awatch(
            *set(paths.values()),
            watch_filter=None,
            recursive=is_recursive,
            debounce=debounce_ms,
            step=debounce_ms,  # The library polls at this interval, even while nothing changes.
            rust_timeout=0,  # Otherwise the library wakes the event loop every five seconds.
            ignore_permission_denied=True,
            stop_event=stop,
        )
        try:
            # The stream is stopped and never cancelled, because whether a cancellation reaches its thread depends
            # on the version of anyio.
            while events := await finish_even_if_cancelled(anext(stream, None), stop.set):
                # A watch ends with its directory, and a new directory at that path may get the same inode.
                if any((Change.deleted, path) in events for path in paths.values()):
                    self._roots = None
                changed = {path for _, path in events}
                if self._roots is None or any(folder.path in changed for folder in paths):
                    self._copies.folders_changed.set()
                # A database is free again when its side files disappear.
                changed |= {sqlite_files.database_of(path) for path in changed}
                await self._dispatch(paths, changed)
        except (OSError, RuntimeError) as error:  # There are too many directories, or a name is not UTF-8.
            log.warning("file system notifications are unavailable, so watched folders are polled: %s", error)
        finally:
            await stream.aclose()
        for folder in paths:
            watched_since.pop(folder, None)
        while True:
            started_at = time.monotonic()
            await self._catch_up(paths)
            await asyncio.sleep(
                max(timings.settle_seconds / 2, POLL_PAUSE_FACTOR * min(time.monotonic() - started_at, 1))
            )

    async def _dispatch(self, folders: Iterable[FolderConfig], paths: set[str]) -> None:
        """Schedule scans for the changed absolute `paths`, in the working copies that contain them."""
        copies = self._copies
        for folder in folders:
            # The scanner takes paths relative to a working copy's parent, so the first component (`top`)
            # names the working copy.
            parent = (parent_of(folder.path) if folder.name else folder.path.rstrip("/")) + "/"
            by_top: dict[str, set[str]] = {}
            for path in paths:
                if path == folder.path or path.startswith(folder.path + "/"):
                    relative = path.removeprefix(parent)
                    if not any(map(is_internal_name, relative.split("/"))):
                        by_top.setdefault(relative.partition("/")[0], set()).add(relative)
            needs_top_level = False
            for top, changed in by_top.items():
                if not top:
                    continue
                members = [live for live in copies.at(parent + top) if live.synced_folder is not None]
                # An entry without a working copy may be a new or renamed share. Any other may have been deleted.
                needs_top_level |= not members or top in changed
                for live in members:
                    if folder.publishes:
                        self._scanner.schedule(live, changed)
                    elif _may_need_repair(live.copy, folder, changed):
                        # A mirror is always scanned completely, so one scan should cover a burst of changes.
                        self._scanner.schedule(live, changed, self._timings.settle_seconds)
            has_new_rules = any(map(is_rule_file, by_top))
            if needs_top_level or has_new_rules:
                await self._scan_top_level(folder)
            if has_new_rules:
                await self._scanner.scan_all(copies.in_folder(folder))

    async def _catch_up(self, folders: Iterable[FolderConfig], delay_seconds: float = 0.0) -> None:
        """Find the changes in these folders that no event has reported."""
        await asyncio.sleep(delay_seconds)
        await self._scanner.first_scan_done.wait()  # Until then, every working copy looks unwatched.
        for folder in folders:
            await self._scan_top_level(folder)
            await self._scanner.catch_up(self._copies.in_folder(folder))


def _may_need_repair(copy: WorkingCopy, folder: FolderConfig, paths: Iterable[str]) -> bool:
    """Whether a mirror would undo a change at one of these paths."""
    selector, spared = Selector(folder.selection), copy.hook_output.union(copy.issues)
    return any(
        (selector.selects(path) or selector.selects(path, is_folder=True)) and not covering_path(path, spared)
        for path in paths
    )


def _find_roots(folders: Iterable[FolderConfig]) -> dict[FolderConfig, _Root]:
    """Return the directory to watch for each folder. Blocks."""
    roots = {}
    for folder in folders:
        path = Path(folder.path)
        with suppress(OSError):
            # Editors save a file by replacing it, which only its parent directory reports.
            root = path if path.is_dir() else path.parent
            roots[folder] = _Root(str(root), root == path, root.stat().st_ino, reports_all_changes(root))
    return roots
