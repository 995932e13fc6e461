"""The index: which content of a group is where on this machine. Its tables are in the state database.

It has a row for each file, link and folder of a copy, as that came from the group or was shared; a row for each thing in
a trash; and the chunk lists of large files. Every question names a group, because a hash gives no right. The answers are
only hints where to look: `store.py` hashes what it reads.

Methods that write raise OSError on a full disk, and then change nothing.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum, StrEnum
from pathlib import Path
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import astuple

from peer.chunks import ChunkList
from peer.home.records import Copy, GroupKey
from peer.home.state_db import StateDatabase

# What stands at a path is named by its `content`: the hash of a file, or one of these.
FOLDER: Final = b"folder"
_LINK: Final = b"link to "
_LINK_END: Final = bytes(32)  # longer than a hash, so that no file can have the content of a link

BLOCK_BYTES: Final = 4096  # what each name is taken to cost, at least
_AT_ONCE: Final = 500  # values in one query
_PAGE_ROWS: Final = 5000
_UNUSED_SECONDS: Final = 86_400  # a chunk list that is younger may belong to a share that is being hashed


def link_content(target: str) -> bytes:
    return _LINK + os.fsencode(target) + _LINK_END


def link_target(content: bytes) -> str | None:
    """Return where a link points; None if the content is no link."""
    return os.fsdecode(content[len(_LINK) : -len(_LINK_END)]) if len(content) > len(_LINK_END) else None


def is_file(content: bytes) -> bool:
    return len(content) == len(_LINK_END)


def disk_bytes(size_bytes: int) -> int:
    """Return what a file of this size costs on a disk."""
    return (size_bytes // BLOCK_BYTES + 1) * BLOCK_BYTES


class Signature(Struct, frozen=True, gc=False):
    """How a file looks without reading it. If that has changed, the file is hashed again."""

    size_bytes: int
    mtime_ns: int
    inode: int

    @classmethod
    def of(cls, status: os.stat_result) -> Signature:
        mask = (1 << 63) - 1  # SQLite's numbers have a sign
        return cls(status.st_size, status.st_mtime_ns & mask, status.st_ino & mask)


class Status(IntEnum):
    """What has become of a file of a copy."""

    HELD = 0
    CHANGED = 1  # it has other bytes now; the chunks that are still right are served
    GONE = 2


class Listing(IntEnum):
    """Whether content is the group's. Only what is `LISTED` is served or reused."""

    OWN = 0  # it was on this machine before, and only has the same hash
    LISTED = 1
    UNLISTED = 2  # its version has left the history; see `Catalog.list_again`


class Row(Struct, frozen=True, gc=False):
    """A file, link or folder of a copy."""

    content: bytes
    signature: Signature
    executable: bool = False
    status: Status = Status.HELD
    listing: Listing = Listing.LISTED
    ctime_ns: int = 0  # of what the user has shared from here; -1 if the watch must hash it again


class Reason(StrEnum):
    """Why something is in the trash."""

    REPLACED = "replaced"
    DROPPED = "dropped"
    SHARED = "shared"  # from here, so it may be nowhere else
    CHANGED = "changed"  # or made, on this machine
    KEPT = "kept"  # it is part of a keeper's history, and does not expire
    DAMAGED = "damaged"  # the same, but some of its chunks are wrong

    @property
    def is_history(self) -> bool:
        return self in (Reason.KEPT, Reason.DAMAGED)


class TrashRow(Struct, frozen=True, kw_only=True):
    """`folder` is that of the copy. `path`, where it was, is relative to that. `stored` is its path in the trash there."""

    stored: str
    group_key: str
    name: str
    folder: str
    path: str
    reason: Reason
    version: int  # of the copy, before the update
    trashed_at: float  # Unix time
    content: bytes  # b"" for a local change
    size_bytes: int
    mtime_ns: int
    inode: int
    listing: Listing

    @property
    def signature(self) -> Signature:
        return Signature(self.size_bytes, self.mtime_ns, self.inode)


class Place(Struct, frozen=True, gc=False):
    """Where a file may be: a path in a copy, or an absolute path if `copy_id` is None."""

    copy_id: int | None
    path: str
    status: Status


