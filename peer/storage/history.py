"""The history store: published content, deduplicated in a `ChunkStore` in the home, within a size budget.

An entry is a `TrashRow` with `is_chunked` set, so lookups and withdrawals treat it like a whole file in the trash.
There are four operations:

    capture     working copy -> store   A publisher takes a snapshot before the next save can destroy the file.
    absorb      trash -> store          The row stays, and the whole file is replaced with chunks.
    collect     store -> nothing        Evicts what exceeds the budget, and deletes unused chunks.
    make_room   both -> nothing         Evicts for a download that lacks space on the disk or in a quota.

These rules keep them safe:

- Chunks are written before their row, and are durable before a whole file is deleted. A crash therefore leaves only
  unused chunks, or a snapshot without its chunks. `collect` removes both.
- Only `_sweep` deletes chunks. It keeps those of every row, and of every entry inside an `_admitting` block.
- Only `Trash` deletes whole files, after verifying them. `Trash.evictable_rows` never returns an unpublished edit.
- No state but `used_bytes` outlives an operation, so a file that did not fit is considered afresh the next time.

The order of eviction is a separate, pure policy; see `most_valuable_first` and docs/design/storage.md.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import batched
from typing import Final

from msgspec.structs import replace

from peer.home.records import GroupKey, WorkingCopy
from peer.storage.chunk_store import chunk_name
from peer.storage.eviction import ENTRIES_MAX, most_valuable_first, unabsorbable_rows
from peer.storage.index import FileStatus, Row, TrashReason, TrashRow, disk_bytes
from peer.storage.store import Store, open_in_copy
from peer.storage.threads import OnRead
from peer.storage.trash import Origin, Trash, as_snapshot, is_idle, is_in_trash, open_entry, total_used_bytes
from trimaran.chunks import blake3_digest
from trimaran.system.durable_files import sync_all, sync_folder
from trimaran.system.file_systems import sync_file_system
from trimaran.system.files import file_status, open_regular_file, read_at
from trimaran.system.ownership import make_private_folder

DEFAULT_BUDGET_BYTES_MAX: Final = 10 << 30
BATCH_FILES: Final = 500
_LOW_WATERMARK: Final = 0.9  # A full store shrinks to this part of its budget, so that collections are rare.
_CONTENT_PER_INDEX_BYTE: Final = 1000  # A file's chunk list and its reverse index count towards the budget.
_USED_SETTING: Final = "history bytes"


@dataclass(eq=False)
class History:
    """Adds and evicts entries. The methods block and may raise OSError. Any thread may call them.

    `_lock` guards `used_bytes` and `_incoming`, and is held during a collection, but not while content is copied.
    """

    _store: Store
    _trash: Trash
    # The setting `history_size`: None is the default, and 0 is unlimited.
    configured_bytes: int | None = None

    def __post_init__(self) -> None:
        self._index, self._chunks = self._store.index, self._store.history_chunks
        self._lock = threading.RLock()
        self._incoming: list[TrashRow] = []  # The entries whose chunks are being written.
        # This is an estimate, which each collection corrects.
        self.used_bytes = int(self._store.database.setting(_USED_SETTING) or 0)

    def budget_bytes(self) -> int:
        """Return the size limit. It shrinks as other files fill the home's disk."""
        available_bytes = shutil.disk_usage(self._store.home.folder).free + self.used_bytes
        if self.configured_bytes is None:
            return min(DEFAULT_BUDGET_BYTES_MAX, available_bytes // 10)
        return min(self.configured_bytes or available_bytes, available_bytes // 2)

    def file_bytes_max(self) -> int:
        """Return the size of the largest file that the store accepts."""
        return self.budget_bytes() // 2

    def capture(
        self, copy: WorkingCopy, files: Mapping[str, Row], version: int, on_write: OnRead = lambda _: None
    ) -> set[str]:
        """Take snapshots of the files that fit and still match their rows, and return their paths. Raises no OSError.

        `version` is 0 if the files are about to be published. `Index.confirm_snapshots` must then follow.
        """
        origin = Origin(copy.group, copy.share_id, copy.name, self._store.home.folder, version)
        wanted = [as_snapshot(origin.entry(path, row.signature), row.content) for path, row in files.items()]
        with suppress(OSError), self._admitting(wanted) as admitted:
            taken = []
            for row in admitted:
                is_dereferenced = files[row.path].is_dereferenced
                with suppress(OSError), open_in_copy(copy, row.path, is_dereferenced=is_dereferenced) as file:
                    if self._write(row, file, on_write):
                        taken.append(row)
            with self._store.database.transaction():
                # A snapshot must not bring back content that was withdrawn while it was copied.
                served = self._index.served_in_share(copy, (row.content for row in taken))
                self._index.put_trash(row for row in taken if row.content in served or not version)
            return {row.path for row in taken}
        return set()

    def absorb(self, rows: Sequence[TrashRow], on_write: OnRead = lambda _: None) -> None:
        """Replace the group's files among these trash entries with chunks. `rows` are oldest first.

        An entry that the store has no room for is deleted, unless it is among `unabsorbable_rows`.
        """
        if not (rows := [row for row in self._trash.evictable_rows(rows) if row.scope]):
            return
        whole = unabsorbable_rows(rows, self._index.absorbed_sizes(), self.file_bytes_max())
        for batch in batched((row for row in rows if row not in whole and is_idle(row)), BATCH_FILES):
            with self._admitting(batch) as admitted:
                copied = []
                for row in admitted:
                    with suppress(OSError), open_entry(row) as file:
                        if self._write(row, file, on_write):
                            copied.append(replace(row, mode=file_status(file).st_mode & 0o777))
                        else:
                            self._trash.reclassify(row)
                self._flush(copied)
                self._trash.release_files(copied)
            names = {row.stored for row in admitted}
            self._trash.evict(row for row in batch if row.stored not in names)

    @contextmanager
    def _admitting(self, rows: Iterable[TrashRow]) -> Iterator[list[TrashRow]]:
        """Make room for new entries, and yield those that fit. Their chunks are not collected inside the block."""
        bytes_max = self.file_bytes_max()
        new = [replace(row, is_chunked=True) for row in rows if row.size_bytes <= bytes_max]
        with self._lock:
            make_private_folder(self._chunks.folder)
            parts = self._parts(*new)
            new_bytes = sum(size for name, size in parts.items() if not (self._chunks.folder / name).exists())
            if new and self.used_bytes + new_bytes > self.budget_bytes():
                new = self.collect(new)
            else:
                self._save_usage(self.used_bytes + new_bytes)
            self._incoming += new
        try:
            yield new
        finally:
            with self._lock:
                for row in new:
                    self._incoming.remove(row)

    def _write(self, row: TrashRow, descriptor: int, on_write: OnRead) -> bool:
        """Copy the chunks of an open file into the store. Return False if it does not start with the row's content."""
        for chunk in self._trash.chunks_of(row):
            data = read_at(descriptor, chunk.length, chunk.offset)
            if blake3_digest(data) != chunk.digest:
                return False
            on_write(len(data) if self._chunks.put(chunk_name(row.group, chunk), data) else 0)
        return True

    def _flush(self, rows: Iterable[TrashRow]) -> None:
        """Make the chunks of entries durable."""
        for name in {chunk_name(row.group, chunk) for row in rows for chunk in self._trash.chunks_of(row)}:
            with open_regular_file((self._chunks.folder / name).as_posix()) as file:
                if sync_file_system(file):
                    return
                sync_all(file)
        sync_folder(self._chunks.folder)

    def _save_usage(self, used_bytes: int) -> None:
        self.used_bytes = used_bytes
        self._store.database.put_setting(_USED_SETTING, b"%d" % used_bytes)

    def collect(self, new: Sequence[TrashRow] = ()) -> list[TrashRow]:
        """Evict the entries that exceed the budget, and delete unused chunks.

        The `new` entries compete with the stored ones. Returns those of them that fit.
        """
        with self._lock:
            rows = [*self._index.chunked_trash(), *new]
            evicted, _ = self._select(rows, int(self.budget_bytes() * _LOW_WATERMARK))
            admitted = [row for row in new if row not in evicted]
            self._sweep(evicted, admitted)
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
            evicted, excess_bytes = self._select(rows, used_bytes - needed_bytes)
            if excess_bytes > 0:
                return excess_bytes
            if frees_home:
                self._sweep(evicted, ())
        spared = self._trash.evict(row for row in whole if row in evicted)
        return max(0, excess_bytes + total_used_bytes(spared))

    def _select(self, rows: Sequence[TrashRow], limit_bytes: int) -> tuple[set[TrashRow], int]:
        """Return the entries to evict, and by how many bytes the others exceed a limit, which is normally negative.

        Three kinds of entries stay regardless:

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
        protected = {row for row in rows if own.get(row.file_key) == row.stored or row.content in wanted}
        ranked = most_valuable_first(
            sorted(rows, key=lambda row: row.trashed_at),
            self._index.contents_with(FileStatus.UNCHANGED, contents),
        )
        retained: set[str] = set()
        evicted = set()
        for position, row in enumerate([*protected, *ranked]):
            parts = self._parts(row)
            added_bytes = sum(size for name, size in parts.items() if name not in retained)
            if row in protected or (added_bytes <= limit_bytes and position < ENTRIES_MAX):
                retained.update(parts)
                limit_bytes -= added_bytes
            else:
                evicted.add(row)
        return evicted, -limit_bytes

    def _sweep(self, evicted: Container[TrashRow], new: Sequence[TrashRow]) -> None:
        """Delete the evicted entries, those that have lost a chunk, and the chunks that no other entry uses."""
        names = self._chunks.names()
        retained = self._parts(*new, *self._incoming)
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
