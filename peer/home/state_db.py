"""The state database: the copies, offers, index, settings and pending writes of a peer.

`LocalSession` (`session/local.py`) opens it; sharing, downloads and the tracker agent read and write their records. The
database is SQLite in WAL mode with `synchronous=FULL`: a committed change survives `kill -9` and power failures, and an
unfinished change leaves no trace (`docs/decisions`).

Methods that write wait for the disk, so code in the event loop must call them in a thread. All threads share one
connection, which a lock protects.
"""

from __future__ import annotations

import errno
import os
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

import msgspec

from peer.home.records import Copy, Offer
from trimaran.errors import TrimaranError
from trimaran.home import HOME_FORMAT, check_home_format

# `storage/index.py` owns the tables from `files` on.
_SCHEMA = """
CREATE TABLE IF NOT EXISTS pending (
    intent TEXT PRIMARY KEY, request_id TEXT NOT NULL, body BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS settings (name TEXT PRIMARY KEY, body BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS copies (id INTEGER PRIMARY KEY, group_key TEXT, folder TEXT, body BLOB);
CREATE TABLE IF NOT EXISTS offers (key TEXT PRIMARY KEY, body BLOB) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS files (
    copy INT, is_pending INT, path TEXT, content BLOB, size INT, mtime INT, inode INT, ctime INT,
    executable INT, status INT, listing INT, PRIMARY KEY (copy, is_pending, path)) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS files_by_content ON files (content);
CREATE TABLE IF NOT EXISTS trash (
    stored TEXT PRIMARY KEY, group_key TEXT, name TEXT, folder TEXT, path TEXT, reason TEXT, version INT,
    trashed_at REAL, content BLOB, size INT, mtime INT, inode INT, listing INT);
CREATE INDEX IF NOT EXISTS trash_by_content ON trash (content);
CREATE INDEX IF NOT EXISTS trash_by_name ON trash (group_key, name);
CREATE TABLE IF NOT EXISTS lists (
    id INTEGER PRIMARY KEY AUTOINCREMENT, group_key TEXT, file_hash BLOB, used_at REAL, body BLOB,
    UNIQUE (group_key, file_hash));
CREATE TABLE IF NOT EXISTS chunks (short_hash INT, list INT, offset INT, PRIMARY KEY (short_hash, list)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS manifest_charges (
    account TEXT, manifest_id TEXT, size INT, PRIMARY KEY (account, manifest_id)) WITHOUT ROWID;
"""
_FULL = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE)


