"""Saves the `Holds` of all working copies in the state database, and finds those that apply to a new one."""

from __future__ import annotations

import sqlite3
import threading
import time
from contextlib import AbstractContextManager
from typing import Any, Final, Protocol

import msgspec
from msgspec.structs import replace

from peer.home.holds import EARLIER, SECRET, Hold, Holds
from peer.home.records import WorkingCopy

SETTING_PREFIX: Final = "holds/"  # The id of a working copy follows.
_NONE: Final = Holds()
_decoder: Final = msgspec.msgpack.Decoder(Holds)


class _Database(Protocol):
    """The part of `StateDatabase` that the store uses."""

    lock: threading.RLock
    connection: sqlite3.Connection

    def read(self, sql: str, values: tuple[object, ...]) -> list[tuple[Any, ...]]: ...

    def put_setting(self, name: str, body: bytes) -> None: ...

    def transaction(self) -> AbstractContextManager[sqlite3.Connection]: ...


class HoldStore:
    """Thread-safe. All records are in memory, so reading never blocks."""

    def __init__(self, database: _Database) -> None:
        self._database = database
        rows = database.read("SELECT body FROM settings WHERE name GLOB ?", (f"{SETTING_PREFIX}*",))
        saved = sorted((_decoder.decode(body) for (body,) in rows), key=lambda holds: holds.saved_at)
        # By the id of the working copy, oldest first. The dictionary is replaced, and never changed.
        self._by_id = {holds.copy_id: holds for holds in saved}
        self._unsaved: set[int] = set()

    def own(self, copy: WorkingCopy) -> Holds:
        return self._by_id.get(copy.id, _NONE)

    def of(self, copy: WorkingCopy) -> Holds:
        """Return a working copy's record. A new one continues the latest with its path, or else with its name."""
        if (own := self._by_id.get(copy.id)) is not None:
            return own
        related = [holds for holds in self._by_id.values() if holds.group == copy.group.name]
        earlier = [holds for holds in related if holds.path == copy.path]
        earlier = earlier or [holds for holds in related if holds.name == copy.name]
        return earlier[-1].inherited() if earlier else _NONE

    def around(self, copy: WorkingCopy) -> dict[str, Hold]:
        """Return the entries of a working copy that other working copies with the same files hold."""
        entries, prefix = {}, f"{copy.path}/"
        for holds in self._by_id.values():
            overlaps = prefix.startswith(f"{holds.path}/") or holds.path.startswith(prefix)
            is_own = holds.copy_id == copy.id or (holds.group, holds.path) == (copy.group.name, copy.path)
            for inner, hold in holds.entries.items() if overlaps and not is_own else ():
                path, is_present = f"{holds.path}/{inner}", hold.kind != "deleted" and not hold.absent_since
                if (
                    path.startswith(prefix)
                    and hold.code in (SECRET, EARLIER)
                    and is_present
                    and not hold.is_borrowed
                ):
                    reason = f"{holds.group}/{holds.name} keeps it on this device"
                    entries[path.removeprefix(prefix)] = replace(
                        hold, code=SECRET, reason=reason, is_borrowed=True
                    )
        return entries

    def put(self, copy: WorkingCopy, holds: Holds) -> None:
        """Save a record if it has changed. Blocks. After an `OSError`, it applies until a restart."""
        database = self._database
        with database.lock:
            saved, predecessor = self.own(copy), holds.copy_id
            if holds == _NONE == saved or (holds.of(copy) == saved and copy.id not in self._unsaved):
                return
            holds = replace(holds.of(copy), saved_at=time.time())
            # The record of a forgotten working copy has been continued, unless its files are still elsewhere.
            is_continued = predecessor != copy.id and self._by_id.get(predecessor, _NONE).path == copy.path
            if not is_continued or database.read("SELECT 1 FROM copies WHERE id=?", (predecessor,)):
                predecessor = copy.id
            others = {key: other for key, other in self._by_id.items() if key not in (copy.id, predecessor)}
            self._by_id = others | {copy.id: holds}
            self._unsaved.add(copy.id)
            with database.transaction() as sql:
                sql.execute("DELETE FROM settings WHERE name=?", (f"{SETTING_PREFIX}{predecessor}",))
                database.put_setting(f"{SETTING_PREFIX}{copy.id}", msgspec.msgpack.encode(holds))
            if not database.connection.in_transaction:  # An outer transaction may still fail.
                self._unsaved.discard(copy.id)

    def follow(self, copy: WorkingCopy) -> None:
        """Save what is unsaved, and a new path or name, together with a working copy. Blocks."""
        if copy.id in self._by_id:
            self.put(copy, self._by_id[copy.id])
