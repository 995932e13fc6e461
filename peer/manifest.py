"""The manifest of a shared file or folder: its files, its pieces and their hashes.

The scanner (`storage/scanner.py`) makes the manifest of a share, and a download gets it from other peers. The id of a
manifest is the SHA-256 of its bytes, in hex. The bytes are msgpack in a canonical form: the same content always has the
same bytes. They contain the kind, the hash algorithm, the piece size, the path, size and executable bit of every file,
the empty folders, and the piece hashes. They do not contain the name of the share, its user or its time. So two users
who share the same content have the same manifest, and are in one swarm.

To cut pieces, the files are joined in the order of their paths (sorted by UTF-8 bytes). So one piece may contain the
end of one file and the start of the next. The piece size depends only on the total size (`piece_bytes_for`).

A manifest from another peer may be an attack. `Manifest.decode` checks all sizes, paths and limits.
"""

from __future__ import annotations

import hashlib
import os
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from itertools import accumulate
from typing import Final, Literal, NamedTuple, TypeAlias

import blake3
import msgspec
from msgspec import Struct

from peer.bitfield import PieceSet
from peer.paths import PathError, check_paths
from state_machine import limits

Kind: TypeAlias = Literal["file", "folder"]
Algorithm: TypeAlias = Literal["sha256", "blake3"]

FORMAT_VERSION: Final = 1
DIGEST_BYTES: Final = 32  # SHA-256, and BLAKE3's default
FILES_MAX: Final = 200_000
PIECES_MAX: Final = 1 << 20  # 32 MiB of hashes; with pieces of at most 32 MiB, files of up to 32 TiB
MANIFEST_BYTES_MAX: Final = 96 << 20  # 32 MiB of hashes and 64 MiB of names

KIB: Final = 1 << 10
MIB: Final = 1 << 20
GIB: Final = 1 << 30
PIECE_BYTES_LEAST: Final = 256 * KIB
PIECE_BYTES_MOST: Final = 32 * MIB
SIZE_BYTES_MAX: Final = min(PIECES_MAX * PIECE_BYTES_MOST, limits.FILE_SIZE_BYTES_MAX)

# (largest total size, piece size). Small shares have small pieces, because a peer can pass on a piece only when it is
# complete. Large shares have pieces of 4 MiB, which cost less work per byte (docs/decisions). Above 512 GiB, pieces are
# larger still, so that there are at most 131,072: 1 TiB has pieces of 8 MiB, and a manifest of 4 MiB.
_STEPS: Final = (
    (128 * MIB, 256 * KIB),
    (256 * MIB - 1, 512 * KIB),
    (1 * GIB - 1, 2 * MIB),
)
_PIECES_WANTED_MAX: Final = 131_072


class ManifestError(ValueError):
    """A manifest that cannot be used. `reason` says why; `path` is set if the reason is about one path."""

    def __init__(self, reason: str, path: str | None = None) -> None:
        super().__init__(reason if path is None else f"{path[:300]!r}: {reason}")
        self.reason = reason
        self.path = path


