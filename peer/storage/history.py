"""The history store: published content, deduplicated in a `ChunkStore` in the home, within a size budget.

An entry is a `TrashRow` with `is_chunked` set, so lookups and withdrawals treat it like a whole file in the trash.
There are four operations:

    capture     any file -> store       A publisher takes a snapshot before the next save can destroy the file.
    absorb      trash -> store          The row stays, and the whole file is replaced with chunks.
    collect     store -> nothing        Evicts what exceeds the budget, and deletes unused chunks.
    make_room   both -> nothing         Evicts for a download that lacks space on the disk or in a quota.

These rules keep them safe:

- Chunks are durable before their row is saved. A crash therefore leaves only unused chunks, which `collect` removes.
- Only `_sweep` deletes chunks. It keeps those of every row, and of every entry inside an `_admitting` block.
- Only `Trash` deletes whole files, after verifying them. `Trash.evictable_rows` never returns an unpublished edit.
- No state but the usage outlives an operation, so a file that did not fit is considered afresh the next time.
- The budget does not depend on the free space. A disk that fills up stops the store's growth, but evicts nothing.

The order of eviction is a separate, pure policy; see `EvictionPlan` and docs/design/storage.md.
"""

from __future__ import annotations

import errno
import logging
import math
import os
import shutil
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import batched
from typing import Final, NamedTuple

from msgspec.structs import replace

from peer.home.records import GroupKey
from peer.manifest import FileEntry
from peer.storage.chunk_store import chunk_name
from peer.storage.eviction import (
    ENTRIES_MAX,
    LOW_WATERMARK,
    EvictionPlan,
    KeptVersion,
    Limits,
    unabsorbable_rows,
)
from peer.storage.rows import ContentLocation, FileStatus, LocationsByHash, TrashReason, TrashRow, disk_bytes
from peer.storage.staging import SYNC_EACH_MAX
from peer.storage.store import LastTree, Store
from peer.storage.threads import OnRead
from peer.storage.trash import Trash, is_idle, is_in_trash, location, open_entry, total_used_bytes
from trimaran.chunks import buffer_for
from trimaran.formatting import format_count, format_names, format_size
from trimaran.system.durable_files import sync_all, sync_folder
from trimaran.system.file_systems import sync_file_system
from trimaran.system.files import file_status, open_regular_file
from trimaran.system.ownership import make_private_folder

log = logging.getLogger("trimaran.peer.history")

DEFAULT_BUDGET_BYTES_MAX: Final = 10 << 30
# The store does not grow into this much of its disk, or a tenth of a smaller disk. Downloads leave half as much.
RESERVE_BYTES_MAX: Final = 10 << 30
BATCH_FILES: Final = 500
BATCH_BYTES_MAX: Final = 32 << 20
_CHUNKS_PER_READ: Final = 16
_CONTENT_PER_INDEX_BYTE: Final = 1000  # A file's chunk list and its reverse index count towards the budget.
_USED_SETTING: Final = "history bytes"
_EXTRA_SETTING: Final = "history bytes beyond the budget"
_OVER_BUDGET: Final = "the history exceeds `history_size`"
_ON_REQUEST: Final = "the user has released their space"
_FOR_DOWNLOAD: Final = "a download needs their space"


class VersionToKeep(NamedTuple):
    """A listed version that was tagged on this device, or that its user shared by hand."""

    group: GroupKey
    share_id: int
    manifest_id: str
    is_tagged: bool


class Missed(NamedTuple):
    """The entries that `History.capture` has not taken."""

    no_room: list[TrashRow]
    unreadable: list[TrashRow]  # No local file has their content.