class StateDatabase:
    """Opening the database raises `TrimaranError` if its file cannot be read. If the disk is full, opening and writing
    raise `OSError` (ENOSPC), and change nothing."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._lock = threading.RLock()
        check_home_format(file)
        with self._as_os_error():
            self._open(file)

    def _open(self, file: Path) -> None:
        # SQLite maps the index of its log into memory. To reserve its room on the disk, SQLite writes one byte into
        # each 4 KiB. On a file system with smaller blocks, this reserves too little. On a full disk the kernel would
        # then kill the process (SIGBUS).
        small_blocks = os.statvfs(file.parent).f_bsize < 4096
        if small_blocks:
            _require_room(file)
        try:
            # Public for tests, which limit the size of the database.
            self.connection = sqlite3.connect(
                file, isolation_level=None, check_same_thread=False, timeout=10.0
            )
            for suffix in ("", "-wal", "-shm"):  # SQLite gives later files the mode of the database
                with suppress(FileNotFoundError, PermissionError):
                    Path(f"{file}{suffix}").chmod(0o600)
            self.connection.execute("PRAGMA synchronous=FULL")
            self.connection.execute("PRAGMA fullfsync=ON")  # on macOS: also empty the drive's own cache
            if self.connection.execute("PRAGMA user_version").fetchone() == (0,):
                # This precedes WAL mode, so that the format number is in the main file for `check_home_format`.
                self.connection.executescript(
                    f"BEGIN IMMEDIATE; {_SCHEMA} PRAGMA user_version={HOME_FORMAT}; COMMIT"
                )
            self.connection.execute("PRAGMA journal_mode=WAL")
            self.connection.execute(
                "PRAGMA user_version"
            )  # This creates the log's index, which needs disk space.
            if small_blocks:  # This first write reserves all blocks of the index.
                self.connection.execute(f"PRAGMA user_version={HOME_FORMAT}")
        except sqlite3.DatabaseError as error:
            if error.sqlite_errorcode in _FULL:
                raise
            raise TrimaranError(
                f"The state in {file} cannot be read: {error}.",
                code="home-damaged",
                hint="Restore the home from a backup, or move it away and share and get again.",
            ) from error

    def close(self) -> None:
        with self._lock:
            self.connection.close()

    # --- copies and offers (`records.py`) -------------------------------------------------------

    def put_copy(self, copy: Copy) -> None:
        with self._lock:  # also while encoding, so that the last write has the newest state
            values = copy.id, str(copy.group), str(copy.folder), msgspec.msgpack.encode(copy)
            self.write("INSERT OR REPLACE INTO copies VALUES (?, ?, ?, ?)", values)

    def delete_copy(self, copy: Copy) -> None:
        with self.transaction() as sql:
            sql.execute("DELETE FROM files WHERE copy=?", (copy.id,))
            sql.execute("DELETE FROM copies WHERE id=?", (copy.id,))

    def copies(self) -> list[Copy]:
        return [
            msgspec.msgpack.decode(body, type=Copy) for (body,) in self.read("SELECT body FROM copies", ())
        ]

    def put_offer(self, offer: Offer) -> None:
        with self._lock:
            self.write(
                "INSERT OR REPLACE INTO offers VALUES (?, ?)", (_key(offer), msgspec.msgpack.encode(offer))
            )

    def delete_offer(self, offer: Offer) -> None:
        self.write("DELETE FROM offers WHERE key=?", (_key(offer),))

    def offers(self) -> list[Offer]:
        return [
            msgspec.msgpack.decode(body, type=Offer) for (body,) in self.read("SELECT body FROM offers", ())
        ]

    # --- pending writes (`pending_writes.py`) ---------------------------------------------------

    def pending(self, intent: str) -> tuple[str, bytes] | None:
        for request_id, body in self.read("SELECT request_id, body FROM pending WHERE intent=?", (intent,)):
            return request_id, body
        return None

    def put_pending(self, intent: str, request_id: str, body: bytes) -> None:
        self.write("INSERT OR REPLACE INTO pending VALUES (?, ?, ?)", (intent, request_id, body))

    def settle(self, intent: str) -> None:
        self.write("DELETE FROM pending WHERE intent=?", (intent,))

    # --- settings -------------------------------------------------------------------------------

    def setting(self, name: str) -> bytes | None:
        for (body,) in self.read("SELECT body FROM settings WHERE name=?", (name,)):
            return bytes(body)
        return None

    def put_setting(self, name: str, body: bytes) -> None:
        self.write("INSERT OR REPLACE INTO settings VALUES (?, ?)", (name, body))

    def read(self, sql: str, values: tuple[object, ...]) -> list[tuple[Any, ...]]:
        with self._lock:
            return self.connection.execute(sql, values).fetchall()

    def write(self, sql: str, values: tuple[object, ...]) -> None:
        with self._lock, self._as_os_error():
            self.connection.execute(sql, values)

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """All writes in the block happen, or none. A transaction within another one is part of it."""
        with self._lock, self._as_os_error():
            if self.connection.in_transaction:
                yield self.connection
                return
            with self.connection:
                self.connection.execute("BEGIN")
                yield self.connection

    @contextmanager
    def _as_os_error(self) -> Iterator[None]:
        """Turn SQLite's error for a full disk into the `OSError` that other writes raise."""
        try:
            yield
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode in _FULL:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._file)) from error
            raise


def _require_room(file: Path) -> None:
    """Raise `OSError` if the disk has no room for the log's index (32 KiB) and a first write."""
    try:
        with TemporaryFile(dir=file.parent) as probe:
            probe.write(bytes(65_536))
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(file)) from error


def _key(offer: Offer) -> str:
    return f"{offer.user}/{offer.group}/{offer.name}/{offer.manifest_id}"
