"""Keeps the watched directories equal to those that the scans visit.

A scan watches each directory before it reads it, so every change is seen by the scan or reported afterwards. When it
ends, it removes the watches that it has not used. Nothing else walks a folder in order to watch it.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import threading
from collections import Counter
from collections.abc import Container, Set
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Final

from peer.paths import covering_path
from peer.supervision.stacks import idle
from peer.sync.scan import notifications
from peer.sync.state.live_copy import LiveCopy
from trimaran.system import file_systems
from trimaran.system.features import WATCHES_EACH_DIRECTORY
from trimaran.tasks import wait_for_event

log = logging.getLogger("trimaran.peer.sync")

# A scan cannot read such a path either. Its parent reports when that changes.
_NO_DIRECTORY: Final = (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ELOOP, errno.ENAMETOOLONG)
_LIMITS: Final[dict[int | None, str]] = {
    errno.ENOSPC: "the system allows no more watches; raise fs.inotify.max_user_watches",
    errno.EMFILE: "the system allows no more watchers; raise fs.inotify.max_user_instances",
}


@dataclass
class _Watched:
    """The watches of one working copy."""

    # By absolute path, each with the number of the latest scan that has used it.
    directories: dict[str, int] = field(default_factory=dict)
    is_reliable: bool = False  # A full scan has ended on a file system that reports every change.
    problem: str = ""  # Why some changes cause no event.
    has_ended: bool = False  # A scan that is still running must add no watches.


class Watches:
    """The watches of all working copies. Use it on the event loop, unless a method says that it blocks."""

    def __init__(self, debounce_seconds: float) -> None:
        self._debounce_seconds = debounce_seconds
        # It is opened for the first folder, because each user may have only a few.
        self._notifications: notifications.Notifications | None = None
        self._is_open = asyncio.Event()
        self._is_closed = False
        self._scan_numbers = count(1)
        self._lock = threading.Lock()  # Guards the following. It is never held while a path is looked up.
        self._by_copy: dict[int, _Watched] = {}
        self._users: Counter[str] = Counter()  # How many working copies watch each directory.

    def begin_scan(self, live: LiveCopy) -> ScanWatches | None:
        """Return the watches for one scan, or None if the working copy is not to be watched.

        A receive-only folder is not, because a program that keeps writing there would keep the daemon scanning.
        """
        folder = live.synced_folder
        if folder is None or folder.is_receive_only or self._is_closed:
            return None
        with self._lock:
            watched = self._by_copy.setdefault(live.copy.id, _Watched())
        scan = ScanWatches(self, watched, next(self._scan_numbers), live.copy.path, folder.path)
        try:
            if self._notifications is None:
                self._notifications = notifications.open_notifications(self._debounce_seconds)
                self._is_open.set()
        except OSError as error:
            scan.problem = _describe(error)
        return scan

    def are_complete(self, live: LiveCopy) -> bool:
        """Whether events report every change to a working copy since its last full scan."""
        watched = self._by_copy.get(live.copy.id, _Watched())
        return watched.is_reliable and not watched.problem

    def problem(self, live: LiveCopy) -> str:
        """Return why the watches of a working copy miss some changes, or ""."""
        return self._by_copy.get(live.copy.id, _Watched()).problem

    async def changes(self) -> set[str] | None:
        """Wait for a burst of changes, and return their absolute paths, or None if some events were lost."""
        await wait_for_event(self._is_open)
        assert self._notifications is not None
        return await idle(self._notifications.changes())

    async def keep_only(self, wanted: Container[int]) -> None:
        """Remove the watches of the working copies with other ids."""
        with self._lock:
            others = [self._by_copy.pop(copy_id) for copy_id in list(self._by_copy) if copy_id not in wanted]
            for watched in others:
                watched.has_ended = True
        for watched in others:
            await asyncio.to_thread(self.remove_unused, watched, next(self._scan_numbers), None)

    def close(self) -> None:
        self._is_closed = True
        if self._notifications is not None:
            self._notifications.close()

    def add(self, watched: _Watched, scan_number: int, directory: str, root: str) -> None:
        """Watch a directory for a scan. Blocks. Raises `OSError`."""
        # The record comes first, so that no other scan removes the new watch.
        with self._lock:
            if watched.has_ended:
                return
            self._users[directory] += directory not in watched.directories
            watched.directories[directory] = max(scan_number, watched.directories.get(directory, 0))
        if self._notifications is not None:
            self._notifications.add(directory, root)

    def remove_unused(self, watched: _Watched, scan_number: int, subtrees: Set[str] | None) -> None:
        """Remove the watches in `subtrees`, or anywhere, that neither this scan nor a later one has used. Blocks."""
        with self._lock:
            unused = [directory for directory, number in watched.directories.items() if number < scan_number]
        for directory in unused:
            if subtrees is not None and not covering_path(directory, subtrees):
                continue
            with self._lock:
                if watched.directories.get(directory, scan_number) >= scan_number:
                    continue
                del watched.directories[directory]
                self._users[directory] -= 1
                if not self._users[directory]:
                    del self._users[directory]
                    if self._notifications is not None:
                        self._notifications.remove(directory)


@dataclass
class ScanWatches:
    """The watches that one scan uses. All methods block. Paths are those of the index, and "" is their parent."""

    _watches: Watches
    _watched: _Watched
    _number: int
    _copy_path: str
    _folder_path: str
    problem: str = ""  # Why some changes cause no event. The scan may set it too.

    def add(self, path: str, *, is_visited: bool = True) -> bool:
        """Watch a directory, and return False if there is none that can be read.

        The watch ends with this scan, unless some call says that the directory `is_visited`.
        """
        number = self._number if is_visited else 0
        try:
            self._watches.add(self._watched, number, self._location(path), self._folder_path)
        except OSError as error:
            if error.errno in _NO_DIRECTORY:
                return False
            self.problem = _describe(error)
        return True

    def finish(self, subtrees: Set[str] | None) -> None:
        """End a scan of these subtrees, or of everything for None."""
        watched, earlier_problem = self._watched, self._watched.problem
        if subtrees is None:
            self._watches.remove_unused(watched, self._number, None)
            place = Path(self._copy_path if os.path.lexists(self._copy_path) else self._location(""))
            watched.is_reliable = file_systems.reports_all_changes(place)
            if WATCHES_EACH_DIRECTORY and not watched.is_reliable and os.path.lexists(place):
                self.problem = "its file system may not report every change, as on a network disk"
            watched.problem = self.problem
        else:
            # Most scans are of a few files, and must not go through all watches.
            if directories := set(filter(watched.directories.__contains__, map(self._location, subtrees))):
                self._watches.remove_unused(watched, self._number, directories)
            watched.problem = self.problem or watched.problem
        if watched.problem not in ("", earlier_problem):
            log.warning("%r is scanned every minute: %s", self._copy_path, watched.problem)

    def _location(self, path: str) -> str:
        parent = self._copy_path.rpartition("/")[0]
        return f"{parent}/{path}" if path else Path(self._copy_path).parent.as_posix()


def _describe(error: OSError) -> str:
    return _LIMITS.get(error.errno) or f"it cannot be watched: {error.strerror}"