@dataclass(eq=False)
class History:
    """Adds and evicts entries. The methods block and may raise OSError. Any thread may call them.

    `_lock` guards the usage and `_incoming`, and is held during a collection, but not while content is copied.
    """

    _store: Store
    _trash: Trash
    # The setting `history_size`: None is the default, and 0 is unlimited.
    configured_bytes: int | None = None
    _versions_to_keep: Callable[[], Sequence[VersionToKeep]] = tuple  # Returns them newest first. Blocks.

    def __post_init__(self) -> None:
        self._index, self._chunks = self._store.index, self._store.history_chunks
        self._lock = threading.RLock()
        self._incoming: dict[
            int, list[TrashRow]
        ] = {}  # The entries whose chunks are being written, by `id(list)`.
        # These are estimates, which each collection corrects. `EvictionPlan` describes the second one.
        self.used_bytes = int(self._store.database.setting(_USED_SETTING) or 0)
        self._extra_bytes = int(self._store.database.setting(_EXTRA_SETTING) or 0)

    def budget_bytes(self) -> int:
        """Return the size limit, including the size of the versions that are kept in addition to `history_size`."""
        return int(self._limits().budget_bytes) + self._extra_bytes

    def file_bytes_max(self) -> int:
        """Return the size of the largest file that the store accepts, unless it is in a `VersionToKeep`."""
        return int(self._limits().budget_bytes) // 2

    def spare_bytes(self) -> int:
        """Return how much the store can take without coming close to its limits."""
        limits = self._limits()
        if self._index.count_chunked() > ENTRIES_MAX // 2:
            return 0
        # Half of the disk's free space stays for downloads.
        budget_bytes = limits.budget_bytes * LOW_WATERMARK + self._extra_bytes
        return int(min(budget_bytes, limits.disk_bytes / 2)) - self.used_bytes

    def _disk(self) -> tuple[int, int, int]:
        """Return the size of the home's disk, its free space, and the part of that which the store must leave."""
        total_bytes, _, free_bytes = shutil.disk_usage(self._store.home.folder)
        if not total_bytes:  # Some file systems do not report their size.
            total_bytes = free_bytes = 1 << 50
        # On a disk that is always nearly full, the store still gets a tenth of the space that is left.
        reserve_bytes = min(RESERVE_BYTES_MAX, total_bytes // 10, (free_bytes + self.used_bytes) * 9 // 10)
        return total_bytes, free_bytes, reserve_bytes

    def _limits(self) -> Limits:
        total_bytes, free_bytes, reserve_bytes = self._disk()
        fitting_bytes = self.used_bytes + max(0, free_bytes - reserve_bytes)
        if self.configured_bytes is None:
            budget_bytes = min(DEFAULT_BUDGET_BYTES_MAX, total_bytes // 10)
            return Limits(fitting_bytes, budget_bytes, total_bytes // 4, is_by_hand_extra=True)
        budget_bytes = self.configured_bytes or total_bytes
        return Limits(fitting_bytes, budget_bytes, budget_bytes // 2)

    def lacking(self, group: GroupKey, share_id: int, files: Iterable[FileEntry]) -> Iterator[FileEntry]:
        """Yield the files of a share that have content but no snapshot, once for each content."""
        seen: set[bytes] = set()
        for batch in batched((file for file in files if file.size_bytes), BATCH_FILES):
            stored = self._index.with_snapshots(group, share_id, (file.file_hash for file in batch))
            for file in batch:
                if file.file_hash not in stored and file.file_hash not in seen:
                    seen.add(file.file_hash)
                    yield file

    def capture(
        self,
        rows: Sequence[TrashRow],
        on_read: OnRead = lambda _: None,
        places: LocationsByHash | None = None,
    ) -> Missed:
        """Take snapshots of one share's files, smallest first, and make them durable. Raises no OSError.

        Files that are about to be published need `places`, and the version 0. `Index.confirm_snapshots` must follow.
        Other files are read from wherever the store finds them.
        """
        done: set[str] = set()
        unreadable: list[TrashRow] = []
        try:
            with self._admitting(rows) as admitted:
                _, free_bytes, reserve_bytes = self._disk()
                floor_bytes = min(free_bytes, reserve_bytes) // 2
                for batch in _batches(sorted(admitted, key=lambda row: row.size_bytes)):
                    unreadable += self._capture_batch(batch, places, on_read, floor_bytes)
                    done.update(row.stored for row in batch)
        except OSError as error:
            log.warning("copying into the history failed: %s", error.strerror or error)
            with suppress(OSError):
                self.collect()  # The chunks of an unfinished file must not keep a disk full.
        return Missed([row for row in rows if row.stored not in done], unreadable)

    def _capture_batch(
        self, rows: Sequence[TrashRow], places: LocationsByHash | None, on_read: OnRead, floor_bytes: int
    ) -> list[TrashRow]:
        """Take some of the admitted snapshots, and return those whose content was not found."""
        group, share_id = rows[0].group, rows[0].share_id
        found = places or self._store.locations(
            group, [FileEntry("", row.size_bytes, row.content) for row in rows]
        )
        taken: list[TrashRow] = []
        unreadable: list[TrashRow] = []
        with LastTree() as folders:
            for row in rows:
                is_written = self._write(row, found.get(row.content, ()), folders, on_read, floor_bytes)
                (taken if is_written else unreadable).append(row)
        self._flush(taken)
        with self._store.database.transaction():
            if places is None:
                # A snapshot must not bring back content that was withdrawn while it was copied.
                withdrawn = self._store.withdrawn_from(group, share_id)
                contents = {row.content for row in taken}
                skipped = self._unlisted(rows[0], contents) | self._index.with_snapshots(
                    group, share_id, contents
                )
                taken = [
                    row
                    for row in taken
                    if row.content not in skipped and not withdrawn.blocks(row.content, row.size_bytes)
                ]
            self._index.put_trash(taken)
        return unreadable

    def _unlisted(self, of: TrashRow, file_hashes: set[bytes]) -> set[bytes]:
        """Return the files that an entry's share neither serves already, nor has in a `VersionToKeep`.

        A spare snapshot needs the first, or it could bring back a file that the user has freed meanwhile.
        """
        unlisted = file_hashes - self._index.served_in_share(of, file_hashes)
        for version in self._versions_to_keep() if unlisted and not of.is_spare else ():
            if (version.group, version.share_id) == (of.group, of.share_id) and (
                manifest := self._store.manifest(version.manifest_id)
            ):
                listed = set(map(hash, unlisted))
                listed -= listed.difference(*(page.fingerprints for page in manifest.pages))
                unlisted = {file_hash for file_hash in unlisted if hash(file_hash) not in listed}
        return unlisted

    def absorb(self, rows: Sequence[TrashRow], on_write: OnRead = lambda _: None) -> None:
        """Replace the group's files among these trash entries with chunks. `rows` are oldest first.

        An entry that exceeds the budget is deleted, unless it is among `unabsorbable_rows`. While the home's disk is
        short of space, entries stay whole.
        """
        if not (rows := [row for row in self._trash.evictable_rows(rows) if row.scope]):
            return
        whole = unabsorbable_rows(rows, self._index.absorbed_sizes(), self.file_bytes_max())
        for batch in batched((row for row in rows if row not in whole and is_idle(row)), BATCH_FILES):
            limits = self._limits()
            is_disk_short = limits.disk_bytes < limits.budget_bytes + self._extra_bytes
            with self._admitting(batch) as admitted:
                copied = []
                for row in admitted:
                    place = ContentLocation(
                        None, location(row).as_posix(), FileStatus.CHANGED, row.size_bytes
                    )
                    with suppress(OSError), open_entry(row) as file:
                        if self._write(row, [place], None, on_write):
                            copied.append(replace(row, mode=file_status(file).st_mode & 0o777))
                        elif not self._store.has_content(row.group, file, row.content, row.size_bytes):
                            self._trash.reclassify(row)
                self._flush(copied)
                self._trash.release_files(copied)
            names = {row.stored for row in admitted}
            if not is_disk_short:
                self._evict_whole([row for row in batch if row.stored not in names], _OVER_BUDGET)

    @contextmanager
    def _admitting(self, rows: Iterable[TrashRow]) -> Iterator[list[TrashRow]]:
        """Make room for new entries, and yield those that fit. Their chunks are not collected inside the block."""
        new = [replace(row, is_chunked=True) for row in rows]
        with self._lock:
            make_private_folder(folder := self._chunks.folder)
            parts, limits = self._parts(*new), self._limits()
            new_bytes = sum(size for name, size in parts.items() if not os.path.lexists(f"{folder}/{name}"))
            fits = (
                self.used_bytes + new_bytes <= min(limits.disk_bytes, limits.budget_bytes + self._extra_bytes)
                and all(row.size_bytes <= limits.budget_bytes / 2 for row in new)
                and (len(new) <= BATCH_FILES or self._index.count_chunked() + len(new) <= ENTRIES_MAX)
            )
            if new and not fits:
                new = self.collect(new)
            else:
                self._save_usage(self.used_bytes + new_bytes)
            self._incoming[id(new)] = new
        try:
            yield new
        finally:
            with self._lock:
                del self._incoming[id(new)]

    def _write(
        self,
        row: TrashRow,
        places: Iterable[ContentLocation],
        folders: LastTree | None,
        on_read: OnRead,
        floor_bytes: int = 0,
    ) -> bool:
        """Copy the chunks of a file into the store, and return whether `places` had all of them.

        Raises OSError if the free space falls below `floor_bytes`, because other programs have used it meanwhile.
        """
        try:
            chunk_list, group = self._trash.chunks_of(row), row.group
        except OSError:
            return False
        for chunks in batched(chunk_list, _CHUNKS_PER_READ):
            if shutil.disk_usage(self._chunks.folder).free < floor_bytes:
                raise OSError(errno.ENOSPC, "the disk is almost full")
            buffer, base = buffer_for(chunks), chunks[0].offset
            if self._store.read_in_background(places, chunks, buffer, folders, may_lack=True):
                return False
            for chunk in chunks:
                self._chunks.put(chunk_name(group, chunk), buffer[chunk.offset - base :][: chunk.length])
            on_read(len(buffer))
        return True

    def _flush(self, rows: Sequence[TrashRow]) -> None:
        """Make the chunks of entries durable."""
        chunk_lists = list(map(self._trash.chunks_of, rows))
        is_many = sum(map(len, chunk_lists)) > SYNC_EACH_MAX
        for row, chunks in zip(rows, chunk_lists, strict=True):
            for chunk in chunks:
                with open_regular_file(f"{self._chunks.folder}/{chunk_name(row.group, chunk)}") as file:
                    if is_many and sync_file_system(file):
                        return
                    sync_all(file)
        if rows:
            sync_folder(self._chunks.folder)

    def _save_usage(self, used_bytes: int) -> None:
        self.used_bytes = used_bytes
        with self._store.database.transaction():
            self._store.database.put_setting(_USED_SETTING, b"%d" % used_bytes)
            self._store.database.put_setting(_EXTRA_SETTING, b"%d" % self._extra_bytes)

    def collect(self, new: Sequence[TrashRow] = ()) -> list[TrashRow]:
        """Evict the entries that exceed the budget, and delete unused chunks.

        The `new` entries compete with the stored ones, also for the space on the disk. Returns those of them that fit.
        """
        with self._lock:
            stored, limits = self._index.chunked_trash(), self._limits()
            if not new:
                limits = limits._replace(disk_bytes=math.inf)
            selection = self._select([*stored, *new], set(new), limits)
            admitted = [row for row in new if row in selection.rows]
            self._extra_bytes = selection.extra_bytes
            is_disk_short = limits.disk_bytes < limits.budget_bytes + self._extra_bytes
            reason = "newer content needs their space on the disk" if is_disk_short else _OVER_BUDGET
            # A disk that has no space for the new entries is no reason to evict others.
            self._sweep(
                set(stored) - selection.rows if admitted or not is_disk_short else (), admitted, reason
            )
        return admitted

    def forget(self, is_lost: Callable[[GroupKey], bool]) -> None:
        """Delete the snapshots of the groups that the user has left."""
        self._trash.delete(
            row for row in self._index.chunked_trash() if row.is_snapshot and is_lost(row.group)
        )
        self.collect()

    def make_room(self, trash: Sequence[TrashRow], needed_bytes: int, *, frees_home: bool) -> int:
        """Free space in a trash, and return how many bytes are still lacking. Nothing is evicted in vain.

        With `frees_home`, the store is on the disk that lacks the space, and shrinks too. Otherwise it absorbs what
        it can, before anything is evicted.
        """
        if not frees_home:
            with suppress(OSError):
                self.absorb(trash)
            needed_bytes -= sum(row.used_bytes for row in trash if not is_in_trash(row))
        if needed_bytes <= 0:
            return 0
        whole = self._trash.evictable_rows(trash)
        with self._lock:
            rows = [*whole, *(self._index.chunked_trash() if frees_home else ())]
            used_bytes = sum(self._parts(*rows).values())
            limits = self._limits()._replace(disk_bytes=used_bytes - needed_bytes, budget_bytes=math.inf)
            selection = self._select(rows, (), limits)
            if (excess_bytes := selection.used_bytes - (used_bytes - needed_bytes)) > 0:
                return excess_bytes
            if frees_home:
                self._sweep(set(rows) - selection.rows, (), _FOR_DOWNLOAD)
        spared = self._evict_whole([row for row in whole if row not in selection.rows], _FOR_DOWNLOAD)
        return max(0, excess_bytes + total_used_bytes(spared))

    def dispensable_rows(self) -> list[TrashRow]:
        """Return the entries of the store and the trash that `make_room` could evict, and that would not be taken again."""
        whole = self._trash.evictable_rows(self._trash.rows())
        with self._lock:
            rows = [*whole, *self._index.chunked_trash()]
            staying = self._select(rows, (), Limits(disk_bytes=-1)).rows
        current = self._index.contents_with(FileStatus.UNCHANGED, (row.content for row in rows))
        return [row for row in rows if row not in staying and (row.is_spare or row.content not in current)]

    def release(self, rows: Collection[TrashRow]) -> None:
        """Evict those of the entries that are still among the `dispensable_rows`."""
        with self._lock:
            rows = set(rows).intersection(self.dispensable_rows())
            self._sweep(rows, (), _ON_REQUEST)
        self._evict_whole([row for row in rows if not row.is_chunked], _ON_REQUEST)

    def _evict_whole(self, rows: Sequence[TrashRow], reason: str) -> list[TrashRow]:
        """Delete files from the trash, and return those that stay."""
        spared = self._trash.evict(rows)
        _log_eviction(set(rows).difference(spared), reason)
        return spared

    def _select(self, rows: Sequence[TrashRow], new: Container[TrashRow], limits: Limits) -> EvictionPlan:
        """Choose the entries that stay.

        Besides the tagged versions, three kinds of entries stay regardless of the limits:

        - content that a running download wants;
        - a file whose local deletion is not published, because the group still counts this device as a copy of it;
        - the last state of each file that this device published before another device replaced it, so that no member
          can destroy another's work by flooding the store.
        """
        # Entries are compared by name, because the row of one that is being absorbed differs from the saved row.
        own = {row.file_key: row.stored for row in self._index.trash() if row.reason is TrashReason.SHARED}
        contents = {row.content for row in rows}
        wanted = self._index.contents_with(FileStatus.MISSING, contents)
        wanted.update(*list(self._store.pinned_lists.values()))
        protected = [
            row
            for row in rows
            if own.get(row.file_key) == row.stored
            or (row.content in wanted and not (row.is_snapshot and row in new))
        ]
        selection = EvictionPlan(self._parts, limits, new)
        selection.choose(
            sorted(rows, key=lambda row: row.trashed_at),
            protected,
            list(self._kept_versions(rows)),
            self._index.contents_with(FileStatus.UNCHANGED, contents),
        )
        return selection

    def _kept_versions(self, rows: Iterable[TrashRow]) -> Iterator[KeptVersion]:
        """Yield the snapshots among `rows` that each `VersionToKeep` needs."""
        snapshots: defaultdict[tuple[str, int], dict[bytes, TrashRow]] = defaultdict(dict)
        for row in rows:
            if row.is_snapshot and row.is_chunked and row.scope:
                snapshots[row.group_key, row.share_id].setdefault(row.content, row)
        pages: dict[tuple[object, bytes], tuple[list[TrashRow], bool]] = {}
        for version in self._versions_to_keep():
            share = str(version.group), version.share_id
            if share not in snapshots or (manifest := self._store.manifest(version.manifest_id)) is None:
                continue
            for page in manifest.pages:
                if (share, page.hash) not in pages:
                    found = [
                        snapshots[share].get(file.file_hash) for file in page.entries.files if file.size_bytes
                    ]
                    pages[share, page.hash] = list(filter(None, found)), all(found)
            parts = [pages[share, page.hash] for page in manifest.pages]
            is_complete = all(has_all for _, has_all in parts)
            yield KeptVersion(share, [found for found, _ in parts], version.is_tagged, is_complete)

    def _sweep(self, evicted: Container[TrashRow], new: Sequence[TrashRow], reason: str) -> None:
        """Delete the evicted entries, those that have lost a chunk, and the chunks that no other entry uses."""
        names = self._chunks.names()
        retained = self._parts(*new, *(row for rows in self._incoming.values() for row in rows))
        names.update(retained)  # These may have been written since the directory was listed.
        deleted = []
        for row in self._index.chunked_trash():
            parts = self._parts(row)
            if row in evicted or set(parts).difference(names, [row.stored]):
                deleted.append(row)
            else:
                retained |= parts
        # The chunks go first, because on a full disk the database cannot be written before that.
        self._chunks.delete(names.difference(retained))
        _log_eviction([row for row in deleted if row in evicted], reason)
        _log_eviction([row for row in deleted if row not in evicted], "their chunks are missing")
        self._trash.evict(deleted)
        self._save_usage(sum(retained.values()))

    def _parts(self, *rows: TrashRow) -> dict[str, int]:
        """Return the disk usage of entries: of each chunk by its name, and of the rest by the `stored` name."""
        parts = {}
        for row in rows:
            if not row.is_chunked:
                parts[row.stored] = row.used_bytes
                continue
            parts[row.stored], group = row.size_bytes // _CONTENT_PER_INDEX_BYTE, row.group
            with suppress(OSError):  # An entry without its chunk list is useless, and keeps no chunks.
                for chunk in self._trash.chunks_of(row):
                    parts[chunk_name(group, chunk)] = disk_bytes(chunk.length)
        return parts


def _batches(rows: Iterable[TrashRow]) -> Iterator[list[TrashRow]]:
    """Group entries into short batches, because a crash or a stop loses the unfinished one."""
    batch: list[TrashRow] = []
    size_bytes = 0
    for row in rows:
        size_bytes += row.size_bytes
        if batch and (len(batch) == BATCH_FILES or size_bytes > BATCH_BYTES_MAX):
            yield batch
            batch, size_bytes = [], row.size_bytes
        batch.append(row)
    if batch:
        yield batch


def _log_eviction(rows: Collection[TrashRow], reason: str) -> None:
    by_share: defaultdict[str, list[TrashRow]] = defaultdict(list)
    for row in rows:
        by_share[f"{row.group.name}/{row.name}"].append(row)
    for share, evicted in by_share.items():
        log.info(
            "%s: evicted %s (%s) from the history, because %s: %s",
            share,
            format_count(len(evicted), "file"),
            format_size(sum(row.size_bytes for row in evicted)),
            reason,
            format_names(sorted(f"{row.path!r} of version {row.version}" for row in evicted)),
        )
