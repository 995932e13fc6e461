"""The local content index: SQLite queries that record where each group's content is on this device.

- `files` has a row per file, link and folder of a working copy, as downloaded or shared, like Git's index.
  Rows marked pending are the write-ahead journal of an update.
- `trash` has a row per trashed entry. A replica stores its version history there too.
- `lists` and `chunks` hold the chunk lists of large files, and a reverse index for deduplication.
- `manifest_charges` records the usage for `ManifestQuota`.

Content lookups are scoped to a group, because knowing a hash grants no access. Results are only hints:
`Store` verifies every byte that it reads. If the disk is full, a write raises OSError and changes nothing.

A *working copy* (`Copy`) holds the files of one share, a named file or folder in a group. Its paths are
relative to its parent folder, so they start with its own name, `top`. A *replica* stores a group's files and
their old versions for redundancy. A *chunk list* gives the length and hash of each content-defined chunk of a
file.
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

# A row's `content` is a 32-byte file hash, `FOLDER`, or an encoded link target.
FOLDER: Final = b"folder"
_LINK_PREFIX: Final = b"link to "
# Padding makes a link's content longer than a hash, so it cannot equal a file's.
_LINK_PADDING: Final = bytes(32)

BLOCK_BYTES: Final = 4096  # The assumed block size, and the minimum disk usage of an entry.
_BATCH_SIZE: Final = 500  # The maximum number of values in one `IN` clause.
_PAGE_ROWS: Final = 5000
# Grace period: a newer chunk list may belong to a share that is being hashed.
_UNUSED_SECONDS: Final = 86_400


def link_content(target: str) -> bytes:
    """Encode a symlink's target as the `content` of a row."""
    return _LINK_PREFIX + os.fsencode(target) + _LINK_PADDING


def link_target(content: bytes) -> str | None:
    """Return the symlink target encoded in `content`, or None if it is not a link."""
    return (
        os.fsdecode(content[len(_LINK_PREFIX) : -len(_LINK_PADDING)])
        if len(content) > len(_LINK_PADDING)
        else None
    )


def is_file(content: bytes) -> bool:
    """Whether `content` is a file hash, as opposed to a folder or link."""
    return len(content) == len(_LINK_PADDING)


