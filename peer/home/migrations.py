"""The steps that bring a home to the current format. `trimaran.stored_format` runs them."""

from __future__ import annotations

import errno
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from peer.home.hold_store import SETTING_PREFIX
from peer.home.holds import EARLIER, EARLIER_CHANGE, Hold, Holds
from peer.home.records import WorkingCopy
from peer.home.state_db import DISK_FULL_CODES, damaged_error
from peer.paths import path_in_share
from trimaran.home import STATE_FILE
from trimaran.stored_format import MigrationSteps


@contextmanager
def _opened(home: Path) -> Iterator[sqlite3.Connection]:
    """Open the home's database, which must be closed, for durable writes to its main file.

    Raises `OSError`, and `TrimaranError` if the database is damaged.
    """
    file = home / STATE_FILE
    try:
        with closing(sqlite3.connect(file, isolation_level=None)) as connection:
            connection.execute("PRAGMA fullfsync=ON")
            # Leaving WAL mode moves the log into the main file, and fails unless this is the only connection.
            connection.execute("PRAGMA journal_mode=DELETE")
            yield connection
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode == sqlite3.SQLITE_ERROR:  # For example, a table is missing.
            raise damaged_error(file, error) from error
        code = errno.ENOSPC if error.sqlite_errorcode in DISK_FULL_CODES else errno.EIO
        raise OSError(code, str(error), file.as_posix()) from error
    except (sqlite3.DatabaseError, msgspec.DecodeError) as error:
        raise damaged_error(file, error) from error


def write_format_number(home: Path, number: int) -> None:
    """Save a home's format number. Raises `OSError`."""
    with _opened(home) as database:
        database.execute(f"PRAGMA user_version={number}")


class _StoredChange(Struct, array_like=True):
    kind: str
    mtime_ns: int = 0
    is_confirmed: bool = False
    is_earlier: bool = False
    inode: int = 0
    absent_since: float = 0.0
    is_undone: bool = False


class _StoredCopy(Struct):
    """The fields in which format 13 stores the holds of a working copy."""

    held: dict[str, _StoredChange] = {}
    membership: str = ""
    database_copies: tuple[tuple[int, int], ...] = ()


def _to_format_14(home: Path) -> None:
    """Move the holds out of the working copies, into records of their own, and add `TrashRow.is_spare`.

    A release that does not know those records would publish the held files, so it must not open the home.
    """
    with _opened(home) as database:
        database.execute("BEGIN")
        # The step is repeated after a crash.
        if not database.execute("SELECT 1 FROM pragma_table_info('trash') WHERE name='is_spare'").fetchall():
            database.execute("ALTER TABLE trash ADD COLUMN is_spare INT DEFAULT 0")
        for (body,) in database.execute("SELECT CAST(coalesce(body, '') AS BLOB) FROM copies").fetchall():
            copy, holds = _split_copy(body)
            database.execute("UPDATE copies SET body=? WHERE id=?", (msgspec.msgpack.encode(copy), copy.id))
            if holds != Holds():
                record = f"{SETTING_PREFIX}{copy.id}", msgspec.msgpack.encode(holds.of(copy))
                database.execute("INSERT OR IGNORE INTO settings VALUES (?, ?)", record)
        database.execute("COMMIT")


def _split_copy(body: bytes) -> tuple[WorkingCopy, Holds]:
    copy = msgspec.msgpack.decode(body, type=WorkingCopy)
    stored = msgspec.msgpack.decode(body, type=_StoredCopy)
    earlier = {path: old for path, old in stored.held.items() if old.is_earlier and not old.is_confirmed}
    entries = {
        path_in_share(path): Hold(
            EARLIER,
            EARLIER_CHANGE.message,
            kind="deleted" if old.kind == "deleted" else "file" if old.inode else "folder",
            inode=old.inode,
            mtime_ns=old.mtime_ns,
            is_undone=old.is_undone,
        )
        for path, old in earlier.items()
    }
    held = {path: change for path, change in copy.held.items() if path not in earlier}
    holds = Holds(entries=entries, membership=stored.membership, database_copies=stored.database_copies)
    return replace(copy, held=held), holds


MIGRATION_STEPS: MigrationSteps = {14: _to_format_14}
