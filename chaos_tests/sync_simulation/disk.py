"""Injects faults between a daemon's system calls, and simulates file system notifications.

The files are real, in a memory-backed directory, so renames, links and descriptors behave as they do in production.
"""

from __future__ import annotations

import asyncio
import errno
import io
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import Context
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from peer.paths import is_internal_name, parent_of
from peer.sync.scan import notifications
from trimaran.system.posix import entries

from .loop import Process, current_process, patch

_scandir: Final = os.scandir  # The simulation reads directories without faults.


class Killed(BaseException):
    """Unwinds the stack of a killed process. Its cleanup handlers get this again if they touch the disk."""


class Disk:
    """The fault state of one device's disk."""

    def __init__(self) -> None:
        self.is_full = False
        self.size_bytes = 100 << 30
        self.databases: list[sqlite3.Connection] = []
        self.changed = asyncio.Event()  # Wakes the file watcher.
        self.touched: set[str] = set()  # The absolute paths that the user has changed since it last woke.
        self.trap: Callable[[], object] | None = None
        self._calls_left = 0
        self._waits_for_rename = False

    def set_trap(self, action: Callable[[], object], calls: int, *, from_rename: bool) -> None:
        """Run `action` after this many more system calls of the daemon.

        With `from_rename`, counting starts just before the next rename in a working copy, where races matter most.
        """
        self.trap, self._calls_left, self._waits_for_rename = action, calls, from_rename

    def before_call(self, name: str) -> None:
        if name in ("_rename", "rename", "rmdir", "mkdir", "fchmod"):
            self.changed.set()
        if name == "_rename":
            self._waits_for_rename = False
        if self.trap is not None and not self._waits_for_rename:
            self._calls_left -= 1
            if self._calls_left < 0:
                action, self.trap = self.trap, None
                Context().run(action)  # The action is not part of the daemon's process.


DISKS: Final[dict[Process | None, Disk]] = {}


def walk(directory: str | Path) -> Iterator[os.DirEntry[str]]:
    """Yield the entries below a directory in a fixed order, without staging and trash."""
    with suppress(FileNotFoundError):
        for entry in sorted(_scandir(directory), key=lambda entry: entry.name):
            if not is_internal_name(entry.name):
                yield entry
                if entry.is_dir():
                    yield from walk(entry.path)


def _enter_call(name: str) -> bool:
    """Inject the fault that is due before a system call, and return whether the disk is full. Raises Killed."""
    process = current_process.get()
    if process is None or process not in DISKS:
        return False
    if process.is_alive:
        DISKS[process].before_call(name)
    if not process.is_alive:
        raise Killed
    return DISKS[process].is_full


def _intercept(owner: object, name: str, needs_space: Callable[..., object] = lambda *_: False) -> None:
    original = getattr(owner, name)

    def call(*arguments: Any, **options: Any) -> Any:
        if _enter_call(name) and needs_space(*arguments):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return original(*arguments, **options)

    setattr(owner, name, call)


class _Database(sqlite3.Connection):
    """A connection for which each write statement counts as a system call."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        if disk := DISKS.get(current_process.get()):
            disk.databases.append(self)

    def execute(self, sql: str, values: Any = (), /) -> sqlite3.Cursor:
        self._before(sql)
        return super().execute(sql, values)

    def executemany(self, sql: str, values: Any, /) -> sqlite3.Cursor:
        self._before(sql)
        return super().executemany(sql, values)

    def _before(self, sql: str) -> None:
        # Temporary tables are in memory.
        if sql.startswith(("INSERT", "UPDATE", "DELETE")) and " temp." not in sql and _enter_call("sql"):
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error


class _Usage(NamedTuple):
    total: int
    used: int
    free: int


def _disk_usage(_: object) -> _Usage:
    disk = DISKS[current_process.get()]
    used = disk.size_bytes if disk.is_full else 0
    return _Usage(total=disk.size_bytes, used=used, free=disk.size_bytes - used)


def _identities(directory: str) -> set[tuple[str, int]]:
    """Return the paths in a directory, each with its inode if it is a file. Raises `OSError`."""
    return {(entry.path, 0 if entry.is_dir() else entry.inode()) for entry in _scandir(directory)}


class _Notifications:
    """Like inotify, this reports only the entries of the added directories, and also the daemon's own changes."""

    def __init__(self, debounce_seconds: float) -> None:
        self._debounce_seconds = debounce_seconds
        self._disk = DISKS[current_process.get()]
        self._disk.touched.clear()
        self._listings: dict[str, set[tuple[str, int]]] = {}

    def add(self, directory: str, root: str) -> None:
        self._listings.setdefault(directory, _identities(directory))

    def remove(self, directory: str) -> None:
        self._listings.pop(directory, None)

    async def changes(self) -> set[str]:
        disk = self._disk
        await disk.changed.wait()
        await asyncio.sleep(self._debounce_seconds)
        disk.changed.clear()
        paths = {path for path in disk.touched if parent_of(path) in self._listings}
        disk.touched = set()
        for directory, before in list(self._listings.items()):
            try:
                self._listings[directory] = _identities(directory)
                paths.update(path for path, _ in before ^ self._listings[directory])
            except OSError:
                del self._listings[directory]
                paths.add(directory)
        return paths

    def close(self) -> None:
        self._listings.clear()


def install() -> None:
    """Intercept the system calls of the processes in `DISKS`."""
    patch(os, fsync=lambda _: None, sync=lambda: None)
    for name in ("rename", "replace", "unlink", "rmdir", "chmod", "fchmod", "utime", "ftruncate", "fsync"):
        _intercept(os, name)
    for name in ("pwrite", "link", "symlink"):
        _intercept(os, name, lambda *_: True)
    _intercept(os, "mkdir", lambda path, *_: Path(path).is_absolute() and not Path(path).exists())
    _intercept(os, "open", lambda _path, flags, *_: flags & os.O_EXCL)
    _intercept(io, "open", lambda _path, mode="r", *_: "r" not in mode)
    _intercept(os, "scandir")
    _intercept(entries, "_rename")  # It calls the C library directly.
    patch(sqlite3, connect=partial(sqlite3.connect, factory=_Database))
    patch(shutil, disk_usage=_disk_usage)
    patch(notifications, open_notifications=_Notifications)