class FileEntry(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One file. `path` is relative, with "/" between its parts; empty if the share is a single file."""

    path: str
    size_bytes: int
    executable: bool = False


class _Wire(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    version: int
    kind: Kind
    algorithm: Algorithm
    piece_bytes: int
    files: list[FileEntry]
    empty_folders: list[str]
    hashes: bytes


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(_Wire)


def piece_bytes_for(size_bytes: int) -> int:
    """Return the piece size for a share of `size_bytes` in total: a power of two from 256 KiB to 32 MiB."""
    for size_bytes_max, piece_bytes in _STEPS:
        if size_bytes <= size_bytes_max:
            return piece_bytes
    piece_bytes = 4 * MIB
    while size_bytes > piece_bytes * _PIECES_WANTED_MAX and piece_bytes < PIECE_BYTES_MOST:
        piece_bytes *= 2
    return piece_bytes


def piece_digest(algorithm: Algorithm) -> Callable[[bytes | bytearray | memoryview], bytes]:
    """Return the function that hashes a piece. It releases the GIL for all but tiny pieces."""
    if algorithm == "sha256":
        return lambda piece: hashlib.sha256(piece).digest()
    return lambda piece: blake3.blake3(piece).digest()


class Span(NamedTuple):
    """Consecutive bytes of one file."""

    file_index: int
    offset: int
    size_bytes: int


class Layout:
    """A manifest without its hashes: the files in order, and how they are cut into pieces. To share files, `of` makes
    the layout; when the pieces are hashed, `with_hashes` makes the manifest."""

    def __init__(
        self,
        kind: Kind,
        algorithm: Algorithm,
        piece_bytes: int,
        files: tuple[FileEntry, ...],
        empty_folders: tuple[str, ...],
    ) -> None:
        """Does not check the arguments. Use `of` or `Manifest.decode` instead."""
        self.kind: Kind = kind
        self.algorithm: Algorithm = algorithm
        self.piece_bytes = piece_bytes
        self.files = files
        self.empty_folders = empty_folders
        self._ends: list[int] = list(accumulate(entry.size_bytes for entry in files))
        self.size_bytes = self._ends[-1] if files else 0
        self.pieces = -(-self.size_bytes // piece_bytes)

    @classmethod
    def of(
        cls,
        kind: Kind,
        algorithm: Algorithm,
        files: Iterable[FileEntry],
        empty_folders: Iterable[str] = (),
    ) -> Layout:
        """Make the layout of files and empty folders, which may be in any order. Raises ManifestError."""
        ordered = tuple(sorted(files, key=lambda entry: entry.path.encode(errors="surrogateescape")))
        folders = tuple(sorted(empty_folders, key=lambda path: path.encode(errors="surrogateescape")))
        layout = cls(kind, algorithm, PIECE_BYTES_LEAST, ordered, folders)
        layout = cls(kind, algorithm, piece_bytes_for(layout.size_bytes), ordered, folders)
        layout.check()
        return layout

    def check(self) -> None:
        """Check every rule except those about hashes. Raises ManifestError."""
        if self.kind == "file":
            if len(self.files) != 1 or self.files[0].path or self.empty_folders:
                raise ManifestError("a share of kind 'file' holds exactly one file, without a path")
        elif len(self.files) + len(self.empty_folders) > FILES_MAX:
            raise ManifestError(f"more than {FILES_MAX} files and empty folders")
        for entry in self.files:
            if not 0 <= entry.size_bytes <= SIZE_BYTES_MAX:
                raise ManifestError(f"a size outside 0..{SIZE_BYTES_MAX}", entry.path)
        if self.size_bytes > SIZE_BYTES_MAX:
            raise ManifestError(f"more than {SIZE_BYTES_MAX} bytes in all")
        if self.piece_bytes != piece_bytes_for(self.size_bytes):
            raise ManifestError(
                f"pieces of {self.piece_bytes} bytes do not belong to {self.size_bytes} bytes"
            )
        if self.kind == "file":
            return
        try:
            paths = [entry.path for entry in self.files]
            check_paths(paths, self.empty_folders)
        except PathError as error:
            raise ManifestError(error.reason, error.path) from None
        for names in (paths, self.empty_folders):
            encoded = [name.encode() for name in names]
            if encoded != sorted(encoded):
                raise ManifestError("the paths are not in order")

    def folders(self) -> set[str]:
        """Return the paths of all folders, without the shared folder itself."""
        found = set(self.empty_folders)
        for path in (*(entry.path for entry in self.files), *self.empty_folders):
            parent = path.rpartition("/")[0]
            while parent and parent not in found:
                found.add(parent)
                parent = parent.rpartition("/")[0]
        return found

    def is_equal(self, other: Layout) -> bool:
        """Whether another layout has the same files, cut and hashed in the same way."""
        return (self.kind, self.algorithm, self.files, self.empty_folders) == (
            other.kind,
            other.algorithm,
            other.files,
            other.empty_folders,
        )

    def with_hashes(self, hashes: bytes) -> Manifest:
        """Make the manifest. `hashes` are those of all pieces, joined in order. Raises ManifestError."""
        return Manifest(self, hashes)

    def piece_length(self, index: int) -> int:
        """Return the number of bytes of one piece: `piece_bytes`, or fewer for the last piece."""
        assert 0 <= index < self.pieces
        return min(self.piece_bytes, self.size_bytes - index * self.piece_bytes)

    def size_of(self, mask: PieceSet) -> int:
        """Return the number of bytes of a set of pieces."""
        size_bytes = mask.bit_count() * self.piece_bytes
        if self.pieces and mask >> (self.pieces - 1) & 1:
            size_bytes -= self.pieces * self.piece_bytes - self.size_bytes
        return size_bytes

    def spans(self, index: int) -> list[Span]:
        """Return the spans of the files that one piece consists of, in order. No span is empty."""
        return self.spans_of(index * self.piece_bytes, self.piece_length(index))

    def spans_of(self, start: int, length: int) -> list[Span]:
        """Return the spans of `length` bytes of the joined files, from the byte `start` on."""
        assert start >= 0 and start + length <= self.size_bytes
        spans: list[Span] = []
        at = bisect_right(self._ends, start)
        while length:
            end = self._ends[at]
            size_bytes = self.files[at].size_bytes
            taken = min(length, end - start)
            if taken:
                spans.append(Span(at, size_bytes - (end - start), taken))
            start += taken
            length -= taken
            at += 1
        return spans

    def pieces_of_file(self, file_index: int) -> range:
        """Return the pieces that contain any byte of a file."""
        return self.pieces_of_span(Span(file_index, 0, self.files[file_index].size_bytes))

    def pieces_of_span(self, span: Span) -> range:
        file_index, offset, size_bytes = span
        start = self._ends[file_index] - self.files[file_index].size_bytes + offset
        if not size_bytes:
            return range(0)
        return range(start // self.piece_bytes, -(-(start + size_bytes) // self.piece_bytes))


class Manifest:
    """A layout with the hashes of its pieces. Made by `decode` (from the network or disk) or `Layout.with_hashes`."""

    def __init__(self, layout: Layout, hashes: bytes) -> None:
        if len(hashes) != layout.pieces * DIGEST_BYTES:
            raise ManifestError(
                f"{layout.pieces} pieces have {layout.pieces * DIGEST_BYTES} bytes of hashes, not {len(hashes)}"
            )
        self.layout = layout
        self.hashes = hashes

    @property
    def pieces(self) -> int:
        return self.layout.pieces

    @property
    def size_bytes(self) -> int:
        return self.layout.size_bytes

    def digest(self, index: int) -> bytes:
        """Return the hash of one piece."""
        assert 0 <= index < self.layout.pieces
        return self.hashes[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES]

    def encode(self) -> bytes:
        """Return the canonical bytes. They are not stored here, so that a large manifest is in memory only once."""
        layout = self.layout
        return _encoder.encode(
            _Wire(
                version=FORMAT_VERSION,
                kind=layout.kind,
                algorithm=layout.algorithm,
                piece_bytes=layout.piece_bytes,
                files=list(layout.files),
                empty_folders=list(layout.empty_folders),
                hashes=self.hashes,
            )
        )

    @cached_property
    def id(self) -> str:
        """The SHA-256 of the canonical bytes, in hex."""
        return hashlib.sha256(self.encode()).hexdigest()

    @classmethod
    def decode(cls, encoded: bytes, manifest_id: str | None = None) -> Manifest:
        """Decode and check a manifest from another peer. Raises ManifestError, also if its id is not `manifest_id`."""
        if len(encoded) > MANIFEST_BYTES_MAX:
            raise ManifestError(f"a manifest of more than {MANIFEST_BYTES_MAX} bytes")
        actual_id = hashlib.sha256(encoded).hexdigest()
        if manifest_id is not None and actual_id != manifest_id:
            raise ManifestError(f"the bytes are those of {actual_id}, not of {manifest_id}")
        try:
            wire = _decoder.decode(encoded)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise ManifestError(f"not a manifest: {error}") from None
        if wire.version != FORMAT_VERSION:
            raise ManifestError(f"a manifest of version {wire.version}; this program reads {FORMAT_VERSION}")
        if wire.piece_bytes not in _PIECE_SIZES:
            raise ManifestError(f"pieces of {wire.piece_bytes} bytes")
        layout = Layout(
            wire.kind, wire.algorithm, wire.piece_bytes, tuple(wire.files), tuple(wire.empty_folders)
        )
        layout.check()
        manifest = cls(layout, wire.hashes)
        if manifest.encode() != encoded:
            raise ManifestError("the manifest is not in its canonical form")
        manifest.__dict__["id"] = actual_id
        return manifest

    def check_entry(
        self, *, kind: str, size_bytes: int, pieces: int, piece_bytes: int, algorithm: str
    ) -> None:
        """Raise ManifestError if the manifest contradicts the file's entry in the group, which the trackers store."""
        layout = self.layout
        properties: Sequence[tuple[str, object, object]] = (
            ("kind", layout.kind, kind),
            ("size", layout.size_bytes, size_bytes),
            ("number of pieces", layout.pieces, pieces),
            ("piece size", layout.piece_bytes, piece_bytes),
            ("algorithm", layout.algorithm, algorithm),
        )
        for name, actual, entry in properties:
            if actual != entry:
                raise ManifestError(f"its {name} is {actual}, but the group's entry says {entry}")


_PIECE_SIZES: Final = frozenset(PIECE_BYTES_LEAST << step for step in range(8))


class StatSignature(Struct, frozen=True, array_like=True):
    """Size, modification time and inode of a file. If they differ from earlier ones, the file is hashed again."""

    size_bytes: int
    mtime_ns: int
    inode: int
    is_damaged: bool = False  # bytes were found to be wrong, although the other fields had not changed

    @classmethod
    def of(cls, status: os.stat_result) -> StatSignature:
        return cls(status.st_size, status.st_mtime_ns, status.st_ino)
