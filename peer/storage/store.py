"""The store: reads the content of a group by its hash, wherever this peer has it.

That may be a copy, a trash or an unfinished download. Every chunk is hashed when it is read, so it does not matter whether
a file has changed, or what a path leads to by now: only bytes that the group knows leave the store. Uploads, guests and
downloads that reuse content all read through it. Any thread may call it.
"""

from __future__ import annotations

import errno
import os
import re
import stat
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, Generic, TypeVar

from peer.bitfield import PieceSet, full_mask, mask_of, without
from peer.chunks import SMALL_BYTES_MAX, Chunk, ChunkList, ChunkListError, cut, hash_of, hash_of_list
from peer.home.home import Home
from peer.home.records import Copy, GroupKey
from peer.manifest import FileEntry, Manifest
from peer.storage.cache import ReadCache
from peer.storage.index import Index, Place, Status

T = TypeVar("T")

MANIFEST_BYTES_CACHED: Final = 40 << 20  # the total `memory_bytes` of the manifests in the LRU cache
FETCHED_KEPT_MAX: Final = 4_096
LIST_BYTES_CACHED: Final = 32 << 20
# In a staging folder: where a new folder is put together, so that it appears complete.
NEW_TREE: Final = "tree"
_STAGED_NAME: Final = re.compile("[0-9a-f]{64}")
_SOURCES_MAX: Final = 4  # other files that are tried for one chunk

_READ: Final = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC  # O_NONBLOCK: the file may have become a pipe
# Do not record the time of access: that can wait for the file system's journal, and delay all readers.
_NO_ATIME: Final = getattr(os, "O_NOATIME", 0)
NO_RESOURCES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)  # errors of this process, not of a file


class _Cache(Generic[T]):
    """Keeps what was used last, up to a total weight; but always the last one."""

    def __init__(self, weight_max: int, weight_of: Callable[[T], int]) -> None:
        self._weight_max = weight_max
        self._weight_of = weight_of
        self._weight = 0
        self._values: OrderedDict[Hashable, T] = OrderedDict()
        self._lock = threading.Lock()  # also while loading, so that many threads do not load the same

    def get(self, key: Hashable, load: Callable[[], T | None]) -> T | None:
        with self._lock:
            if (value := self._values.get(key)) is not None:
                self._values.move_to_end(key)
            elif (value := load()) is not None:
                self._values[key] = value
                self._weight += self._weight_of(value)
                while self._weight > self._weight_max and len(self._values) > 1:
                    self._weight -= self._weight_of(self._values.popitem(last=False)[1])
            return value


