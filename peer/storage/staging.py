"""The staging folder of a download: collects the new files, hidden beside the target, until `update.py` puts them in place.

Each file is named by its hash. So it does not matter for which path or version it was begun, and a newer version goes on
with it. A chunk is hashed before it is written. Nothing records which chunks are written: after a restart, or after a sync
has failed, the files are hashed again. Threads may write different pieces at once.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from cluster.api.durable_files import drop_cache, sync_data, sync_open_folder
from peer.bitfield import PieceSet, mask_of
from peer.chunks import SMALL_BYTES_MAX, Chunk, ChunkList, hash_of, is_hole
from peer.home.records import GroupKey
from peer.manifest import FileEntry, Manifest
from peer.storage.atomic import remove_tree, reserve, sync_file_system
from peer.storage.index import Place
from peer.storage.store import Store, existing, opened
from trimaran.ownership import is_own

RESERVE_BYTES_MIN: Final = 1 << 20  # the room of smaller files is not reserved
SYNC_EACH_MAX: Final = 64  # with more files, one sync of the whole file system is faster
# Larger files leave the page cache when they are synced. Using the same memory again is faster than filling all of it.
UNCACHED_BYTES_MIN: Final = 256 << 20
_COPIED_BYTES: Final = 4 << 20  # at once
_LOOKED_UP: Final = 500  # files or chunks at once


class WrongChunkError(Exception):
    """Received bytes do not have their hash."""


class Missing(NamedTuple):
    """A chunk that a download or a reader still needs. `start` is its place in the joined files of the version."""

    start: int
    entry: FileEntry
    number: int
    chunk: Chunk


def checked_chunks(
    missing: Iterable[Missing], parts: Sequence[tuple[int, memoryview]]
) -> tuple[list[tuple[Missing, memoryview]], bool]:
    """Find chunks among `parts`, which are ranges of the joined files; both are in order. Raises WrongChunkError.

    Return those that are there, each with a buffer that begins with it, and whether these are all.
    """
    found, is_complete, at = [], True, 0
    for each in missing:
        start, chunk = each.start, each.chunk
        while at < len(parts) and parts[at][0] + len(parts[at][1]) < start + chunk.length:
            at += 1
        if at == len(parts) or parts[at][0] > start:
            is_complete = False
            continue
        data = parts[at][1][start - parts[at][0] :]
        if hash_of(data[: chunk.length]) != chunk.digest:
            raise WrongChunkError
        found.append((each, data))
    return found, is_complete


def file_system_of(folder: Path) -> str:
    """Return an id of the file system that contains a folder. Raises OSError."""
    return str(os.statvfs(folder).f_fsid)


def sync_new_files(folder: Path, paths: Iterable[str]) -> None:
    """Sync files that another program has written below a folder. A file or disk that cannot be synced is no error."""
    listed = list(paths)
    for path in listed:
        with suppress(OSError), opened(str(folder / path)) as file:
            if len(listed) > SYNC_EACH_MAX and sync_file_system(file):
                return
            os.fsync(file)


class Staging:
    """Opens the folder at `path`, and makes it if needed. Call `want` first. All methods raise OSError."""

    is_missing_in_memory = False

    def __init__(self, path: Path, group: GroupKey, store: Store) -> None:
        with suppress(FileExistsError):
            path.mkdir(mode=0o700)
        # It stays open: in a folder of a team, another user could put something else in its place.
        self.folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        if not is_own(os.fstat(self.folder), path.parent):
            os.close(self.folder)
            raise OSError(errno.ESTALE, "it belongs to another user", str(path))
        self.path = path
        self._group = group
        self._store = store
        self._lock = threading.Lock()
        self._needed: dict[bytes, int] = {}  # the numbers of files in the manifest, by their hash
        self._missing: dict[bytes, bytearray] = {}  # by file hash: for each chunk, whether it is missing
        self._unsynced: set[str] = set()
        self._sync_error: OSError | None = None
        self.missing_bytes = 0

    def close(self) -> None:
        os.close(self.folder)

    # --- what is needed -------------------------------------------------------------------------

    def want(self, manifest: Manifest, numbers: Iterable[int], on_read: Callable[[int], object]) -> None:
        """Collect these files from now on. Their chunk lists must be in the store. Hashes what an earlier run has left."""
        self.manifest = manifest
        self._needed = {manifest.files[number].file_hash: number for number in sorted(numbers, reverse=True)}
        with os.scandir(self.folder) as found:
            # A file with two names is half of a `rename_new`, and the user's now.
            others = [
                each.name
                for each in found
                if not each.is_file(follow_symlinks=False) or each.stat().st_nlink > 1
            ]
        for name in others:
            remove_tree(self.path / name)
        present, self.missing_bytes = self._names(), 0
        for entry in self._entries():
            chunks = self._chunks(entry)
            if is_doubted := (own := self._path_of(entry.file_hash)) in self._store.doubted_parts:
                self._store.doubted_parts.discard(own)
            if entry.file_hash.hex() not in present:
                holes = (is_hole(chunks[number], entry.size_bytes) for number in range(len(chunks)))
                self._missing[entry.file_hash] = bytearray(not each for each in holes)
            elif entry.file_hash not in self._missing or is_doubted:
                self._missing[entry.file_hash] = self._hash_again(entry, chunks, on_read)
            self.missing_bytes += sum(chunks[number].length for number in self._missing_numbers(entry))

    def _hash_again(self, entry: FileEntry, chunks: ChunkList, on_read: Callable[[int], object]) -> bytearray:
        missing = bytearray(len(chunks))
        with self._opened(entry) as file:
            os.ftruncate(file, entry.size_bytes)
            if entry.size_bytes >= RESERVE_BYTES_MIN:
                sync_data(file)
            drop_cache(file)  # it may have bytes that a failed write did not store
            for number in range(len(chunks)):
                offset, length, digest = chunks[number]
                missing[number] = hash_of(os.pread(file, length, offset)) != digest
                on_read(length)
        return missing

    def _path_of(self, file_hash: bytes) -> str:
        return f"{self.path}/{file_hash.hex()}"

    @property
    def is_doubted(self) -> bool:
        """Whether a file may have been damaged since it was written. `want` then hashes it again."""
        doubted = self._store.doubted_parts
        return bool(doubted) and any(self._path_of(file_hash) in doubted for file_hash in self._needed)

    def _names(self) -> set[str]:
        return set(os.listdir(self.folder))  # noqa: PTH208 - it is a descriptor

    def _entries(self) -> list[FileEntry]:
        return [self.manifest.files[number] for number in sorted(self._needed.values())]

    def _chunks(self, entry: FileEntry) -> ChunkList:
        chunks = self._store.chunks(self._group, entry.file_hash, entry.size_bytes)
        if chunks is None:
            raise OSError(errno.EIO, "a chunk list in the home is damaged", entry.path)
        return chunks

    def _missing_numbers(self, entry: FileEntry) -> list[int]:
        return [number for number, is_missing in enumerate(self._missing[entry.file_hash]) if is_missing]

    def has(self, file_hash: bytes) -> bool:
        """Whether a file is complete."""
        return file_hash in self._needed and 1 not in self._missing.get(file_hash, b"\1")

    @property
    def needed_hashes(self) -> Iterable[bytes]:
        return self._needed.keys()

    def unfinished_paths(self) -> list[str]:
        return [entry.path for entry in self._entries() if not self.has(entry.file_hash)]

    def bytes_to_reserve(self) -> int:
        """Return how much more room the files need on the disk."""
        total = self.missing_bytes
        for entry in self._entries():
            if entry.size_bytes >= RESERVE_BYTES_MIN:
                with suppress(FileNotFoundError):
                    taken = os.stat(entry.file_hash.hex(), dir_fd=self.folder).st_blocks * 512
                    chunks = self._chunks(entry)
                    total -= min(taken, sum(chunks[number].length for number in self._missing_numbers(entry)))
        return total

    def reserve(self) -> None:
        """Make the large files, and reserve their room, except for holes."""
        for entry in self._entries():
            if entry.size_bytes > SMALL_BYTES_MAX or not entry.size_bytes:
                with self._opened(entry, creates=True) as file:
                    os.ftruncate(file, entry.size_bytes)
                    if entry.size_bytes >= RESERVE_BYTES_MIN:
                        for run in self._runs(entry, entry.size_bytes):
                            reserve(file, run[0][1].offset, run[-1][1].offset + run[-1][1].length)

    def _runs(
        self, entry: FileEntry, bytes_max: int, only: Callable[[Chunk], bool] | None = None
    ) -> Iterator[list[tuple[int, Chunk]]]:
        """Yield the missing chunks with their numbers, consecutive ones together."""
        chunks = self._chunks(entry)
        run: list[tuple[int, Chunk]] = []
        for number in self._missing_numbers(entry):
            chunk = chunks[number]
            if only is not None and not only(chunk):
                continue
            if run and (run[-1][0] != number - 1 or chunk.offset - run[0][1].offset > bytes_max):
                yield run
                run = []
            run.append((number, chunk))
        if run:
            yield run

    # --- content that this peer has -------------------------------------------------------------

    def reuse(
        self, on_read: Callable[[int], object], also: Mapping[bytes, list[Place]] | None = None
    ) -> None:
        """Copy all chunks that the store has: first from files with the same hash, then from any other, `also` from these."""
        entries = [entry for entry in self._entries() if not self.has(entry.file_hash)]
        cache, group = self._store.cache, self._group
        has_cache = cache.has_group(group)
        for start in range(0, len(entries), _LOOKED_UP):
            batch = entries[start : start + _LOOKED_UP]
            places = self._store.places(group, (entry.file_hash for entry in batch))
            for entry in batch:
                own = self._path_of(entry.file_hash)
                if has_cache:
                    self._copy_file(entry, partial(cache.read, group), on_read, partial(cache.has, group))
                if others := existing(each for each in places.get(entry.file_hash, ()) if each.path != own):
                    self._copy_file(entry, partial(self._store.read, others), on_read)
                if entry.size_bytes > SMALL_BYTES_MAX:
                    self._copy_chunks(entry, on_read, also or {})
        for name in self._names() - {file_hash.hex() for file_hash in self._needed}:
            remove_tree(self.path / name)
        self._missing = {file_hash: self._missing[file_hash] for file_hash in self._needed}

    def _copy_file(
        self,
        entry: FileEntry,
        read: Callable[[Sequence[Chunk], memoryview], Sequence[Chunk]],
        on_read: Callable[[int], object],
        only: Callable[[Chunk], bool] | None = None,
    ) -> None:
        """Copy a file's missing chunks from a source. `read` fills a buffer, and returns the chunks that it lacks."""
        for run in self._runs(entry, _COPIED_BYTES, only):
            chunks, base = [chunk for _, chunk in run], run[0][1].offset
            buffer = memoryview(bytearray(sum(chunk.length for chunk in chunks)))
            absent = set(read(chunks, buffer))
            self._write(
                entry, [(n, each, buffer[each.offset - base :]) for n, each in run if each not in absent]
            )
            on_read(len(buffer))

    def _copy_chunks(
        self, entry: FileEntry, on_read: Callable[[int], object], also: Mapping[bytes, list[Place]]
    ) -> None:
        chunks, numbers = self._chunks(entry), self._missing_numbers(entry)
        for start in range(0, len(numbers), _LOOKED_UP):
            batch = {chunks[number]: number for number in numbers[start : start + _LOOKED_UP]}
            for chunk, buffer in self._store.read_from_others(
                self._group, entry.file_hash, list(batch), also
            ):
                self._write(entry, [(batch[chunk], chunk, buffer)])
            on_read(0)

    # --- content from other peers ---------------------------------------------------------------

    def missing_pieces(self) -> tuple[PieceSet, PieceSet]:
        """Return the pieces with missing chunks, and those that also have chunks which are not needed."""
        manifest = self.manifest
        missing: set[int] = set()
        unneeded: set[int] = set()
        for number, entry in enumerate(manifest.files):
            if self._needed.get(entry.file_hash) != number:
                unneeded.update(manifest.pieces_of_file(number))
                continue
            chunks, start = self._chunks(entry), manifest.starts[number]
            for each, is_missing in enumerate(self._missing[entry.file_hash]):
                (missing if is_missing else unneeded).add(
                    (start + chunks[each].offset) // manifest.piece_bytes
                )
        return mask_of(missing), mask_of(missing & unneeded)

    def missing_in(self, index: int) -> list[Missing]:
        """Return the missing chunks of a piece, in order."""
        found = []
        for number, start, end in self.manifest.files_in(*self.manifest.stretch(index)):
            entry = self.manifest.files[number]
            if self._needed.get(entry.file_hash) == number:
                chunks, missing = self._chunks(entry), self._missing[entry.file_hash]
                for each in chunks.beginning_in(start, end):
                    if missing[each]:
                        chunk = chunks[each]
                        found.append(Missing(self.manifest.starts[number] + chunk.offset, entry, each, chunk))
        return found

    def receive(
        self, index: int, parts: Sequence[tuple[int, memoryview]], asked: list[Missing] | None = None
    ) -> tuple[int, bool]:
        """Check and write the missing chunks of a piece that are among `parts`. See `Sink` in `download/driver.py`."""
        found, is_complete = checked_chunks(self.missing_in(index), parts)
        by_file: dict[FileEntry, list[tuple[int, Chunk, memoryview]]] = {}
        for (_, entry, number, chunk), data in found:
            by_file.setdefault(entry, []).append((number, chunk, data))
        return sum(self._write(entry, chunks) for entry, chunks in by_file.items()), is_complete

    def _write(self, entry: FileEntry, chunks: Sequence[tuple[int, Chunk, memoryview]]) -> int:
        """Write checked chunks: their numbers, and buffers that begin with them. Return how many bytes were new."""
        if not chunks:
            return 0
        # A large file that the user has deleted must not be made anew without its other chunks.
        with self._opened(entry, creates=entry.size_bytes <= SMALL_BYTES_MAX) as file:
            for offset, data in _joined(chunks):
                _write_all(file, data, offset)
        with self._lock:
            missing = self._missing[entry.file_hash]
            new_bytes = sum(chunk.length for number, chunk, _ in chunks if missing[number])
            for number, _, _ in chunks:
                missing[number] = False
            self.missing_bytes -= new_bytes
        return new_bytes

    @contextmanager
    def _opened(self, entry: FileEntry, *, creates: bool = False) -> Iterator[int]:
        name = entry.file_hash.hex()
        flags = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC | (os.O_CREAT if creates else 0)
        file = os.open(name, flags, 0o600, dir_fd=self.folder)
        try:
            yield file
        finally:
            os.close(file)
            self.mark_unsynced(name)

    # --- durability -----------------------------------------------------------------------------

    def mark_unsynced(self, name: str) -> None:
        with self._lock:
            self._unsynced.add(name)

    def sync(self) -> None:
        """Make sure that what is written survives a power failure.

        After an error all later calls fail, too: the kernel reports lost bytes only once.
        """
        if self._sync_error is not None:
            raise self._sync_error
        with self._lock:
            names, self._unsynced = self._unsynced, set()
        try:
            if len(names) <= SYNC_EACH_MAX or not sync_file_system(self.folder):
                for name in names:
                    self._sync_file(name)
                sync_open_folder(self.folder)  # on macOS, this also empties the drive's cache
        except OSError as error:
            self._sync_error = error
            raise

    def _sync_file(self, name: str) -> None:
        with suppress(FileNotFoundError):  # it is not needed any more
            file = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=self.folder)
            try:
                os.fsync(file)
                if os.fstat(file).st_size >= UNCACHED_BYTES_MIN:
                    drop_cache(file)
            finally:
                os.close(file)


def _joined(chunks: Sequence[tuple[int, Chunk, memoryview]]) -> Iterator[tuple[int, memoryview]]:
    """Yield the offsets and bytes of chunks. Those that follow each other in one buffer are yielded together."""
    start, size_bytes, buffer = 0, 0, memoryview(b"")
    for _, (offset, length, _), own in chunks:
        if offset != start + size_bytes or len(buffer) < size_bytes + length:
            if size_bytes:
                yield start, buffer[:size_bytes]
            start, size_bytes, buffer = offset, 0, own
        size_bytes += length
    yield start, buffer[:size_bytes]


def _write_all(file: int, data: memoryview, offset: int) -> None:
    while data:
        count = os.pwrite(file, data, offset)
        data, offset = data[count:], offset + count
