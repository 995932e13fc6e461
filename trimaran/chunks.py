"""Content-defined chunking.

Files are split with FastCDC (Xia et al., 2016). docs/reference/peer-protocol.md defines chunk lists and file hashes.
Chunk lists are hashed with domain separation, so that a small file cannot have the same hash as a large file.

Only the publisher chooses chunk boundaries. A receiver verifies lengths and hashes, and accepts any
boundaries within the size limits.
"""

from __future__ import annotations

import os
import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate
from threading import Thread
from typing import BinaryIO, Final

from blake3 import blake3
from msgspec import Struct
from pyfastcdc import FastCDC

HASH_BYTES: Final = 32
SMALL_BYTES_MAX: Final = 64 << 10  # Files up to this size are a single chunk.
FILE_BYTES_MAX: Final = 8 << 40
LIST_BYTES_MAX: Final = 96 << 20

# Pairs of (maximum file size, average chunk size). A file that grows into the next tier is chunked from
# scratch, so there are few tiers and their limits are unusual sizes.
# The sizes and `_LIST_DOMAIN` are part of the protocol: a change invalidates existing chunk lists.
_SIZE_TIERS: Final = ((3 * 10**9, 64 << 10), (300 * 10**9, 512 << 10), (FILE_BYTES_MAX, 4 << 20))
_SPREAD: Final = 4  # A chunk's length is within this factor of the average.
_BLOCK_BYTES: Final = 4 << 20
_NEIGHBOURS: Final = 4096
_ROW: Final = struct.Struct(f">I{HASH_BYTES}s")
_LIST_DOMAIN: Final = "Trimaran 2026-12-26 chunk list"


class ChunkListError(ValueError):
    """A chunk list has the expected hash but is invalid for its file. Asking another peer cannot help."""


class Chunk(Struct, frozen=True, gc=False):
    offset: int  # From the start of the file.
    length: int
    digest: bytes


def blake3_digest(data: bytes | bytearray | memoryview) -> bytes:
    return blake3(data).digest()


def hash_chunk_list(encoded: bytes) -> bytes:
    """Return the file hash of a large file, given its encoded chunk list."""
    return blake3(encoded, derive_key_context=_LIST_DOMAIN).digest()


def _average_bytes(file_bytes: int) -> int:
    return _SIZE_TIERS[bisect_left(_SIZE_TIERS, (file_bytes,), hi=len(_SIZE_TIERS) - 1)][1]


def chunk_bytes_max(file_bytes: int) -> int:
    return _average_bytes(file_bytes) * _SPREAD