class Index:
    def __init__(self, database: StateDatabase) -> None:
        self._database = database

    # --- the files of copies --------------------------------------------------------------------

    def rows(self, copy: Copy, *, pending: bool = False) -> dict[str, Row]:
        """Return the rows of a copy by their path. `pending` rows say what an update was about to put there."""
        return dict(self.each_row(copy, pending=pending))

    def each_row(self, copy: Copy, *, pending: bool = False) -> Iterator[tuple[str, Row]]:
        """Yield the paths and rows of a copy in order. Only a few are in memory at once."""
        sql = (
            "SELECT path, content, size, mtime, inode, executable, status, listing, ctime FROM files "
            "WHERE copy=? AND is_pending=? AND path>? ORDER BY path LIMIT ?"
        )
        statuses, listings, path = tuple(Status), tuple(Listing), ""
        while True:
            found = self._database.read(sql, (copy.id, pending, path, _PAGE_ROWS))
            for path, content, size, mtime, inode, executable, status, listing, ctime in found:
                signature = Signature(size, mtime, inode)
                yield (
                    path,
                    Row(content, signature, executable > 0, statuses[status], listings[listing], ctime),
                )
            if len(found) < _PAGE_ROWS:
                return

    def held_at(self, copy: Copy, path: str) -> tuple[bytes, Status] | None:
        """Return the content and the status of the row at a path, if there is one."""
        sql = "SELECT content, status FROM files WHERE copy=? AND is_pending=0 AND path=?"
        found = self._database.read(sql, (copy.id, path))
        return (found[0][0], Status(found[0][1])) if found else None

    def held_bytes_below(self, copy: Copy, folder: str) -> int:
        """Return the size of what a copy has below a folder. "0" is the character after "/"."""
        sql = (
            "SELECT total(size) FROM files "
            "WHERE copy=? AND is_pending=0 AND path>? AND path<? AND content!=? AND status!=?"
        )
        values = copy.id, f"{folder}/", f"{folder}0", FOLDER, int(Status.GONE)
        return int(self._database.read(sql, values)[0][0])

    def held_by(self, copy: Copy) -> Iterator[bytes]:
        """Yield the `LISTED` and unchanged content of a copy."""
        sql = "SELECT content FROM files WHERE copy=? AND is_pending=0 AND listing=1 AND status=0"
        return (content for (content,) in self._database.read(sql, (copy.id,)))

    def kept_by(self, copy: Copy) -> set[bytes]:
        """Return the `LISTED` and sound content of a kept copy and of its history."""
        sql = "SELECT content FROM trash WHERE group_key=? AND name=? AND listing=1 AND reason='kept'"
        # In this order, because an update moves files from the copy to the history.
        held = set(self.held_by(copy))
        return held.union(
            content for (content,) in self._database.read(sql, (str(copy.group), copy.history_name))
        )

    def has_rows(self, copy: Copy) -> bool:
        return bool(self._database.read("SELECT 1 FROM files WHERE copy=? LIMIT 1", (copy.id,)))

    def change(self, copy: Copy, rows: Mapping[str, Row | None], *, saves_copy: bool = False) -> None:
        """Set or delete rows, and delete the pending ones, in one transaction."""
        with self._database.transaction() as sql:
            sql.execute("DELETE FROM files WHERE copy=? AND is_pending=1", (copy.id,))
            gone = [(copy.id, path) for path, row in rows.items() if row is None]
            sql.executemany("DELETE FROM files WHERE copy=? AND is_pending=0 AND path=?", gone)
            sql.executemany(_PUT_ROW, _values(copy, rows, is_pending=False))
            if saves_copy:
                self._database.put_copy(copy)

    def intend(self, copy: Copy, rows: Mapping[str, Row], trashed: Iterable[TrashRow]) -> None:
        """Save a copy with the journal of its update: what that will put at each path, and what into the trash."""
        with self._database.transaction() as sql:
            sql.executemany(_PUT_ROW, _values(copy, rows, is_pending=True))
            self.put_trash(trashed)
            self._database.put_copy(copy)

    def note(self, copy: Copy, rows: Mapping[str, Row]) -> None:
        """Save a copy, and what has become of some of its files."""
        with self._database.transaction() as sql:
            sql.executemany(
                "UPDATE files SET status=?, size=?, mtime=?, inode=? WHERE copy=? AND is_pending=0 AND path=?",
                ((row.status, *astuple(row.signature), copy.id, path) for path, row in rows.items()),
            )
            self._database.put_copy(copy)

    def move(self, copy: Copy, old_top: str) -> None:
        """Save a copy that has another name on the disk now."""
        with self._database.transaction() as sql:
            sql.execute(
                "UPDATE files SET path=?1 || substr(path, length(?2) + 1) "
                "WHERE copy=?3 AND (path=?2 OR substr(path, 1, length(?2) + 1)=?2 || '/')",
                (copy.top, old_top, copy.id),
            )
            sql.execute(
                "UPDATE trash SET path=?1 || substr(path, length(?2) + 1) "
                "WHERE group_key=?3 AND folder=?4 AND (path=?2 OR substr(path, 1, length(?2) + 1)=?2 || '/')",
                (copy.top, old_top, str(copy.group), str(copy.folder)),
            )
            self._database.put_copy(copy)

    def move_folder(self, group: GroupKey, copies: Sequence[Copy], folder: Path, new_folder: Path) -> None:
        """Save that a folder has moved, with these copies of a group and with its trash."""
        with self._database.transaction() as sql:
            values = str(new_folder), str(group), str(folder)
            sql.execute("UPDATE trash SET folder=? WHERE group_key=? AND folder=?", values)
            for copy in copies:
                copy.path = str(new_folder / copy.top)
                self._database.put_copy(copy)

    def received_links(self) -> set[int]:
        """Return the inodes of the links that have come from any group."""
        sql = "SELECT inode FROM files WHERE length(content)>? AND ctime=0"
        return {inode for (inode,) in self._database.read(sql, (len(_LINK_END),))}

    def used_bytes(self, group: GroupKey, folder: str) -> int:
        """Return what the files of a group's copies in a folder cost on the disk."""
        sql = (
            "SELECT total(size / ?1 + 1) * ?1 FROM copies CROSS JOIN files ON copies.id=copy "
            "WHERE group_key=?2 AND folder=?3 AND is_pending=0 AND status<?4"
        )
        return int(self._database.read(sql, (BLOCK_BYTES, str(group), folder, Status.GONE))[0][0])

    def lasting_trash_bytes(self, group: GroupKey, folder: str) -> int:
        """Return the same for their trash, without the old versions that may go early."""
        sql = "SELECT total(size / ?1 + 1) * ?1 FROM trash WHERE group_key=?2 AND folder=?3 AND reason!='replaced'"
        return int(self._database.read(sql, (BLOCK_BYTES, str(group), folder))[0][0])

    # --- content by its hash --------------------------------------------------------------------

    def places(self, group: GroupKey, file_hashes: Iterable[bytes]) -> dict[bytes, list[Place]]:
        """Return where these files may be, the unchanged ones first. Files without a place are left out."""
        found: dict[bytes, list[Place]] = {}
        for file_hash, copy_id, path, status in self._in_batches(_PLACES, group, file_hashes):
            found.setdefault(file_hash, []).append(Place(copy_id, path, Status(status)))
        return found

    def unlisted_places(self, copy: Copy) -> dict[bytes, list[Place]]:
        """Return the `UNLISTED` files of a copy. Only the same author's next version may take chunks from them."""
        sql = "SELECT content, path FROM files WHERE copy=? AND listing=2"
        return {
            content: [Place(copy.id, path, Status.CHANGED)]
            for content, path in self._database.read(sql, (copy.id,))
        }

    def statuses(self, group: GroupKey, file_hashes: Iterable[bytes]) -> dict[bytes, int]:
        """Return the best `Status` of each file that has a place."""
        return {row[0]: row[3] for row in reversed(list(self._in_batches(_PLACES, group, file_hashes)))}

    def set_listing(
        self,
        group: GroupKey,
        name: str,
        copies: Sequence[Copy],
        file_hashes: Iterable[bytes],
        listing: Listing,
        *,
        in_trash: bool = True,
    ) -> None:
        """Mark files in these copies, and in the trash of their name, as `LISTED` or `UNLISTED`. `OWN` ones stay."""
        names = _trash_names(name, copies) if in_trash else []
        with self._database.transaction() as sql:
            for file_hash in file_hashes:
                sql.executemany(
                    "UPDATE files INDEXED BY files_by_content SET listing=? WHERE content=? AND copy=? AND listing>0",
                    [(listing, file_hash, copy.id) for copy in copies],
                )
                sql.executemany(
                    "UPDATE trash INDEXED BY trash_by_content SET listing=? "
                    "WHERE content=? AND group_key=? AND name=? AND listing>0",
                    [(listing, file_hash, str(group), each) for each in names],
                )

    def unlisted(self, group: GroupKey, name: str, copies: Sequence[Copy]) -> set[bytes]:
        """Return the `UNLISTED` files in these copies, and in the trash of their name."""
        read = self._database.read
        sql = "SELECT content FROM trash WHERE group_key=? AND name=? AND listing=2"
        found = [row for each in _trash_names(name, copies) for row in read(sql, (str(group), each))]
        for copy in copies:
            found += read("SELECT content FROM files WHERE copy=? AND listing=2", (copy.id,))
        return {content for (content,) in found}

    def unlist_copy(self, copy: Copy, listing: Listing) -> None:
        """Save a copy whose file the group has removed. Nothing of it is served any more, nor of its trash."""
        with self._database.transaction() as sql:
            sql.execute("UPDATE files SET listing=? WHERE copy=? AND listing>0", (listing, copy.id))
            sql.execute(
                "UPDATE trash SET listing=0 WHERE group_key=? AND name=? AND folder=?",
                (str(copy.group), copy.name, str(copy.folder)),
            )
            sql.execute(
                "UPDATE trash SET listing=? WHERE group_key=? AND name=?",
                (listing, str(copy.group), copy.history_name),
            )
            self._database.put_copy(copy)

    def unlist_trash(self, group: GroupKey, name: str) -> None:
        self._database.write("UPDATE trash SET listing=0 WHERE group_key=? AND name=?", (str(group), name))

    def move_trash(self, group: GroupKey, name: str, new_name: str) -> None:
        sql = "UPDATE trash SET name=? WHERE group_key=? AND name=?"
        self._database.write(sql, (new_name, str(group), name))

    # --- chunk lists ----------------------------------------------------------------------------

    def chunk_list(self, group: GroupKey, file_hash: bytes) -> bytes | None:
        sql = "SELECT body FROM lists WHERE group_key=? AND file_hash=?"
        return next((body for (body,) in self._database.read(sql, (str(group), file_hash))), None)

    def listed(self, group: GroupKey, file_hashes: Iterable[bytes]) -> set[bytes]:
        """Return those of the files whose chunk lists are here."""
        sql = "SELECT file_hash FROM lists WHERE group_key=?1 AND file_hash IN ({})"
        return {row[0] for row in self._in_batches(sql, group, file_hashes)}

    def put_lists(self, group: GroupKey, lists: Iterable[ChunkList], *, is_pinned: bool = False) -> None:
        """Save chunk lists. Unused ones stay for a day, unless the caller has pinned them for as long as it needs them."""
        with self._database.transaction() as sql:
            for chunks in lists:
                key = (0 if is_pinned else time.time(), str(group), chunks.file_hash)
                touch = "UPDATE lists SET used_at=max(used_at, ?) WHERE group_key=? AND file_hash=?"
                if sql.execute(touch, key).rowcount:
                    continue
                list_id = sql.execute(
                    "INSERT INTO lists (used_at, group_key, file_hash, body) VALUES (?, ?, ?, ?)",
                    (*key, chunks.encoded),
                ).lastrowid
                rows = (chunks[number] for number in range(len(chunks)))
                sql.executemany(
                    "INSERT OR IGNORE INTO chunks VALUES (?, ?, ?)",
                    sorted((_short(chunk.digest), list_id, chunk.offset) for chunk in rows),
                )

    def files_with(self, group: GroupKey, digests: Iterable[bytes]) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield where chunks may be: the hash of the chunk, that of a file, and the offset in that file."""
        by_short = {_short(digest): digest for digest in digests}
        sql = (
            "SELECT short_hash, file_hash, offset FROM chunks CROSS JOIN lists ON lists.id=list "
            "WHERE group_key=?1 AND short_hash IN ({})"
        )
        for short, file_hash, offset in self._in_batches(sql, group, by_short):
            yield by_short[short], file_hash, offset

    def delete_unused_lists(self, find_needed: Callable[[], Container[bytes]]) -> None:
        """Delete the chunk lists of files that are in no copy or trash, except those that `find_needed` returns.

        It is called within the transaction, so a download that pins a list and then finds it here can rely on it.
        """
        with self._database.transaction() as sql:
            needed = find_needed()
            unused = sql.execute(
                "SELECT id, file_hash FROM lists WHERE used_at<? AND file_hash NOT IN (SELECT content FROM files) "
                "AND file_hash NOT IN (SELECT content FROM trash)",
                (time.time() - _UNUSED_SECONDS,),
            )
            if ids := [(list_id,) for list_id, file_hash in unused if file_hash not in needed]:
                sql.executemany("DELETE FROM lists WHERE id=?", ids)
                sql.execute("DELETE FROM chunks WHERE list NOT IN (SELECT id FROM lists)")

    # --- the manifest quota (`ManifestQuota`) ----------------------------------------------------

    def charge_manifest(self, account: str, manifest_id: str, size_bytes: int) -> None:
        sql = "INSERT OR REPLACE INTO manifest_charges VALUES (?, ?, ?)"
        self._database.write(sql, (account, manifest_id, size_bytes))

    def is_manifest_charged(self, account: str, manifest_id: str) -> bool:
        sql = "SELECT 1 FROM manifest_charges WHERE account=? AND manifest_id=?"
        return bool(self._database.read(sql, (account, manifest_id)))

    def charged_bytes(self, account: str) -> int:
        sql = "SELECT total(size) FROM manifest_charges WHERE account=?"
        return int(self._database.read(sql, (account,))[0][0])

    def charged_manifests(self, account: str) -> set[str]:
        sql = "SELECT manifest_id FROM manifest_charges WHERE account=?"
        return {manifest_id for (manifest_id,) in self._database.read(sql, (account,))}

    def refund_deleted_manifests(self, is_stored: Callable[[str], bool]) -> None:
        """Remove the charges of the manifests that are no longer in the home."""
        with self._database.transaction() as sql:
            charges = sql.execute("SELECT account, manifest_id FROM manifest_charges").fetchall()
            deleted = [
                (account, manifest_id) for account, manifest_id in charges if not is_stored(manifest_id)
            ]
            sql.executemany("DELETE FROM manifest_charges WHERE account=? AND manifest_id=?", deleted)

    # --- the trash ------------------------------------------------------------------------------

    def trash(self, folder: str | None = None) -> list[TrashRow]:
        """Return the rows of all trashes, or of the one in `folder`; the oldest first."""
        return self._trash_rows("?1 IS NULL OR folder=?1", folder)

    def kept_rows(self, copy: Copy) -> list[TrashRow]:
        """Return the history of a kept copy."""
        return self._trash_rows("group_key=? AND name=?", str(copy.group), copy.history_name)

    def note_damage(self, row: TrashRow, *, is_damaged: bool) -> None:
        """Does nothing if the row has left the history meanwhile."""
        reason = Reason.DAMAGED if is_damaged else Reason.KEPT
        self._database.write(
            "UPDATE trash SET reason=? WHERE stored=? AND name=?", (reason, row.stored, row.name)
        )

    def _trash_rows(self, condition: str, *values: object) -> list[TrashRow]:
        sql = f"SELECT * FROM trash WHERE {condition} ORDER BY trashed_at, path"  # noqa: S608 - only constants
        rows = (
            dict(zip(TrashRow.__struct_fields__, row, strict=True))
            for row in self._database.read(sql, values)
        )
        return [
            TrashRow(**row | {"reason": Reason(row["reason"]), "listing": Listing(row["listing"])})
            for row in rows
        ]

    def put_trash(self, rows: Iterable[TrashRow]) -> None:
        with self._database.transaction() as sql:
            sql.executemany(
                "INSERT OR REPLACE INTO trash VALUES (?,?,?,?,?,?,?,?,?,?,?,?,?)", map(astuple, rows)
            )

    def delete_trash(self, rows: Iterable[TrashRow]) -> None:
        with self._database.transaction() as sql:
            sql.executemany("DELETE FROM trash WHERE stored=?", ((row.stored,) for row in rows))

    def _in_batches(self, sql: str, group: GroupKey, values: Iterable[object]) -> Iterator[tuple[Any, ...]]:
        listed = list(values)
        for start in range(0, len(listed), _AT_ONCE):
            batch = listed[start : start + _AT_ONCE]
            marks = ",".join(f"?{number + 2}" for number in range(len(batch)))
            yield from self._database.read(sql.replace("{}", marks), (str(group), *batch))


_PUT_ROW: Final = "INSERT OR REPLACE INTO files VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
# Pending rows count, so that a file is found while an update puts it in place; but only as changed ones.
_PLACES: Final = """
SELECT content, copy, path, max(status, is_pending) FROM files INDEXED BY files_by_content
    CROSS JOIN copies ON copies.id=copy
    WHERE content IN ({}) AND group_key=?1 AND listing=1 AND status<2
UNION ALL SELECT content, NULL, folder || '/.trimaran/trash/' || stored, reason='damaged'
    FROM trash INDEXED BY trash_by_content
    WHERE content IN ({}) AND group_key=?1 AND listing=1
ORDER BY 4"""


def _trash_names(name: str, copies: Iterable[Copy]) -> list[str]:
    return [name, *(copy.history_name for copy in copies if copy.kept is not None)]


def _values(copy: Copy, rows: Mapping[str, Row | None], *, is_pending: bool) -> Iterator[tuple[object, ...]]:
    for path, row in rows.items():
        if row is not None:
            flags = row.executable, row.status, row.listing
            yield copy.id, is_pending, path, row.content, *astuple(row.signature), row.ctime_ns, *flags


def _short(digest: bytes) -> int:
    """Return the start of a hash. That keeps the table small; a wrong match costs one read."""
    return int.from_bytes(digest[:7])