def disk_bytes(size_bytes: int) -> int:
    """Estimate the disk usage of a file of this size."""
    return (size_bytes // BLOCK_BYTES + 1) * BLOCK_BYTES


class Signature(Struct, frozen=True, gc=False):
    """The stat fingerprint of a file. If the fingerprint changes, the file is hashed again."""

    size_bytes: int
    mtime_ns: int
    inode: int

    @classmethod
    def of(cls, status: os.stat_result) -> Signature:
        mask = (1 << 63) - 1  # SQLite integers are signed.
        return cls(status.st_size, status.st_mtime_ns & mask, status.st_ino & mask)


class Status(IntEnum):
    """The state of a file on disk, compared with its row. The SQL queries use these numbers literally."""

    HELD = 0  # Unmodified.
    CHANGED = 1  # Modified locally. Chunks that still match their hashes are served.
    GONE = 2  # Deleted locally.


class Listing(IntEnum):
    """Whether content belongs to the group. Only `LISTED` content is served or reused.

    The SQL queries use these numbers literally.
    """

    OWN = 0  # Private to this device, such as a pre-existing file that happens to have the same hash.
    LISTED = 1
    UNLISTED = 2  # Its version has left the share's history. `Catalog.list_again` reverses this.


class Row(Struct, frozen=True, gc=False):
    """The index entry for a file, link or folder of a working copy."""

    content: bytes
    signature: Signature
    executable: bool = False
    status: Status = Status.HELD
    listing: Listing = Listing.LISTED
    # Nonzero only if shared from this device. -1 makes the file watcher hash the file again.
    ctime_ns: int = 0


class Reason(StrEnum):
    """Why an entry is in the trash."""

    REPLACED = "replaced"  # A newer version overwrote it.
    DROPPED = "dropped"  # A newer version has no file at its path.
    SHARED = "shared"  # It was shared from this device, so this may be the only copy.
    CHANGED = "changed"  # It was modified or created locally.
    KEPT = "kept"  # It is part of a replica's history, and does not expire.
    DAMAGED = "damaged"  # Like `KEPT`, but some of its chunks are corrupt.

    @property
    def is_history(self) -> bool:
        return self in (Reason.KEPT, Reason.DAMAGED)


class TrashRow(Struct, frozen=True, kw_only=True):
    """The index entry for a trashed file, link or folder. The field order matches the columns of `trash`."""

    stored: str  # The location, relative to the trash folder.
    group_key: str
    name: str  # The share's name, or `Copy.history_name` for a replica's history.
    folder: str  # The parent folder of the working copy, which contains the trash.
    path: str  # The original path, relative to `folder`.
    reason: Reason
    version: int  # The working copy's version before the update.
    trashed_at: float  # Unix time.
    content: bytes  # b"" for a local change.
    size_bytes: int
    mtime_ns: int
    inode: int
    listing: Listing

    @property
    def signature(self) -> Signature:
        return Signature(self.size_bytes, self.mtime_ns, self.inode)


class ContentLocation(Struct, frozen=True, gc=False):
    """A candidate location of a file: a path in a working copy, or an absolute path if `copy_id` is None."""

    copy_id: int | None
    path: str
    status: Status


class Index:
    """Reads and writes the index tables of the state database."""

    def __init__(self, database: StateDatabase) -> None:
        self._database = database

    # --- Files of working copies ---

    def rows(self, copy: Copy, *, pending: bool = False) -> dict[str, Row]:
        """Return a working copy's rows by path. With `pending`, return the journal of an unfinished update."""
        return dict(self.iter_rows(copy, pending=pending))

    def iter_rows(self, copy: Copy, *, pending: bool = False) -> Iterator[tuple[str, Row]]:
        """Yield a working copy's (path, row) pairs in path order, reading one page at a time."""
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
        """Return the total size of a working copy's files below a folder."""
        sql = (
            "SELECT total(size) FROM files "
            "WHERE copy=? AND is_pending=0 AND path>? AND path<? AND content!=? AND status!=?"
        )
        # "0" is the character after "/", so this range covers every path below the folder.
        values = copy.id, f"{folder}/", f"{folder}0", FOLDER, int(Status.GONE)
        return int(self._database.read(sql, values)[0][0])

    def held_by(self, copy: Copy) -> Iterator[bytes]:
        """Yield the `LISTED`, unmodified content of a working copy."""
        sql = "SELECT content FROM files WHERE copy=? AND is_pending=0 AND listing=1 AND status=0"
        return (content for (content,) in self._database.read(sql, (copy.id,)))

    def kept_by(self, copy: Copy) -> set[bytes]:
        """Return the `LISTED`, intact content of a replica's working copy and history."""
        sql = "SELECT content FROM trash WHERE group_key=? AND name=? AND listing=1 AND reason='kept'"
        # Read the working copy first. A concurrent update moves files from there to the history, so the other
        # order could miss a file.
        held = set(self.held_by(copy))
        return held.union(
            content for (content,) in self._database.read(sql, (str(copy.group), copy.history_name))
        )

    def has_rows(self, copy: Copy) -> bool:
        return bool(self._database.read("SELECT 1 FROM files WHERE copy=? LIMIT 1", (copy.id,)))

    def change(self, copy: Copy, rows: Mapping[str, Row | None], *, saves_copy: bool = False) -> None:
        """Apply row changes (None deletes a row) and clear the journal, in one transaction.

        With `saves_copy`, the `Copy` record is saved in the same transaction.
        """
        with self._database.transaction() as sql:
            sql.execute("DELETE FROM files WHERE copy=? AND is_pending=1", (copy.id,))
            deleted_keys = [(copy.id, path) for path, row in rows.items() if row is None]
            sql.executemany("DELETE FROM files WHERE copy=? AND is_pending=0 AND path=?", deleted_keys)
            sql.executemany(_PUT_ROW, _values(copy, rows, is_pending=False))
            if saves_copy:
                self._database.put_copy(copy)

    def write_journal(self, copy: Copy, rows: Mapping[str, Row], trashed: Iterable[TrashRow]) -> None:
        """Write an update's journal: the pending rows, the planned trash entries, and the `Copy` record."""
        with self._database.transaction() as sql:
            sql.executemany(_PUT_ROW, _values(copy, rows, is_pending=True))
            self.put_trash(trashed)
            self._database.put_copy(copy)

    def note(self, copy: Copy, rows: Mapping[str, Row]) -> None:
        """Update the status and signature of existing rows, and save the `Copy` record."""
        with self._database.transaction() as sql:
            sql.executemany(
                "UPDATE files SET status=?, size=?, mtime=?, inode=? WHERE copy=? AND is_pending=0 AND path=?",
                ((row.status, *astuple(row.signature), copy.id, path) for path, row in rows.items()),
            )
            self._database.put_copy(copy)

    def move(self, copy: Copy, old_top: str) -> None:
        """Record that a working copy was renamed on disk from `old_top` to `copy.top`."""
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
        """Record that a folder moved, with the given working copies and the group's trash. Updates
        `copy.path`.
        """
        with self._database.transaction() as sql:
            values = str(new_folder), str(group), str(folder)
            sql.execute("UPDATE trash SET folder=? WHERE group_key=? AND folder=?", values)
            for copy in copies:
                copy.path = str(new_folder / copy.top)
                self._database.put_copy(copy)

    def received_links(self) -> set[int]:
        """Return the inodes of the symlinks that were downloaded from any group."""
        sql = "SELECT inode FROM files WHERE length(content)>? AND ctime=0"
        return {inode for (inode,) in self._database.read(sql, (len(_LINK_PADDING),))}

    def used_bytes(self, group: GroupKey, folder: str) -> int:
        """Return the estimated disk usage of a group's working copies in a folder."""
        sql = (
            "SELECT total(size / ?1 + 1) * ?1 FROM copies CROSS JOIN files ON copies.id=copy "
            "WHERE group_key=?2 AND folder=?3 AND is_pending=0 AND status<?4"
        )
        return int(self._database.read(sql, (BLOCK_BYTES, str(group), folder, Status.GONE))[0][0])

    def unevictable_trash_bytes(self, group: GroupKey, folder: str) -> int:
        """Return the estimated disk usage of a group's trash in a folder, excluding evictable old versions."""
        sql = "SELECT total(size / ?1 + 1) * ?1 FROM trash WHERE group_key=?2 AND folder=?3 AND reason!='replaced'"
        return int(self._database.read(sql, (BLOCK_BYTES, str(group), folder))[0][0])

    # --- Lookup by hash ---

    def places(self, group: GroupKey, file_hashes: Iterable[bytes]) -> dict[bytes, list[ContentLocation]]:
        """Return candidate locations by file hash, unmodified files first. Unknown hashes are omitted."""
        found: dict[bytes, list[ContentLocation]] = {}
        for file_hash, copy_id, path, status in self._in_batches(_PLACES, group, file_hashes):
            found.setdefault(file_hash, []).append(ContentLocation(copy_id, path, Status(status)))
        return found

    def unlisted_places(self, copy: Copy) -> dict[bytes, list[ContentLocation]]:
        """Return a working copy's `UNLISTED` files. Only the same author's next version may reuse their
        chunks.
        """
        sql = "SELECT content, path FROM files WHERE copy=? AND listing=2"
        return {
            content: [ContentLocation(copy.id, path, Status.CHANGED)]
            for content, path in self._database.read(sql, (copy.id,))
        }

    def statuses(self, group: GroupKey, file_hashes: Iterable[bytes]) -> dict[bytes, int]:
        """Return the best (lowest) `Status` of each file that has a known location."""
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
        """Mark files as `LISTED` or `UNLISTED` in these working copies and the share's trash, except `OWN`
        files.
        """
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
                    [(listing, file_hash, str(group), trash_name) for trash_name in names],
                )

    def unlisted(self, group: GroupKey, name: str, copies: Sequence[Copy]) -> set[bytes]:
        """Return the hashes of the `UNLISTED` files in these working copies and in the share's trash."""
        read = self._database.read
        sql = "SELECT content FROM trash WHERE group_key=? AND name=? AND listing=2"
        found = [
            row for trash_name in _trash_names(name, copies) for row in read(sql, (str(group), trash_name))
        ]
        for copy in copies:
            found += read("SELECT content FROM files WHERE copy=? AND listing=2", (copy.id,))
        return {content for (content,) in found}

    def unlist_copy(self, copy: Copy, listing: Listing) -> None:
        """Record that the group removed a share, so that its working copy and trash are no longer served."""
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
        """Stop serving the trash entries of a share."""
        self._database.write("UPDATE trash SET listing=0 WHERE group_key=? AND name=?", (str(group), name))

    def move_trash(self, group: GroupKey, name: str, new_name: str) -> None:
        """Reassign trash entries to another share name. No file is moved."""
        sql = "UPDATE trash SET name=? WHERE group_key=? AND name=?"
        self._database.write(sql, (new_name, str(group), name))

    # --- Chunk lists ---

    def chunk_list(self, group: GroupKey, file_hash: bytes) -> bytes | None:
        """Return the encoded chunk list of a file, or None if it is not stored."""
        sql = "SELECT body FROM lists WHERE group_key=? AND file_hash=?"
        return next((body for (body,) in self._database.read(sql, (str(group), file_hash))), None)

    def listed(self, group: GroupKey, file_hashes: Iterable[bytes]) -> set[bytes]:
        """Return the subset of `file_hashes` whose chunk lists are stored."""
        sql = "SELECT file_hash FROM lists WHERE group_key=?1 AND file_hash IN ({})"
        return {row[0] for row in self._in_batches(sql, group, file_hashes)}

    def put_lists(self, group: GroupKey, lists: Iterable[ChunkList], *, is_pinned: bool = False) -> None:
        """Save chunk lists. An unreferenced list survives for a day, or with `is_pinned` only while it is
        pinned.
        """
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
                    sorted((_hash_prefix(chunk.digest), list_id, chunk.offset) for chunk in rows),
                )

    def files_with(self, group: GroupKey, digests: Iterable[bytes]) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield candidate locations of chunks as (chunk hash, file hash, offset in that file)."""
        by_prefix = {_hash_prefix(digest): digest for digest in digests}
        sql = (
            "SELECT short_hash, file_hash, offset FROM chunks CROSS JOIN lists ON lists.id=list "
            "WHERE group_key=?1 AND short_hash IN ({})"
        )
        for prefix, file_hash, offset in self._in_batches(sql, group, by_prefix):
            yield by_prefix[prefix], file_hash, offset

    def delete_unused_lists(self, find_needed: Callable[[], Container[bytes]]) -> None:
        """Garbage-collect the chunk lists that no working copy, trash entry or `find_needed` refers to.

        `find_needed` runs inside the transaction, so a download that pins a list and then finds it stored can
        rely on it.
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

    # --- Manifest quota ---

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

    # --- Trash ---

    def trash(self, folder: str | None = None) -> list[TrashRow]:
        """Return the entries of the trash in `folder`, or of every trash, oldest first."""
        return self._trash_rows("?1 IS NULL OR folder=?1", folder)

    def history_rows(self, copy: Copy) -> list[TrashRow]:
        """Return the trash entries that form a replica's version history."""
        return self._trash_rows("group_key=? AND name=?", str(copy.group), copy.history_name)

    def note_damage(self, row: TrashRow, *, is_damaged: bool) -> None:
        """Mark a history entry as damaged or intact. Does nothing if the entry has since left the history."""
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
        """Run a query in batches of `values`. In `sql`, `?1` is the group and `{}` stands for the batch."""
        all_values = list(values)
        for start in range(0, len(all_values), _BATCH_SIZE):
            batch = all_values[start : start + _BATCH_SIZE]
            placeholders = ",".join(f"?{number + 2}" for number in range(len(batch)))
            yield from self._database.read(sql.replace("{}", placeholders), (str(group), *batch))


_PUT_ROW: Final = "INSERT OR REPLACE INTO files VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
# Pending rows are included, with status `CHANGED`, so that a file can be found while an update moves it into
# place.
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


def _hash_prefix(digest: bytes) -> int:
    """Return a 7-byte hash prefix, which keeps the `chunks` table small. A false match costs one read."""
    return int.from_bytes(digest[:7])
