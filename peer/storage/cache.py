"""A two-tier (memory and disk) cache of chunks that were fetched for streaming reads.

The chunks of one response form a *segment*, the unit of eviction. A segment enters memory first, and a
background thread writes it to a `ChunkStore`, so a slow or full disk never blocks a reader. The memory tier
evicts in FIFO order and the disk tier in LRU order.

The index exists only in memory, so the cache starts empty. Other peers are never served from the cache.
"""

from __future__ import annotations

import shutil
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final

from peer.home.records import GroupKey
from peer.storage.chunk_store import ChunkStore
from trimaran.chunks import Chunk
from trimaran.system.durable_files import drop_cache
from trimaran.system.ownership import make_private_folder

CACHE_BYTES_MAX: Final = 1 << 30
DISK_SHARE_MAX: Final = 0.1  # The disk tier's maximum fraction of the space that would be free without it.
MEMORY_BYTES_MAX: Final = 32 << 20
CHUNK_BYTES_MIN: Final = 16 << 10  # Smaller chunks are charged this size, which bounds the entry count.
_NOT_CACHED: Final = (None, 0, 0)  # The location of a chunk that is in no segment.


@dataclass(slots=True, eq=False)
class _Segment:
    # The group and manifest id. The segment is dropped when this version is withdrawn.
    version: tuple[GroupKey, str]
    path: Path
    digests: list[bytes]
    size_bytes: int  # As charged against the limits; see `CHUNK_BYTES_MIN`.
    data: memoryview | None  # None after eviction from memory.