class Store:
    """`copies` are by id. `on_doubt(copy_id, path)` is called, in any thread, for a file that lacks bytes which it should
    have."""

    def __init__(
        self, home: Home, index: Index, copies: Mapping[int, Copy], on_doubt: Callable[[int, str], object]
    ) -> None:
        self.index = index
        self.cache = ReadCache(home.folder / "read-cache")
        self._home = home
        self._copies = copies
        self._on_doubt = on_doubt
        self.stagings: dict[str, GroupKey] = {}  # the folders of unfinished downloads
        # By copy id: the file hashes whose chunk lists a running download needs. The sets are never modified.
        self.pinned_lists: dict[int, frozenset[bytes]] = {}
        self.doubted_parts: set[str] = set()  # files in those folders that lacked a chunk when it was read
        self._manifests: _Cache[Manifest] = _Cache(
            MANIFEST_BYTES_CACHED, lambda manifest: manifest.memory_bytes + 3000
        )
        # The manifests that have come from a group since the start, also those that were only looked into.
        self.fetched: deque[tuple[GroupKey, str]] = deque(maxlen=FETCHED_KEPT_MAX)
        self._lists: _Cache[ChunkList] = _Cache(LIST_BYTES_CACHED, lambda each: len(each.encoded) + 300)

    def manifest(self, manifest_id: str) -> Manifest | None:
        """Return a saved manifest. The home has those of all groups, so the caller must know that it is the group's."""
        return self._manifests.get(manifest_id, lambda: self._home.load_manifest(manifest_id))

    def save_manifest(self, manifest: Manifest) -> None:
        """Raises OSError."""
        self._home.save_manifest(manifest)
        self._manifests.get(manifest.id, lambda: manifest)

    def keep_manifest(self, manifest_id: str) -> Manifest | None:
        """`manifest`, for a caller that will need it in the home. Raises OSError."""
        if (manifest := self.manifest(manifest_id)) is not None:
            self._home.keep_manifest(manifest)
        return manifest

    def lists_of_downloads(self) -> set[bytes]:
        """Return the file hashes whose chunk lists unfinished downloads need: those pinned, and those of staged files."""
        needed: set[bytes] = set().union(*list(self.pinned_lists.values()))
        for folder in list(self.stagings):
            with suppress(OSError):  # If the disk is away, the download fetches its lists again.
                names = os.listdir(folder)  # noqa: PTH208
                needed.update(bytes.fromhex(name) for name in names if _STAGED_NAME.fullmatch(name))
        return needed

    def chunks(self, group: GroupKey, file_hash: bytes, size_bytes: int) -> ChunkList | None:
        """Return the chunks of a file; None if its list is not here. Raises ChunkListError if it has another size."""
        if size_bytes <= SMALL_BYTES_MAX:
            return ChunkList.of_small_file(size_bytes, file_hash)

        def load() -> ChunkList | None:
            encoded = self.index.chunk_list(group, file_hash)
            is_right = encoded is not None and hash_of_list(encoded) == file_hash
            return ChunkList.decode(encoded, size_bytes) if encoded and is_right else None

        return self._lists.get((group, file_hash, size_bytes), load)

    def holding(
        self, group: GroupKey, manifest: Manifest, likely: Iterable[Copy] = (), staged: Iterable[bytes] = ()
    ) -> tuple[PieceSet, bool]:
        """Return the pieces of which this peer has anything, and whether it has all files.

        The `likely` copies of the group are looked at first, because that is faster than to look up each file. The files
        with the hashes `staged` count as begun.
        """
        lacking = {entry.file_hash for entry in manifest.files if entry.size_bytes}
        for copy in likely:
            if lacking:
                lacking.difference_update(self.index.held_by(copy))
        statuses = self.index.statuses(group, lacking)
        if len(statuses) == len(lacking) and set(statuses.values()) <= {Status.HELD}:
            return full_mask(manifest.pieces), True
        lacking.difference_update(statuses, staged)
        numbers = {number for number, entry in enumerate(manifest.files) if entry.file_hash in lacking}
        empty = (
            index
            for index in {index for number in numbers for index in manifest.pieces_of_file(number)}
            if all(number in numbers for number, _, _ in manifest.files_in(*manifest.stretch(index)))
        )
        return without(full_mask(manifest.pieces), mask_of(set(empty))), False

    def is_kept(self, manifest: Manifest, copy: Copy) -> bool:
        """Whether a kept copy and its history have all files of a version."""
        held = self.index.kept_by(copy)
        return all(entry.file_hash in held for entry in manifest.files if entry.size_bytes)

    # --- reading --------------------------------------------------------------------------------

    def places(self, group: GroupKey, file_hashes: Iterable[bytes]) -> dict[bytes, list[Place]]:
        """Return where each of these files may be, also in unfinished downloads."""
        wanted = set(file_hashes)
        found = self.index.places(group, wanted)
        for places in found.values():
            for place in list(places):
                copy = self._copies.get(place.copy_id) if place.copy_id is not None else None
                if copy and place.status is Status.CHANGED and (update := copy.update) and update.staging:
                    path = f"{copy.folder}/{update.staging}/{NEW_TREE}/{place.path}"
                    places.append(Place(None, path, Status.CHANGED))
        for folder, owner in list(self.stagings.items()):
            if owner == group:
                for file_hash in wanted:
                    found.setdefault(file_hash, []).append(
                        Place(None, f"{folder}/{file_hash.hex()}", Status.CHANGED)
                    )
        return found

    def read(
        self, places: Iterable[Place], chunks: Sequence[Chunk], buffer: memoryview, *, may_lack: bool = False
    ) -> Sequence[Chunk]:
        """Read consecutive chunks of one file into a buffer of their length. Return those that no place has.

        An unfinished download that lacks one is hashed again, unless it `may_lack` it.
        Raises OSError only if this process cannot open more files now.
        """
        base = chunks[0].offset
        for place in places:
            copy = self._copies.get(place.copy_id) if place.copy_id is not None else None
            if copy is None and place.copy_id is not None:  # of another user of this home
                continue
            path = place.path if copy is None else f"{copy.path.rpartition('/')[0]}/{place.path}"
            try:
                with opened(path) as descriptor:
                    chunks = _read_chunks(descriptor, chunks, buffer, base)
                if chunks and not may_lack and path.rpartition("/")[0] in self.stagings:
                    self.doubted_parts.add(path)
            except OSError as error:
                if error.errno in NO_RESOURCES:
                    raise
            if not chunks:
                break
            if copy is not None and place.status is Status.HELD:
                self._on_doubt(copy.id, place.path)
        return chunks

    def read_from_others(
        self,
        group: GroupKey,
        file_hash: bytes,
        chunks: Sequence[Chunk],
        also: Mapping[bytes, list[Place]] | None = None,
    ) -> Iterator[tuple[Chunk, memoryview]]:
        """Yield those chunks of a file that other files of the group have, or the files in `also`. Raises as `read` does."""
        listed = self.index.files_with(group, (chunk.digest for chunk in chunks))
        found = [each for each in listed if each[1] != file_hash]
        by_file = self.places(group, (other for _, other, _ in found))
        places = {other: existing(all_places) for other, all_places in by_file.items()}
        sources: dict[bytes, list[tuple[list[Place], int]]] = {}
        for digest, other, offset in found:
            if source := places.get(other) or (also or {}).get(other):
                sources.setdefault(digest, []).append((source, offset))
        for chunk in chunks:
            for source, offset in sources.get(chunk.digest, ())[:_SOURCES_MAX]:
                buffer = memoryview(bytearray(chunk.length))
                # As changed: a hostile list may give the hash another length, and the file is not at fault.
                hints = [Place(each.copy_id, each.path, Status.CHANGED) for each in source]
                if not self.read(hints, [chunk._replace(offset=offset)], buffer, may_lack=True):
                    yield chunk, buffer
                    break

    def read_range(self, group: GroupKey, entry: FileEntry, start: int, end: int) -> memoryview | None:
        """Return some bytes of a file; None if this peer lacks any of them. Raises OSError as `read` does."""
        listed = self.chunks(group, entry.file_hash, entry.size_bytes)
        if listed is None:
            return None
        chunks = [listed[number] for number in listed.covering(start, end)]
        base = chunks[0].offset
        buffer = memoryview(bytearray(chunks[-1].offset + chunks[-1].length - base))
        if self.read(self.places(group, [entry.file_hash]).get(entry.file_hash, ()), chunks, buffer):
            return None
        return buffer[start - base : end - base]

    def has_content(
        self,
        group: GroupKey,
        descriptor: int,
        file_hash: bytes,
        size_bytes: int,
        on_read: Callable[[int], object] = lambda count: None,
    ) -> bool:
        """Read an open file, and return whether it is the one with this hash. Raises OSError."""
        if os.fstat(descriptor).st_size != size_bytes:
            return False
        try:
            listed = self.chunks(group, file_hash, size_bytes)
        except ChunkListError:
            return False
        if listed is None:  # cut it as the sharer should have
            with open(descriptor, "rb", closefd=False) as file:
                file.seek(0)
                return cut(file, size_bytes, on_read).file_hash == file_hash
        for number in range(len(listed)):
            offset, length, digest = listed[number]
            if hash_of(os.pread(descriptor, length, offset)) != digest:
                return False
            on_read(length)
        return True


