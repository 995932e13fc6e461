"""Recognizes the user's SQLite databases that are in use, and their side files.

A database and its side files are consistent only as a set, and only on one device. Copying it during a transaction,
or replacing it under a connection, loses committed rows. See https://www.sqlite.org/howtocorrupt.html, and
https://www.sqlite.org/fileformat.html for the constants. All functions block, and none takes a lock.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

from peer.home.records import PathIssue
from trimaran.errors import UnfinishedError
from trimaran.system.entries import entries_below
from trimaran.system.files import is_range_locked, open_regular_file
from trimaran.system.paths import real_path
from trimaran.system.processes import is_open_for_writing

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
    return _header(path) == _MAGIC and (_has_live_log(path) or _is_locked(path, counts_readers=False))


def is_in_use(path: str, *, counts_idle: bool = False) -> bool:
    """Whether a file is a database that must not be replaced, renamed or removed now.

    A connection in WAL mode always holds a lock. In the other modes, an idle connection holds none. It can keep
    reading a replaced file, as a server does until it reloads, but can no longer write. `counts_idle` protects such
    connections too, if the system shows them.
    """
    if _header(path) != _MAGIC:
        return False
    return (
        _has_live_log(path)
        or _is_locked(path, counts_readers=True)
        or (counts_idle and is_open_for_writing(path))
    )


def raise_if_waiting(issues: Mapping[str, PathIssue]) -> None:
    """Raise `UnfinishedError` if there are issues, and all of them are databases or other files in use."""
    if {issue.code for issue in issues.values()} == {IN_USE.code}:
        path = min(issues)
        raise UnfinishedError(f"{path}: {issues[path].message}.", code=IN_USE.code)


def require_closed(path: str) -> None:
    """Raise `UnfinishedError` if a file, or any file below a directory, is a database in use."""
    for file in chain([path], map(Path.as_posix, entries_below(path))):
        if is_in_use(file, counts_idle=True):
            raise_if_waiting({file: IN_USE})


def _header(path: str) -> bytes:
    with suppress(OSError), open_regular_file(path) as file:
        return os.read(file, len(_MAGIC))
    return b""


def _has_live_log(path: str) -> bool:
    """Whether a side file has data. One that is left after its use is empty, or starts with zeros."""
    resolved = real_path(path)
    return any(any(_header(resolved + suffix)) for suffix in ("-wal", "-journal"))


def _is_locked(path: str, *, counts_readers: bool) -> bool:
    """Whether another process has locked a database for writing, or perhaps for reading."""
    with suppress(OSError), open_regular_file(path) as file:
        return is_range_locked(file, _LOCK_START, _LOCK_BYTES, counts_readers=counts_readers)
    return False
