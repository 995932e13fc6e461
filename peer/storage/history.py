"""The history store: published content, deduplicated in a `ChunkStore` in the home, within a size budget.

Content enters in two ways. A publisher *captures* a snapshot of a file before the next save can destroy it, and a file
that an update has moved to the trash is *absorbed* from there. Either way, the entry is a `TrashRow` with `is_chunked`
set, so lookups and withdrawals treat it like a whole file in the trash.

Garbage collection is mark and sweep, so a crash can leave only unused chunks, or rows without chunks. The next
collection removes both. See docs/decisions/history-store.md.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from cluster.api.batching import batched
from cluster.api.durable_files import sync_all, sync_folder
from peer.chunks import blake3_digest
from peer.home.records import GroupKey, WorkingCopy
from peer.storage.atomic import sync_file_system
from peer.storage.chunk_store import chunk_name
from peer.storage.index import FileStatus, Row, TrashReason, TrashRow, disk_bytes
from peer.storage.store import Store, open_in_copy, open_regular_file
from peer.storage.threads import OnRead
from peer.storage.trash import Origin, Trash, as_snapshot, is_idle, location

DEFAULT_BUDGET_BYTES_MAX: Final = 10 << 30
ENTRIES_MAX: Final = 100_000  # This bounds the time and memory that a collection takes.
BATCH_FILES: Final = 500
# A replaced file of this size is absorbed at once. A smaller one has few chunks to share with its other versions.
PROMPT_BYTES_MIN: Final = 256 << 10
_LOW_WATERMARK: Final = 0.9  # A full store shrinks to this part of its budget, so that collections are rare.
_CONTENT_PER_INDEX_BYTE: Final = 1000  # A file's chunk list and its reverse index count towards the budget.
_USED_SETTING: Final = "history bytes"


def most_valuable_first(rows: Sequence[TrashRow], current: Container[str]) -> list[TrashRow]:
    """Order entries so that the last is evicted first. `rows` are oldest first, and `current` has `stored` names.

    The files take turns, so that one file's versions cannot displace the only version of another:

    1. each file's newest earlier state, starting with the files that have no other;
    2. the current state of those files, which their next save would destroy;
    3. each file's oldest state, which precedes any flood of saves, and then the others from new to old;
    4. the current state of the files that have never changed;
    5. content that no retained version needs, in the same order.
    """
    by_file: dict[object, list[TrashRow]] = {}
    for row in reversed(rows):
        by_file.setdefault((row.file_key, row.is_retained), []).append(row)
    ranks = {}
    for versions in by_file.values():
        states = list(dict.fromkeys(row.content for row in versions if row.stored not in current))
        turns = {content: turn for turn, content in enumerate(states, 2)}
        if states:
            turns |= {states[-1]: 2, states[0]: 0}
        for row in versions:
            turn = turns.get(row.content, 1 if states else ENTRIES_MAX)
            ranks[row.stored] = not row.is_retained, turn, len(states), -row.trashed_at
    return sorted(rows, key=lambda row: ranks[row.stored])


@dataclass(eq=False)
class History:
    """Adds and evicts entries. The methods block and may raise OSError. Any thread may call them.

    `_lock` guards `used_bytes` and `_incoming`, and is held during a collection, but not while content is copied.
    """

    _store: Store
    _trash: Trash
    configured_bytes: int | None = (
        None  # The setting `history_size`: None is the default, and 0 is unlimited.
    )

    def __post_init__(self) -> None:
        self._index, self._chunks = self._store.index, self._store.history_chunks
        self._lock = threading.RLock()
        self._incoming: list[TrashRow] = []  # The entries whose chunks are being written.
        self._rejected: set[str] = set()  # The `stored` names of the trash entries that did not fit.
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

    # --- Adding entries ---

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
                served = self._index.statuses(copy.group, (row.content for row in taken))
                self._index.put_trash(row for row in taken if row.content in served or not version)
                self._save_usage()
            return {row.path for row in taken}
        return set()

    def absorb_due(self, trashed_before: float, on_write: OnRead) -> None:
        """Absorb the large replaced files, and all that were trashed before a Unix time.

        A deleted file waits, because it may be moving to another share, which takes it out of the trash.
        """
        due = [
            row
            for row in self._index.whole_trash(trashed_before, PROMPT_BYTES_MIN)
            if row.trashed_at < trashed_before or os.path.lexists(Path(row.folder, row.path))
        ]
        self.absorb(due, on_write)

    def absorb(self, rows: Sequence[TrashRow], on_write: OnRead = lambda _: None) -> None:
        """Replace the group's files among these trash entries with chunks. `rows` are oldest first.

        Of the versions of a file that do not fit, the newest stays in the trash, and the others are deleted.
        """
        rows = [row for row in self._trash.evictable_rows(rows) if row.scope]
        deferred = self._deferred(rows)
        new = (row for row in rows if row.stored not in self._rejected and row not in deferred)
        for batch in batched(filter(is_idle, new), BATCH_FILES):
            with self._admitting(batch) as admitted:
                self._rejected |= {row.stored for row in batch} - {row.stored for row in admitted}
                copied = []
                for row in admitted:
                    with (
                        suppress(OSError),
                        open_regular_file(str(location(row)), flags=os.O_NOFOLLOW) as file,
                    ):
                        if self._write(row, file, on_write):
                            copied.append(replace(row, mode=os.fstat(file).st_mode & 0o777))
                        else:
                            self._trash.reclassify(row)
                if copied:
                    self._flush(copied)
                    self._save_usage()
                    self._trash.release_files(copied)
        rejected = [row for row in rows if row.stored in self._rejected or row in deferred]
        newest = {(row.file_key, row.reason): row for row in rejected}
        self._trash.evict(row for row in rejected if row is not newest[row.file_key, row.reason])

    def _deferred(self, rows: Sequence[TrashRow]) -> set[TrashRow]:
        """Return the last states of files that stay in the trash, because such states already take half of the store.

        Otherwise the files of a large deletion would evict one another, although their own disk has space for them.
        """
        sizes, deferred = self._index.absorbed_sizes() if rows else {}, set()
        remaining_bytes = self.file_bytes_max() - sum(sizes.values())
        for key, row in {row.file_key: row for row in rows}.items():
            added_bytes = row.size_bytes - sizes.get(key, 0)
            if added_bytes > remaining_bytes or len(sizes) > ENTRIES_MAX // 2:
                deferred.add(row)
            else:
                sizes[key] = row.size_bytes
                remaining_bytes -= added_bytes
        return deferred

    @contextmanager
    def _admitting(self, rows: Iterable[TrashRow]) -> Iterator[list[TrashRow]]:
        """Make room for new entries, and yield those that fit. Their chunks are not collected inside the block."""
        bytes_max = self.file_bytes_max()
        new = [replace(row, is_chunked=True) for row in rows if row.size_bytes <= bytes_max]
        with self._lock:
            self._chunks.folder.mkdir(mode=0o700, exist_ok=True)
            parts = self._parts(*new)
            new_bytes = sum(size for name, size in parts.items() if not (self._chunks.folder / name).exists())
            if new and self.used_bytes + new_bytes > self.budget_bytes():
                evicted = self.collect(new)
                new = [row for row in new if row not in evicted]
            else:
                self.used_bytes += new_bytes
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
            data = os.pread(descriptor, chunk.length, chunk.offset)
            if blake3_digest(data) != chunk.digest:
                return False
            on_write(len(data) if self._chunks.put(chunk_name(row.group, chunk), data) else 0)
        return True

    def _flush(self, rows: Iterable[TrashRow]) -> None:
        """Make the chunks of entries durable."""
        for name in {chunk_name(row.group, chunk) for row in rows for chunk in self._trash.chunks_of(row)}:
            with open_regular_file(str(self._chunks.folder / name)) as file:
                if sync_file_system(file):
                    return
                sync_all(file)
        sync_folder(self._chunks.folder)

    def _save_usage(self) -> None:
        self._store.database.put_setting(_USED_SETTING, b"%d" % self.used_bytes)

    # --- Eviction ---

    def collect(self, new: Sequence[TrashRow] = ()) -> set[TrashRow]:
        """Delete unused chunks, and evict the entries that exceed the budget. The `new` ones compete with them.

        Returns the evicted entries, including those of `new` that do not fit.
        """
        with self._lock:
            rows = [*self._index.chunked_trash(), *new]
            evicted, _ = self._select(rows, int(self.budget_bytes() * _LOW_WATERMARK))
            self._sweep(evicted, [row for row in new if row not in evicted])
        return evicted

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
            needed_bytes -= sum(row.used_bytes for row in trash if not os.path.lexists(location(row)))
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
        return max(0, excess_bytes + sum(row.used_bytes for row in spared))

    def _select(self, rows: Sequence[TrashRow], limit_bytes: int) -> tuple[set[TrashRow], int]:
        """Return the entries to evict, and by how many bytes the others exceed a limit, which is normally negative.

        Three kinds of entries stay regardless:

        - content that a running download wants;
        - a file whose local deletion is not published, because the group still counts this device as a copy of it;
        - the last state of each file that this device published before another device replaced it, so that no member
          can destroy another's work by flooding the store.
        """
        own = {row.file_key: row for row in self._index.trash() if row.reason is TrashReason.SHARED}
        wanted = set().union(*list(self._store.pinned_lists.values()))
        contents = {row.content for row in rows}
        wanted |= self._index.contents_with(FileStatus.MISSING, contents)
        protected = {row for row in rows if own.get(row.file_key) == row or row.content in wanted}
        # The snapshots of an unfinished publish are of current files too.
        current = self._index.contents_with(FileStatus.UNCHANGED, contents)
        snapshots = (row for row in rows if row.is_snapshot)
        ranked = most_valuable_first(
            sorted(rows, key=lambda row: row.trashed_at),
            {row.stored for row in snapshots if row.content in current or not row.version},
        )
        kept: set[str] = set()
        evicted = set()
        for position, row in enumerate([*protected, *ranked]):
            parts = self._parts(row)
            added_bytes = sum(size for name, size in parts.items() if name not in kept)
            if row in protected or (added_bytes <= limit_bytes and position < ENTRIES_MAX):
                kept.update(parts)
                limit_bytes -= added_bytes
            else:
                evicted.add(row)
        return evicted, -limit_bytes

    def _sweep(self, evicted: Container[TrashRow], new: Sequence[TrashRow]) -> None:
        """Delete the evicted entries, those that have lost a chunk, and the chunks that no other entry uses."""
        names = {path.name for path in self._chunks.folder.glob("*")}
        kept = self._parts(*new, *self._incoming)
        names.update(kept)  # These may have been written since the directory was listed.
        deleted = []
        for row in self._index.chunked_trash():
            parts = self._parts(row)
            if row in evicted or set(parts).difference(names, [row.stored]):
                deleted.append(row)
            else:
                kept |= parts
        # The chunks go first, because on a full disk the database cannot be written before that.
        self._chunks.delete(names.difference(kept))
        self.used_bytes = sum(kept.values())
        self._trash.delete(deleted)
        self._save_usage()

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
