"""Recognizes the user's SQLite databases that are in use, and their side files.

A database and its side files are consistent only as a set, and only on one device. Copying it during a transaction,
or replacing it under a connection, loses committed rows. See https://www.sqlite.org/howtocorrupt.html, and
https://www.sqlite.org/fileformat.html for the constants. All functions block, and none takes a lock.
"""

from __future__ import annotations

import fcntl
import os
import struct
import sys
from collections.abc import Mapping
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

from peer.home.records import PathIssue
from peer.storage.store import open_regular_file
from trimaran.errors import UnfinishedError

IN_USE: Final = PathIssue(
    "in-use", "this database is in use; close it, or open and close it once if its program has crashed"
)
SIDE_SUFFIXES: Final = ("-wal", "-shm", "-journal")
_DATABASE_SUFFIXES: Final = (".db", ".sqlite", ".sqlite3")
_MAGIC: Final = b"SQLite format 3\0"
# The first bytes of a log, of its index, of a journal, and of a journal that is not synced yet or no longer needed.
_SIDE_MAGICS: Final = (b"\x37\x7f\x06", b"\x18\xe2\x2d\x00", b"\xd9\xd5\x05\xf9", bytes(8))
_PAGE_BYTES_MIN: Final = 512
_LOCK_START, _LOCK_BYTES = 1 << 30, 512


def database_of(path: str) -> str:
    """Return the path without the suffix of a side file, if it has one."""
    return path.rpartition("-")[0] if path.endswith(SIDE_SUFFIXES) else path


def is_side_file(path: str) -> bool:
    """Whether an absolute path is that of a database's log, index or journal, unlike "travel-journal"."""
    database = database_of(path)
    return database != path and (
        database.endswith(_DATABASE_SUFFIXES)
        or _header(database) == _MAGIC
        or _header(path).startswith(_SIDE_MAGICS)
    )


def may_be_database(size_bytes: int) -> bool:
    """Whether a size is a whole number of pages. This spares most files the other checks."""
    return size_bytes % _PAGE_BYTES_MIN == 0


def is_being_written(path: str) -> bool:
    """Whether a file is a database of which a copy would lack committed rows, or have uncommitted ones."""
    return _header(path) == _MAGIC and (_has_live_log(path) or _is_locked(path, fcntl.F_RDLCK))


def is_in_use(path: str, *, counts_idle: bool = False) -> bool:
    """Whether a file is a database that must not be replaced, renamed or removed now.

    A connection in WAL mode always holds a lock. In the other modes, an idle connection holds none. It can keep
    reading a replaced file, as a server does until it reloads, but can no longer write. `counts_idle` protects such
    connections too, if /proc shows them.
    """
    if _header(path) != _MAGIC:
        return False
    return _has_live_log(path) or _is_locked(path, fcntl.F_WRLCK) or (counts_idle and _is_open(path))


def raise_if_waiting(issues: Mapping[str, PathIssue]) -> None:
    """Raise `UnfinishedError` if there are issues, and all of them are databases in use."""
    if set(issues.values()) == {IN_USE}:
        raise UnfinishedError(f"{min(issues)}: {IN_USE.message}.", code=IN_USE.code)


def require_closed(path: str) -> None:
    """Raise `UnfinishedError` if a file, or any file below a directory, is a database in use."""
    below = (f"{directory}/{name}" for directory, _, names in os.walk(path) for name in names)
    for file in chain([path], below):
        if is_in_use(file, counts_idle=True):
            raise_if_waiting({file: IN_USE})


def _header(path: str) -> bytes:
    with suppress(OSError), open_regular_file(path) as file:
        return os.read(file, len(_MAGIC))
    return b""


def _has_live_log(path: str) -> bool:
    """Whether a side file has data. One that is left after its use is empty, or starts with zeros."""
    real_path = os.path.realpath(path)
    return any(any(_header(real_path + suffix)) for suffix in ("-wal", "-journal"))


def _is_locked(path: str, lock_type: int) -> bool:
    """Whether another process has a lock that conflicts with `lock_type`; see F_GETLK in fcntl(2)."""
    if sys.platform == "darwin":
        layout, fields, type_index = "qqihh", (_LOCK_START, _LOCK_BYTES, 0, lock_type, os.SEEK_SET), 3
    else:
        layout, fields, type_index = "hhqqi4x", (lock_type, os.SEEK_SET, _LOCK_START, _LOCK_BYTES, 0), 0
    with suppress(OSError), open_regular_file(path) as file:
        found = struct.unpack(layout, fcntl.fcntl(file, fcntl.F_GETLK, struct.pack(layout, *fields)))
        return bool(found[type_index] != fcntl.F_UNLCK)
    return False


def _is_open(path: str) -> bool:
    """Whether another process that this user may inspect has a file open for writing."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has ended, or belongs to another user.
            for descriptor in (process / "fd").iterdir():
                with suppress(OSError):
                    # The mode of the link is the access mode of the descriptor.
                    if str(descriptor.readlink()) == path and descriptor.lstat().st_mode & 0o200:
                        return True
    return False
