"""Chunks: the parts of a file that are hashed, fetched and reused one by one.

A small file is one chunk, and its *file hash* is the hash of its bytes. A larger file is cut where its content says so
(FastCDC; Xia et al., 2016), so an insertion changes only the chunks around it. Its file hash is the hash of its *chunk
list*: for each chunk, its length in 4 bytes (big-endian) and its hash. The hash is BLAKE3. Lists are hashed in a domain
of their own, so that no small file has the hash of a large one.

Only the sharer cuts. A receiver checks lengths and hashes, and accepts any cuts within the limits.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from functools import lru_cache
from itertools import accumulate
from typing import BinaryIO, Final, NamedTuple

from blake3 import blake3
from pyfastcdc import FastCDC

HASH_BYTES: Final = 32
SMALL_BYTES_MAX: Final = 64 << 10  # of a file that is one chunk
FILE_BYTES_MAX: Final = 8 << 40
LIST_BYTES_MAX: Final = 96 << 20

# (largest file, average chunk). A file that grows past a step is cut anew, so there are few, at unusual sizes.
_STEPS: Final = ((3 * 10**9, 64 << 10), (300 * 10**9, 512 << 10), (FILE_BYTES_MAX, 4 << 20))
_SPREAD: Final = 4  # a chunk is at most so many times shorter or longer than the average
_ROW: Final = struct.Struct(f">I{HASH_BYTES}s")
_LIST_DOMAIN: Final = "Trimaran 2026-12-26 chunk list"


class ChunkListError(ValueError):
    """A chunk list has the right hash, but cannot describe its file. So every peer would send the same one."""


class Chunk(NamedTuple):
    offset: int  # in its file
    length: int
    digest: bytes


def hash_of(data: bytes | bytearray | memoryview) -> bytes:
    return blake3(data).digest()


def hash_of_list(encoded: bytes) -> bytes:
    return blake3(encoded, derive_key_context=_LIST_DOMAIN).digest()


def _average_bytes(file_bytes: int) -> int:
    return next((average for most, average in _STEPS if file_bytes <= most), _STEPS[-1][1])


def chunk_bytes_max(file_bytes: int) -> int:
    return _average_bytes(file_bytes) * _SPREAD


def list_bytes_max(file_bytes: int) -> int:
    """Return how long the chunk list of a file of this size can be."""
    return min(LIST_BYTES_MAX, (file_bytes // (_average_bytes(file_bytes) // _SPREAD) + 1) * _ROW.size)


def is_hole(chunk: Chunk, file_bytes: int) -> bool:
    """Whether a chunk is part of a long run of zeros, as disk images have them. It need not be fetched or stored."""
    return chunk.length == chunk_bytes_max(file_bytes) and chunk.digest == _hash_of_zeros(chunk.length)


@lru_cache(len(_STEPS))
def _hash_of_zeros(length: int) -> bytes:
    return hash_of(bytes(length))


class ChunkList:
    """The chunks of one file. Make one with `cut`, `of_small_file` or `decode`."""

    __slots__ = ("_offsets", "encoded")

    def __init__(self, encoded: bytes) -> None:
        self.encoded = encoded
        self._offsets = array("q", accumulate((row[0] for row in _ROW.iter_unpack(encoded)), initial=0))

    @classmethod
    def of_small_file(cls, size_bytes: int, file_hash: bytes) -> ChunkList:
        return cls(_ROW.pack(size_bytes, file_hash) if size_bytes else b"")

    @classmethod
    def decode(cls, encoded: bytes, size_bytes: int) -> ChunkList:
        """Check the list of a large file, whose hash the caller has compared. Raises ChunkListError."""
        if len(encoded) % _ROW.size or len(encoded) > list_bytes_max(size_bytes):
            raise ChunkListError(f"a chunk list of {len(encoded)} bytes")
        most = chunk_bytes_max(size_bytes)
        if not all(0 < length <= most for length, _ in _ROW.iter_unpack(encoded)):
            raise ChunkListError(f"a chunk that is empty, or longer than {most} bytes")
        least = _average_bytes(size_bytes) // _SPREAD
        if any(length < least for length, _ in _ROW.iter_unpack(encoded[: -_ROW.size])):
            # Whether a peer serves a short chunk would tell what its user has written there.
            raise ChunkListError(f"a chunk that is not the last, and shorter than {least} bytes")
        chunks = cls(encoded)
        if chunks.size_bytes != size_bytes:
            raise ChunkListError(f"chunks of {chunks.size_bytes} bytes for a file of {size_bytes}")
        return chunks

    @property
    def size_bytes(self) -> int:
        return int(self._offsets[-1])

    @property
    def file_hash(self) -> bytes:
        if self.size_bytes > SMALL_BYTES_MAX:
            return hash_of_list(self.encoded)
        return self[0].digest if self.size_bytes else hash_of(b"")

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def __getitem__(self, number: int) -> Chunk:
        return Chunk(self._offsets[number], *_ROW.unpack_from(self.encoded, number * _ROW.size))

    def beginning_in(self, start: int, end: int) -> range:
        """Return the numbers of the chunks whose first byte is at `start` or later, and before `end`."""
        return range(bisect_left(self._offsets, start), bisect_left(self._offsets, end, hi=len(self)))

    def covering(self, start: int, end: int) -> range:
        """Return the numbers of the chunks that have any byte from `start` to before `end`."""
        return range(bisect_right(self._offsets, start) - 1, bisect_left(self._offsets, end, hi=len(self)))


def cut(file: BinaryIO, size_bytes: int, on_read: Callable[[int], object] = lambda count: None) -> ChunkList:
    """Read and cut a file of `size_bytes`. If it has another size by now, so has the result. Blocks. Raises OSError."""
    if size_bytes <= SMALL_BYTES_MAX:
        data = file.read(size_bytes)
        on_read(len(data))
        return ChunkList.of_small_file(len(data), hash_of(data))
    average, rows = _average_bytes(size_bytes), bytearray()
    cutter = FastCDC(average, min_size=average // _SPREAD, max_size=average * _SPREAD)
    for chunk in cutter.cut_stream(file):
        rows += _ROW.pack(chunk.length, hash_of(chunk.data))
        on_read(chunk.length)
        if chunk.offset > size_bytes:  # it grows, perhaps faster than it is read
            break
    return ChunkList(bytes(rows))
