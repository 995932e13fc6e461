"""The operating system's notifications about changed files.

Linux watches each directory by itself. macOS and Windows watch a whole tree at once, without walking it.
"""

from __future__ import annotations

import asyncio
import os
import threading
from contextlib import suppress
from typing import Protocol

from trimaran.system.entries import path_status, scan_folder
from trimaran.system.features import WATCHES_EACH_DIRECTORY
from trimaran.tasks import wait_for_event


class Notifications(Protocol):
    """Create, await and close it on the event loop. Any thread may add and remove directories. Paths are absolute."""

    def add(self, directory: str, root: str) -> None:
        """Report the changes to the entries of a directory, which is in or above the synced folder `root`.

        Changes that follow the call are reported, even if the path had led to another directory before. Blocks. Raises
        `OSError`.
        """

    def remove(self, directory: str) -> None: ...

    async def changes(self) -> set[str] | None:
        """Wait for a burst of changes, and return their paths, or None if some events were lost."""

    def close(self) -> None: ...


def open_notifications(debounce_seconds: float) -> Notifications:
    """Raises `OSError`."""
    return (DirectoryNotifications if WATCHES_EACH_DIRECTORY else TreeNotifications)(debounce_seconds)


class DirectoryNotifications:
    """Uses inotify(7). A watch belongs to an inode, which may have several paths."""

    def __init__(self, debounce_seconds: float) -> None:
        from inotify_simple import INotify, flags  # noqa: PLC0415 - only Linux has it

        self._debounce_seconds = debounce_seconds
        self._inotify, self._flags = INotify(), flags
        # A write through a memory map causes no event until the file is closed.
        self._mask = flags.MODIFY | flags.CLOSE_WRITE | flags.ATTRIB | flags.ONLYDIR | flags.EXCL_UNLINK
        self._mask |= flags.CREATE | flags.DELETE | flags.DELETE_SELF
        self._mask |= flags.MOVED_FROM | flags.MOVED_TO | flags.MOVE_SELF
        self._lock = threading.Lock()  # Guards the following. It is never held while a path is looked up.
        self._watches: dict[str, int] = {}
        self._directories: dict[int, tuple[str, ...]] = {}
        self._removals = 0

    def add(self, directory: str, root: str) -> None:
        while not self._inotify.closed:
            removals = self._removals
            watch = self._inotify.add_watch(directory, self._mask)
            with self._lock:
                if removals != self._removals:
                    continue  # Another thread may have removed this watch, under another path.
                if self._watches.get(directory) != watch:
                    self._remove(directory)
                    self._watches[directory] = watch
                    self._directories[watch] = (*self._directories.get(watch, ()), directory)
                return

    def remove(self, directory: str) -> None:
        with self._lock:
            self._remove(directory)

    def _remove(self, directory: str) -> None:
        if (watch := self._watches.pop(directory, None)) is None:
            return
        if others := tuple(other for other in self._directories.pop(watch) if other != directory):
            self._directories[watch] = others
            return
        self._removals += 1
        with suppress(OSError):  # The watch has ended with its directory.
            self._inotify.rm_watch(watch)

    async def changes(self) -> set[str] | None:
        loop, descriptor, is_readable = asyncio.get_running_loop(), self._inotify.fileno(), asyncio.Event()
        loop.add_reader(descriptor, is_readable.set)
        try:
            await wait_for_event(is_readable)
        finally:
            loop.remove_reader(descriptor)
        await asyncio.sleep(self._debounce_seconds)
        events = self._inotify.read(timeout=0)
        if any(event.mask & self._flags.Q_OVERFLOW for event in events):
            return None
        with self._lock:
            return {
                f"{directory.rstrip('/')}/{event.name}".removesuffix("/")
                for event in events
                for directory in self._directories.get(event.wd, ())
            }

    def close(self) -> None:
        with self._lock:
            self._watches.clear()
            self._inotify.close()


class _Tree(threading.Thread):
    """Runs one watch of the `watchfiles` library, which asks `is_set` at each step whether to stop."""

    def __init__(self, path: str, *, is_recursive: bool, owner: TreeNotifications) -> None:
        super().__init__(name="watch", daemon=True)
        self._path, self._is_recursive, self._owner = path, is_recursive, owner
        self.inode = path_status(path).st_ino
        self.users: set[str] = set()  # The added directories that rely on this watch.
        self.has_begun = threading.Event()  # The watch is set up, or has failed.
        self.is_stopped = False
        self.error: Exception | None = None

    def is_set(self) -> bool:
        self.has_begun.set()
        return self.is_stopped

    def run(self) -> None:
        import watchfiles  # noqa: PLC0415 - Linux does not have it

        step_ms = max(1, int(self._owner.debounce_seconds * 1000))
        try:
            for events in watchfiles.watch(
                self._path,
                watch_filter=None,
                recursive=self._is_recursive,
                debounce=step_ms,
                step=step_ms,
                rust_timeout=0,
                stop_event=self,
            ):
                self._owner.report({path.replace(os.sep, "/") for _, path in events})
        except (OSError, RuntimeError) as error:
            self.error = error
            if self.has_begun.is_set():
                self._owner.report(None)
        finally:
            self.has_begun.set()


class TreeNotifications:
    """Uses FSEvents or ReadDirectoryChangesW, with one watch and one thread for each synced folder."""

    def __init__(self, debounce_seconds: float) -> None:
        self.debounce_seconds = debounce_seconds
        self._loop = asyncio.get_running_loop()
        self._batches: asyncio.Queue[set[str] | None] = asyncio.Queue()
        self._lock = threading.Lock()  # Guards the following.
        self._trees: dict[tuple[str, bool], _Tree] = {}  # By path, and by whether the watch is recursive.
        self._is_closed = False

    def add(self, directory: str, root: str) -> None:
        is_recursive = len(directory) >= len(root)
        key = root if is_recursive else directory, is_recursive
        tree = self._trees.get(key)
        if tree is None or directory == key[0]:
            with scan_folder(key[0]):  # This raises unless it is a directory.
                tree = self._start(key, _Tree(key[0], is_recursive=is_recursive, owner=self))
        with self._lock:
            tree.users.add(directory)
        if not self._is_closed and tree.has_begun.wait() and tree.error is not None:
            raise OSError(getattr(tree.error, "errno", None), str(tree.error))

    def _start(self, key: tuple[str, bool], new: _Tree) -> _Tree:
        """Start a watch, unless a working one exists for the same directory. Return the one in use."""
        with self._lock:
            if (old := self._trees.get(key)) is not None:
                if old.inode == new.inode and old.error is None:
                    return old
                old.is_stopped, new.users = True, old.users
            if not self._is_closed:
                self._trees[key] = new
                new.start()
            return new

    def remove(self, directory: str) -> None:
        with self._lock:
            for key, tree in list(self._trees.items()):
                if tree.users == {directory}:
                    self._trees.pop(key).is_stopped = True
                tree.users.discard(directory)

    def report(self, paths: set[str] | None) -> None:
        with suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(self._batches.put_nowait, paths)

    async def changes(self) -> set[str] | None:
        return await self._batches.get()

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            for tree in self._trees.values():
                tree.is_stopped = True
