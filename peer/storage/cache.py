"""The read cache: the chunks that were fetched for readers (`download/reading.py`), and belong to no copy.

The chunks of one answer are one *segment*. It is in memory first, and one thread then writes it to a file in the home.
So a reader never waits for a slow disk, and needs no room on a full one. The segment that was used longest ago goes
first. Only memory says what is where, so the cache begins empty. Only local reads and downloads use the cache;
it never serves other peers.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final, TypeVar

from cluster.api.durable_files import drop_cache
from peer.chunks import Chunk, hash_of
from peer.home.records import GroupKey

T = TypeVar("T")

CACHE_BYTES_MAX: Final = 1 << 30
DISK_SHARE_MAX: Final = 0.1  # of the room that would be free without the cache
MEMORY_BYTES_MAX: Final = 32 << 20
CHUNK_BYTES_MIN: Final = 16 << 10  # a smaller chunk counts as so many, which limits the number of chunks


@dataclass(slots=True, eq=False)
class _Segment:
    version: tuple[GroupKey, str]  # it goes when this version is withdrawn
    path: Path
    digests: list[bytes]
    size_bytes: int
    data: memoryview | None


class ReadCache:
    """Any thread may call it. Methods that touch the disk say that they block."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._lock = threading.Lock()
        self._numbers = count()
        self._chunks: dict[tuple[GroupKey, bytes], tuple[_Segment, int, int]] = {}  # with offset and length
        self._on_disk: OrderedDict[_Segment, None] = OrderedDict()  # both have the next to go first
        self._in_memory: OrderedDict[_Segment, None] = OrderedDict()
        self._disk_bytes = self._memory_bytes = 0
        self._segment_counts: Counter[tuple[GroupKey, str]] = Counter()  # by version
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="cache")  # all changes of the disk, in order

    def has(self, group: GroupKey, chunk: Chunk) -> bool:
        found = self._chunks.get((group, chunk.digest))
        return found is not None and found[2] == chunk.length

    def has_version(self, version: tuple[GroupKey, str]) -> bool:
        """Return whether any chunk that was fetched for a version is still cached."""
        return version in self._segment_counts

    def has_group(self, group: GroupKey) -> bool:
        with self._lock:
            return any(cached_group == group for cached_group, _ in self._segment_counts)

    def put(self, version: tuple[GroupKey, str], chunks: Sequence[Chunk], data: memoryview) -> None:
        """Add verified chunks. `data` has them one after another."""
        group, path = version[0], self.folder / str(next(self._numbers))
        size_bytes = sum(max(chunk.length, CHUNK_BYTES_MIN) for chunk in chunks)
        segment = _Segment(version, path, [each.digest for each in chunks], size_bytes, data.toreadonly())
        with self._lock:
            self._segment_counts[version] += 1
            offset = 0
            for chunk in chunks:
                self._chunks[group, chunk.digest] = segment, offset, chunk.length
                offset += chunk.length
            self._in_memory[segment] = None
            self._memory_bytes += size_bytes
            while self._memory_bytes > max(MEMORY_BYTES_MAX, size_bytes):
                self._leave_memory(next(iter(self._in_memory)))
        self._later(self._write, segment)

    def _write(self, segment: _Segment) -> None:
        """A segment that has left the memory meanwhile is lost, and so is one that the disk does not take."""
        if (data := segment.data) is None:
            return
        self.folder.mkdir(mode=0o700, exist_ok=True)
        free_bytes, unused = shutil.disk_usage(self.folder).free, []
        with self._lock:
            room_bytes = (
                min(CACHE_BYTES_MAX, DISK_SHARE_MAX * (free_bytes + self._disk_bytes)) - segment.size_bytes
            )
            while self._on_disk and self._disk_bytes > room_bytes:
                self._leave_disk(oldest := next(iter(self._on_disk)))
                unused.append(oldest)
        _delete(unused)
        try:
            if room_bytes >= 0:
                with segment.path.open("wb") as file:
                    file.write(data)
                    drop_cache(file.fileno())  # this only starts the writing; see `_leave_memory`
                with self._lock:
                    if segment in self._in_memory:
                        self._on_disk[segment] = None
                        self._disk_bytes += segment.size_bytes
        finally:
            if segment not in self._on_disk:
                _delete([segment])

    def in_memory(self, group: GroupKey, chunks: Sequence[Chunk]) -> memoryview:
        """Return the first of some chunks, as many as are together in memory; perhaps none. Copies nothing."""
        segment, start, _ = self._chunks.get((group, chunks[0].digest), (None, 0, 0))
        if segment is None or (data := segment.data) is None:
            return memoryview(b"")
        end = start
        for chunk in chunks:
            if self._chunks.get((group, chunk.digest)) != (segment, end, chunk.length):
                break
            end += chunk.length
        return data[start:end]

    def read(self, group: GroupKey, chunks: Sequence[Chunk], buffer: memoryview) -> list[Chunk]:
        """Read chunks to their offsets in a buffer that begins with the first. Return the absent ones. Blocks."""
        base, absent = chunks[0].offset, []
        for chunk in chunks:
            with self._lock:
                segment, offset, length = self._chunks.get((group, chunk.digest), (None, 0, 0))
                if segment is None or length != chunk.length:
                    absent.append(chunk)
                    continue
                if segment in self._on_disk:
                    self._on_disk.move_to_end(segment)
            part = buffer[chunk.offset - base : chunk.offset - base + length]
            if (data := segment.data) is not None:
                part[:] = data[offset : offset + length]
            elif not _read_checked(segment.path, offset, part, chunk.digest):
                absent.append(chunk)
                with self._lock:
                    self._leave_disk(segment)
                self._later(_delete, [segment])
        return absent

    def drop(self, version: tuple[GroupKey, str]) -> None:
        """Forget and delete what was fetched for a version."""
        with self._lock:
            if version not in self._segment_counts:
                return
            dropped = [each for each in (*self._on_disk, *self._in_memory) if each.version == version]
            for segment in dropped:
                self._leave_disk(segment)
                self._leave_memory(segment)
        self._later(_delete, dropped)

    def release_memory(self) -> None:
        with self._lock:
            for segment in list(self._in_memory):
                self._leave_memory(segment)

    def flush(self) -> None:
        """Wait until the disk has all changes so far. Blocks."""
        self._writer.submit(lambda: None).result()

    def delete_folder(self) -> None:
        """For the start of the peer, and for `close`. Blocks."""
        shutil.rmtree(self.folder, ignore_errors=True)

    def close(self) -> None:
        """Blocks."""
        self._writer.shutdown(cancel_futures=True)
        self.delete_folder()

    def _later(self, work: Callable[[T], None], subject: T) -> None:
        """Let the writer do something. An error of the disk ends only that work."""
        with suppress(RuntimeError):  # the cache is closed
            self._writer.submit(work, subject)

    def _leave_memory(self, segment: _Segment) -> None:
        if segment in self._in_memory:
            del self._in_memory[segment]
            self._memory_bytes -= segment.size_bytes
            segment.data = None
            if segment in self._on_disk:
                self._later(_leave_page_cache, segment)
            self._forget_if_gone(segment)

    def _leave_disk(self, segment: _Segment) -> None:
        if segment in self._on_disk:
            del self._on_disk[segment]
            self._disk_bytes -= segment.size_bytes
            self._forget_if_gone(segment)

    def _forget_if_gone(self, segment: _Segment) -> None:
        if segment in self._on_disk or segment in self._in_memory:
            return
        for digest in segment.digests:
            if self._chunks.get(key := (segment.version[0], digest), (None,))[0] is segment:
                del self._chunks[key]
        self._segment_counts[segment.version] -= 1
        if not self._segment_counts[segment.version]:
            del self._segment_counts[segment.version]


def _delete(segments: list[_Segment]) -> None:
    for segment in segments:
        with suppress(OSError):
            segment.path.unlink()


def _leave_page_cache(segment: _Segment) -> None:
    """Using the same memory again is much faster than filling all of it."""
    with segment.path.open("rb", buffering=0) as file:
        drop_cache(file.fileno())


def _read_checked(path: Path, offset: int, part: memoryview, digest: bytes) -> bool:
    try:
        with path.open("rb", buffering=0) as file:
            return os.preadv(file.fileno(), [part], offset) == len(part) and hash_of(part) == digest
    except OSError:
        return False