def list_bytes_max(file_bytes: int) -> int:
    """Return the maximum length of the encoded chunk list for a file of this size."""
    return min(LIST_BYTES_MAX, (file_bytes // (_average_bytes(file_bytes) // _SPREAD) + 1) * _ROW.size)


def is_hole(chunk: Chunk, file_bytes: int) -> bool:
    """Whether a chunk has the maximum length and is all zeros. Such a sparse region is not fetched or stored."""
    return chunk.length == chunk_bytes_max(file_bytes) and chunk.digest == _hash_of_zeros(chunk.length)


@lru_cache(len(_SIZE_TIERS))
def _hash_of_zeros(length: int) -> bytes:
    return blake3_digest(bytes(length))


def _lengths(encoded: bytes) -> array[int]:
    """Return the chunk lengths of an encoded list. A loop in Python would make each miss of the list cache slow."""
    lengths = array("I", memoryview(encoded).cast("I")[:: _ROW.size // 4].tobytes())
    if sys.byteorder == "little":
        lengths.byteswap()
    return lengths


def digests_by_offset(encoded: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and hash of each chunk of an encoded list."""
    offset = 0
    for length, digest in _ROW.iter_unpack(encoded):
        yield offset, digest
        offset += length


class ChunkList:
    """The chunks of one file, indexed by chunk number. Create one with `chunk_file`, `of_small_file` or `decode`."""

    __slots__ = ("_offsets", "encoded")

    def __init__(self, encoded: bytes, offsets: Sequence[int] = ()) -> None:
        """`offsets` are the start of each chunk and the end of the last, if the caller already knows them."""
        self.encoded = encoded
        self._offsets = offsets or array("q", accumulate(_lengths(encoded), initial=0))

    @classmethod
    def of_small_file(cls, size_bytes: int, file_hash: bytes) -> ChunkList:
        """Return a small file's implied list: one chunk with the file's hash, or none if it is empty."""
        return cls(_ROW.pack(size_bytes, file_hash), (0, size_bytes)) if size_bytes else cls(b"")

    @classmethod
    def decode(cls, encoded: bytes, size_bytes: int) -> ChunkList:
        """Validate the chunk list of a large file. The caller has verified its hash. Raises ChunkListError."""
        if len(encoded) % _ROW.size or len(encoded) > list_bytes_max(size_bytes):
            raise ChunkListError(f"a chunk list of {len(encoded)} bytes")
        lengths, max_bytes = _lengths(encoded), chunk_bytes_max(size_bytes)
        if 0 in lengths or max(lengths, default=0) > max_bytes:
            raise ChunkListError(f"a chunk that is empty, or longer than {max_bytes} bytes")
        min_bytes = _average_bytes(size_bytes) // _SPREAD
        if min(lengths[:-1], default=min_bytes) < min_bytes:
            # Tiny chunks would be an oracle: an attacker could guess a user's local edits by testing which
            # chunks the peer serves.
            raise ChunkListError(f"a chunk that is not the last, and shorter than {min_bytes} bytes")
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
            return hash_chunk_list(self.encoded)
        return self.encoded[-HASH_BYTES:] or blake3_digest(b"")

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def __getitem__(self, number: int) -> Chunk:
        return Chunk(self._offsets[number], *_ROW.unpack_from(self.encoded, number * _ROW.size))

    def __iter__(self) -> Iterator[Chunk]:
        return map(self.__getitem__, range(len(self)))

    @property
    def may_have_holes(self) -> bool:
        """Whether any chunk may be a hole. False positives are possible."""
        return _hash_of_zeros(chunk_bytes_max(self.size_bytes)) in self.encoded

    def find_near(self, digest: bytes, number: int) -> Chunk | None:
        """Return the chunk with this hash among the neighbours of a number, or None unless there is exactly one."""
        start, end = max(0, number - _NEIGHBOURS) * _ROW.size, (number + _NEIGHBOURS) * _ROW.size
        at = self.encoded.find(digest, start, end)
        return self[at // _ROW.size] if at >= 0 and self.encoded.find(digest, at + 1, end) < 0 else None

    def starting_in(self, start: int, end: int) -> range:
        """Return the numbers of the chunks that start in the byte range [start, end)."""
        return range(bisect_left(self._offsets, start), bisect_left(self._offsets, end, hi=len(self)))

    def covering(self, start: int, end: int) -> range:
        """Return the numbers of the chunks that overlap the byte range [start, end)."""
        return range(bisect_right(self._offsets, start) - 1, bisect_left(self._offsets, end, hi=len(self)))


@lru_cache(len(_SIZE_TIERS))
def _chunker(average: int) -> FastCDC:
    """Return the chunker for an average length in bytes. It holds only parameters, so threads can share it."""
    return FastCDC(average, min_size=average // _SPREAD, max_size=average * _SPREAD)


def chunk_file(
    file: BinaryIO, size_bytes: int, on_read: Callable[[int], object] = lambda count: None
) -> ChunkList:
    """Read a file, split it into chunks and hash them. `on_read` receives byte counts. Blocks. Raises OSError.

    `size_bytes` is the expected size, and selects the chunk size. To detect a concurrent write, compare it
    with the size of the result.
    """
    if size_bytes <= SMALL_BYTES_MAX:
        data = file.read(size_bytes)
        on_read(len(data))
        return ChunkList.of_small_file(len(data), blake3_digest(data))
    chunker, chunk_bytes = _chunker(_average_bytes(size_bytes)), chunk_bytes_max(size_bytes)
    block_bytes, rows, offset, hasher = max(_BLOCK_BYTES, 3 * chunk_bytes), bytearray(), 0, None

    def add_rows(chunks: Sequence[memoryview]) -> None:
        rows.extend(b"".join(_ROW.pack(len(chunk), blake3_digest(chunk)) for chunk in chunks))

    while True:
        # The extra byte shows that the file has grown, possibly faster than it can be read.
        block = file.read(wanted_bytes := min(block_bytes, size_bytes + 1 - offset))
        is_last = len(block) < wanted_bytes or offset + len(block) > size_bytes
        # A chunk that could reach into the next block is cut again there.
        last_start = len(block) if is_last else len(block) - chunk_bytes
        chunks = [chunk.data for chunk in chunker.cut_buf(block) if chunk.offset <= last_start]
        on_read(cut_bytes := sum(map(len, chunks)))
        if hasher:
            hasher.join()
        if is_last:
            add_rows(chunks)
            return ChunkList(bytes(rows))
        # Another thread hashes this block while the next is read and cut. An executor would import `logging`, whose
        # fork handlers fail in a program that forks during the library's lazy import.
        hasher = Thread(target=add_rows, args=[chunks], name="hashing")
        hasher.start()
        offset += cut_bytes
        file.seek(cut_bytes - len(block), os.SEEK_CUR)


def buffer_for(chunks: Sequence[Chunk]) -> memoryview:
    """Return a zeroed buffer that spans from the start of the first chunk to the end of the last."""
    return memoryview(bytearray(chunks[-1].offset + chunks[-1].length - chunks[0].offset))