class ReadCache:
    """The chunk cache. Methods that wait for the disk say "Blocks".

    Thread-safe: `_lock` guards all mutations, and must be held to call `_evict_from_memory` and
    `_evict_from_disk`. `has`, `has_version` and `in_memory` read without it, so their result may be outdated.
    Eviction sets `_Segment.data` to None at any time, so read that field once, into a local variable.

    A segment may be in either tier or in both, and is indexed until it has left both. Evicting it from the
    disk tier does not delete its file: the caller runs `_delete` after releasing the lock.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._files = ChunkStore(folder)
        self._lock = threading.Lock()
        self._segment_ids = count()
        # Maps (group, chunk hash) to (segment, offset, length). If several segments contain a chunk, only the
        # newest is listed.
        self._locations: dict[tuple[GroupKey, bytes], tuple[_Segment, int, int]] = {}
        # In both tiers, the first entry is evicted next.
        self._on_disk: OrderedDict[_Segment, None] = OrderedDict()
        self._in_memory: OrderedDict[_Segment, None] = OrderedDict()
        self._disk_bytes = self._memory_bytes = 0
        self._segment_counts: Counter[tuple[GroupKey, str]] = Counter()  # Cached segments per version.
        # A single thread applies all disk changes, in order.
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="cache")

    def has(self, group: GroupKey, chunk: Chunk) -> bool:
        segment, _, length = self._locations.get((group, chunk.digest), _NOT_CACHED)
        return segment is not None and length == chunk.length

    def has_version(self, version: tuple[GroupKey, str]) -> bool:
        """Return whether any chunk that was fetched for a version is still cached."""
        return version in self._segment_counts

    def has_group(self, group: GroupKey) -> bool:
        with self._lock:
            return any(cached_group == group for cached_group, _ in self._segment_counts)

    def put(self, version: tuple[GroupKey, str], chunks: Sequence[Chunk], data: memoryview) -> None:
        """Add verified chunks as one segment. `data` is their concatenation.

        The cache keeps `data` without copying it, so the caller must not modify the buffer afterwards.
        """
        group, path = version[0], self.folder / str(next(self._segment_ids))
        size_bytes = sum(max(chunk.length, CHUNK_BYTES_MIN) for chunk in chunks)
        segment = _Segment(version, path, [chunk.digest for chunk in chunks], size_bytes, data.toreadonly())
        with self._lock:
            self._segment_counts[version] += 1
            offset = 0
            for chunk in chunks:
                self._locations[group, chunk.digest] = segment, offset, chunk.length
                offset += chunk.length
            self._in_memory[segment] = None
            self._memory_bytes += size_bytes
            # The new segment stays, even if it alone exceeds the limit.
            while self._memory_bytes > max(MEMORY_BYTES_MAX, size_bytes):
                self._evict_from_memory(next(iter(self._in_memory)))
        self._submit(self._write, segment)

    def _write(self, segment: _Segment) -> None:
        """Write a segment to the disk tier, on the writer thread.

        The segment is lost if it was already evicted from memory, or if it does not fit on the disk.
        """
        if (data := segment.data) is None:
            return
        make_private_folder(self.folder)
        free_bytes, evicted = shutil.disk_usage(self.folder).free, []
        with self._lock:
            limit_bytes = min(CACHE_BYTES_MAX, DISK_SHARE_MAX * (free_bytes + self._disk_bytes))
            # What the other segments may occupy. It is negative if this segment alone does not fit.
            budget_bytes = limit_bytes - segment.size_bytes
            while self._on_disk and self._disk_bytes > budget_bytes:
                oldest = next(iter(self._on_disk))
                self._evict_from_disk(oldest)
                evicted.append(oldest)
        self._delete(evicted)
        try:
            if budget_bytes >= 0:
                self._files.put(segment.path.name, data)
                with self._lock:
                    # A segment that left memory during the write is no longer indexed, and must not return.
                    if segment in self._in_memory:
                        self._on_disk[segment] = None
                        self._disk_bytes += segment.size_bytes
        finally:
            # Remove the file if the write failed or the segment is no longer cached.
            if segment not in self._on_disk:
                self._delete([segment])

    def in_memory(self, group: GroupKey, chunks: Sequence[Chunk]) -> memoryview:
        """Return a zero-copy view of the longest prefix of `chunks` that is contiguous in memory, if any."""
        segment, start, _ = self._locations.get((group, chunks[0].digest), _NOT_CACHED)
        if segment is None or (data := segment.data) is None:
            return memoryview(b"")
        end = start
        for chunk in chunks:
            if self._locations.get((group, chunk.digest)) != (segment, end, chunk.length):
                break
            end += chunk.length
        return data[start:end]

    def read(self, group: GroupKey, chunks: Sequence[Chunk], buffer: memoryview) -> list[Chunk]:
        """Copy cached chunks into `buffer`, which starts at the first chunk. Return the misses. Blocks."""
        base, missing = chunks[0].offset, []
        for chunk in chunks:
            with self._lock:
                segment, offset, length = self._locations.get((group, chunk.digest), _NOT_CACHED)
                if segment is None or length != chunk.length:
                    missing.append(chunk)
                    continue
                if segment in self._on_disk:
                    self._on_disk.move_to_end(segment)
            part = buffer[chunk.offset - base : chunk.offset - base + length]
            if (data := segment.data) is not None:
                part[:] = data[offset : offset + length]
            elif not self._files.read_at(segment.path.name, offset, part, chunk.digest):
                # The file is damaged, or the segment has just been evicted.
                missing.append(chunk)
                with self._lock:
                    self._evict_from_disk(segment)
                self._submit(self._delete, [segment])
        return missing

    def drop(self, version: tuple[GroupKey, str]) -> None:
        """Evict and delete all segments that were fetched for a version."""
        with self._lock:
            if version not in self._segment_counts:
                return
            dropped = [
                segment for segment in (*self._on_disk, *self._in_memory) if segment.version == version
            ]
            for segment in dropped:
                self._evict_from_disk(segment)
                self._evict_from_memory(segment)
        self._submit(self._delete, dropped)

    @property
    def disk_bytes(self) -> int:
        return self._disk_bytes

    def release_disk(self) -> None:
        """Empty the disk tier. Blocks."""
        with self._lock:
            for segment in (evicted := list(self._on_disk)):
                self._evict_from_disk(segment)
        self._delete(evicted)

    def release_memory(self) -> None:
        with self._lock:
            for segment in list(self._in_memory):
                self._evict_from_memory(segment)

    def delete_folder(self) -> None:
        """Delete the disk tier's folder, at startup and on `close`. Blocks."""
        shutil.rmtree(self.folder, ignore_errors=True)

    def close(self) -> None:
        """Stop the writer thread and delete the disk tier. Blocks."""
        self._writer.shutdown(cancel_futures=True)
        self.delete_folder()

    def _submit[T](self, task: Callable[[T], None], argument: T) -> None:
        """Queue a task on the writer thread. An I/O error aborts only that task."""
        with suppress(RuntimeError):  # The cache is closed.
            self._writer.submit(task, argument)

    def _evict_from_memory(self, segment: _Segment) -> None:
        if segment in self._in_memory:
            del self._in_memory[segment]
            self._memory_bytes -= segment.size_bytes
            segment.data = None
            if segment in self._on_disk:
                self._submit(_drop_page_cache, segment)
            self._unindex_if_evicted(segment)

    def _evict_from_disk(self, segment: _Segment) -> None:
        if segment in self._on_disk:
            del self._on_disk[segment]
            self._disk_bytes -= segment.size_bytes
            self._unindex_if_evicted(segment)

    def _unindex_if_evicted(self, segment: _Segment) -> None:
        if segment in self._on_disk or segment in self._in_memory:
            return
        for digest in segment.digests:
            key = segment.version[0], digest
            indexed_segment, _, _ = self._locations.get(key, _NOT_CACHED)
            if indexed_segment is segment:  # Otherwise the entry was replaced or is already gone.
                del self._locations[key]
        self._segment_counts[segment.version] -= 1
        if not self._segment_counts[segment.version]:
            del self._segment_counts[segment.version]

    def _delete(self, segments: list[_Segment]) -> None:
        self._files.delete(segment.path.name for segment in segments)


def _drop_page_cache(segment: _Segment) -> None:
    """Drop a segment's file from the page cache. Reusing pages is much faster than filling free memory."""
    with segment.path.open("rb", buffering=0) as file:
        drop_cache(file.fileno())
