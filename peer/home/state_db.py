"""The state database: the shares, downloads, settings and pending writes of a peer.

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
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Literal, NamedTuple

import msgspec
from msgspec import Struct

from peer.manifest import StatSignature
from trimaran.errors import TrimaranError, UsageError
from trimaran.reports import Limits, State

_SCHEMA_VERSION = 1
# In `prints`, each body has the `StatSignature`s of a share's files. Existing homes have this name.
_SCHEMA = """
CREATE TABLE IF NOT EXISTS records (
    group_name TEXT NOT NULL, name TEXT NOT NULL, manifest_id TEXT NOT NULL, body BLOB NOT NULL,
    PRIMARY KEY (group_name, name, manifest_id)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS prints (
    path TEXT PRIMARY KEY, manifest_id TEXT NOT NULL, body BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS pending (
    intent TEXT PRIMARY KEY, request_id TEXT NOT NULL, body BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS settings (name TEXT PRIMARY KEY, body BLOB NOT NULL) WITHOUT ROWID;
"""

_FULL = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE)

_PUT_RECORD = "INSERT OR REPLACE INTO records VALUES (?, ?, ?, ?)"
_DELETE_RECORD = "DELETE FROM records WHERE group_name=? AND name=? AND manifest_id=?"
_PUT_SIGNATURES = "INSERT OR REPLACE INTO prints VALUES (?, ?, ?)"


class ShareKey(NamedTuple):
    group: str
    name: str
    manifest_id: str


class ShareRecord(Struct, frozen=True, kw_only=True):
    """One version of a file on this peer, shared or downloaded.

    Saved as msgpack: fields keep their names, and new ones need a default.
    """

    group: str
    name: str
    manifest_id: str
    user: str  # the user who was signed in
    origin: Literal["share", "get"]
    kind: Literal["file", "folder"]
    path: str  # of the complete file or folder
    size_bytes: int
    state: State
    reason: str = ""
    part: str = ""  # path of the unfinished file; "" when the download is complete
    map: str = ""  # path of its piece map
    checksum: bool = False
    damaged: bool = False  # `verify` found wrong bytes, although size and time are unchanged
    replace: bool = False  # the complete download may replace a previous version at `path`
    # Keeps the replaced version; then a version that the user changed is not replaced.
    versions_folder: str = ""
    received_bytes: int = 0
    umask: int | None = None  # of the command that began the download; None: that of the peer's process
    exclude: tuple[str, ...] = ()  # patterns of the files that `share` left out
    takes_secrets: bool = False  # files that look secret may be shared, too
    watch: bool = False  # share the folder again when it has changed
    # Distinguishes groups that had the same name. 0, which no group has, in file links and from trackers of earlier builds.
    group_id: int = 0
    file_id: int | None = None  # see `FileView`; earlier builds saved none
    shared_by: str | None = None  # of a download: who shared that version
    is_removed: bool = False  # from its group; only a `share` or a download offers it again

    @property
    def key(self) -> ShareKey:
        return ShareKey(self.group, self.name, self.manifest_id)

    @property
    def swarm_key(self) -> tuple[str, int, str]:
        return self.group, self.group_id, self.manifest_id

    def is_before(self, file_id: int) -> bool:
        """Whether this is of a file that had its name before the file with this id."""
        return self.file_id is not None and self.file_id < file_id

    def is_of(self, group: str, group_id: int | None) -> bool:
        return (self.group, self.group_id) == (group, group_id)


def _row_key(record: ShareRecord) -> tuple[str, str, str]:
    """Return the primary key of a record. An unfinished download has another key than a share of the same version,
    because both may exist at once."""
    return record.group, record.name, record.manifest_id + (".part" if record.part else "")


class StateDatabase:
    """Opening the database raises `TrimaranError` if its file cannot be read. If the disk is full, opening and writing
    raise `OSError` (ENOSPC), and change nothing."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._lock = threading.Lock()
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
            self.connection.execute("PRAGMA journal_mode=WAL")
            for suffix in ("", "-wal", "-shm"):  # SQLite gives later files the mode of the database
                with suppress(FileNotFoundError, PermissionError):
                    Path(f"{file}{suffix}").chmod(0o600)
            self.connection.execute("PRAGMA synchronous=FULL")
            self.connection.execute("PRAGMA fullfsync=ON")  # on macOS: also empty the drive's own cache
            (version,) = self.connection.execute("PRAGMA user_version").fetchone()
            if version not in (0, _SCHEMA_VERSION):
                raise UsageError(
                    f"The state in {file} was written by another version of Trimaran (format {version}).",
                    code="home-format",
                    hint="Use the version that wrote it, or another home.",
                )
            if not version:  # only in a new database, so that an existing one can be opened on a full disk
                self.connection.executescript(_SCHEMA)
            if not version or small_blocks:  # this first write reserves all blocks of the index
                self.connection.execute(f"PRAGMA user_version={_SCHEMA_VERSION}")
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

    # --- shares and downloads -------------------------------------------------------------------

    def put(self, record: ShareRecord) -> None:
        self._write(_PUT_RECORD, (*_row_key(record), msgspec.msgpack.encode(record)))

    def put_complete(
        self, record: ShareRecord, signatures: Iterable[StatSignature], replaced: Iterable[ShareRecord] = ()
    ) -> None:
        """Save the record of a complete share and the signatures of its files, and delete the `replaced` records, in
        one transaction."""
        with self._lock, self._as_os_error(), self.connection:
            self.connection.execute("BEGIN")
            for each in replaced:
                self.connection.execute(_DELETE_RECORD, _row_key(each))
            self.connection.execute(_PUT_SIGNATURES, (record.path, record.manifest_id, _packed(signatures)))
            self.connection.execute(_PUT_RECORD, (*_row_key(record), msgspec.msgpack.encode(record)))

    def delete(self, record: ShareRecord) -> None:
        self._write(_DELETE_RECORD, _row_key(record))

    def records(self) -> list[ShareRecord]:
        rows = self._read("SELECT body FROM records ORDER BY group_name, name, manifest_id", ())
        return [msgspec.msgpack.decode(body, type=ShareRecord) for (body,) in rows]

    def needed_manifests(self) -> set[str]:
        """Return the ids of the manifests that shares and downloads need."""
        return {record.manifest_id for record in self.records()}

    # --- signatures of the files of shares ------------------------------------------------------

    def put_signatures(self, path: str, manifest_id: str, signatures: Iterable[StatSignature]) -> None:
        self._write(_PUT_SIGNATURES, (path, manifest_id, _packed(signatures)))

    def signatures(self, path: str) -> tuple[str, list[StatSignature]] | None:
        """Return the manifest id of the share at `path`, and its files' signatures in the order of the manifest."""
        for manifest_id, body in self._read("SELECT manifest_id, body FROM prints WHERE path=?", (path,)):
            return manifest_id, msgspec.msgpack.decode(body, type=list[StatSignature])
        return None

    def delete_signatures(self, manifest_ids: Container[str]) -> None:
        rows = self._read("SELECT path, manifest_id FROM prints", ())
        unneeded = [row for row in rows if row[1] in manifest_ids]
        with self._lock, self._as_os_error(), self.connection:
            self.connection.execute("BEGIN")
            self.connection.executemany("DELETE FROM prints WHERE path=? AND manifest_id=?", unneeded)

    # --- pending writes (`pending_writes.py`) ---------------------------------------------------

    def pending(self, intent: str) -> tuple[str, bytes] | None:
        for request_id, body in self._read("SELECT request_id, body FROM pending WHERE intent=?", (intent,)):
            return request_id, body
        return None

    def put_pending(self, intent: str, request_id: str, body: bytes) -> None:
        self._write("INSERT OR REPLACE INTO pending VALUES (?, ?, ?)", (intent, request_id, body))

    def settle(self, intent: str) -> None:
        self._write("DELETE FROM pending WHERE intent=?", (intent,))

    # --- settings -------------------------------------------------------------------------------

    def limits(self) -> Limits | None:
        for (body,) in self._read("SELECT body FROM settings WHERE name='limits'", ()):
            return msgspec.msgpack.decode(body, type=Limits)
        return None

    def put_limits(self, limits: Limits) -> None:
        self.put_setting("limits", msgspec.msgpack.encode(limits))

    def setting(self, name: str) -> bytes | None:
        for (body,) in self._read("SELECT body FROM settings WHERE name=?", (name,)):
            return bytes(body)
        return None

    def put_setting(self, name: str, body: bytes) -> None:
        self._write("INSERT OR REPLACE INTO settings VALUES (?, ?)", (name, body))

    def _read(self, sql: str, values: tuple[object, ...]) -> list[tuple[Any, ...]]:
        with self._lock:
            return self.connection.execute(sql, values).fetchall()

    def _write(self, sql: str, values: tuple[object, ...]) -> None:
        with self._lock, self._as_os_error():
            self.connection.execute(sql, values)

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


def _packed(signatures: Iterable[StatSignature]) -> bytes:
    return msgspec.msgpack.encode(list(signatures))