def existing(places: Iterable[Place]) -> list[Place]:
    """Leave out the unfinished downloads that do not have the file. That saves reading attempts for each chunk."""
    return [each for each in places if each.copy_id is not None or os.path.lexists(each.path)]


@contextmanager
def opened(path: str, *, folder: int | None = None, flags: int = 0) -> Iterator[int]:
    """Open a regular file for reading. Raises OSError."""
    try:
        descriptor = os.open(path, _READ | _NO_ATIME | flags, dir_fd=folder)
    except PermissionError:  # only a file's owner may ask for O_NOATIME
        descriptor = os.open(path, _READ | flags, dir_fd=folder)
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "it is not a file", path)
        yield descriptor
    finally:
        os.close(descriptor)


def _read_chunks(descriptor: int, chunks: Sequence[Chunk], buffer: memoryview, base: int) -> list[Chunk]:
    """Read chunks to their places in a buffer that begins at the offset `base`. Return the wrong ones."""
    start, end = chunks[0].offset - base, chunks[-1].offset + chunks[-1].length - base
    is_read = False
    if len(chunks) > 1 and end - start == sum(chunk.length for chunk in chunks):
        with suppress(OSError):
            is_read = os.preadv(descriptor, [buffer[start:end]], base + start) == end - start
    wrong = []
    for offset, length, digest in chunks:
        part = buffer[offset - base : offset - base + length]
        try:
            is_right = (is_read or os.preadv(descriptor, [part], offset) == length) and hash_of(
                part
            ) == digest
        except OSError:  # a bad sector costs only its chunk
            is_right = False
        if not is_right:
            wrong.append(Chunk(offset, length, digest))
    return wrong
