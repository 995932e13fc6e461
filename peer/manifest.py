"""The manifest of one version of a share: its files and their hashes, its empty folders and its symlinks.

A manifest plays the role of a torrent's info dictionary. Its id is the hex BLAKE3 hash of its canonical
msgpack encoding, which is stored and sent compressed. It contains neither the share's name nor its publisher.

Peers advertise what they have by *piece*. As in BitTorrent, the files are concatenated in path order and
divided into ranges of `piece_bytes`. Unlike BitTorrent, piece k consists of the chunks that *start* in range
k, and has no hash of its own. The piece count thus follows from the total size, and small files share a
piece.

A manifest from another peer is untrusted input. `Manifest.decode` validates all sizes, paths, links and
limits.

A *share* is a named file or folder in a group. A *chunk* is a content-defined part of one file, and the unit
of verification. The trackers store only the manifest's id, so any change to the encoding changes every id and
needs a new `FORMAT`.
"""

from __future__ import annotations

import re
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import Annotated, Final, Literal, TypeAlias

import msgspec
from msgspec import Meta, Struct

from cluster.api.decoding import DECODE_ERRORS
from peer.chunks import FILE_BYTES_MAX, HASH_BYTES, blake3_digest
from peer.compression import DecompressionError, compress, decompress
from peer.paths import PATH_BYTES_MAX, PathError, check_entry, check_link, check_paths, iter_with_ancestors

Kind: TypeAlias = Literal["file", "folder"]

FORMAT: Final = 2
FILES_MAX: Final = 200_000  # Includes links and empty folders.
BUSY_PATHS_MAX: Final = 100
_DEVICE_CHARS_MAX: Final = 200
MANIFEST_BYTES_MAX: Final = 48 << 20
# The limit of `Manifest.expanded_bytes`. Planning a download takes about three times as much memory.
EXPANDED_BYTES_MAX: Final = 128 << 20
_ENTRY_BYTES: Final = 256  # the estimated memory for a file, link or directory, excluding its path

KIB: Final = 1 << 10
MIB: Final = 1 << 20
SIZE_BYTES_MAX: Final = 32 << 40

# A peer forwards only complete pieces, so a share should have many pieces, but each piece costs a request.
# Each tier is (maximum piece size, piece count): the piece size doubles, up to the maximum, while the share
# has more pieces than that count.
_PIECE_SIZE_TIERS: Final = ((4 * MIB, 128), (32 * MIB, 131_072))
_WIDE_CHARACTER: Final = re.compile("[\U00010000-\U0010ffff]")
_EMPTY_HASH: Final = blake3_digest(b"")
_Path = Annotated[str, Meta(max_length=PATH_BYTES_MAX)]


class ManifestError(ValueError):
    """A manifest is invalid. `reason` says why, and `path` is set if the reason concerns one path."""

    def __init__(self, reason: str, path: str | None = None) -> None:
        super().__init__(reason if path is None else f"{path[:300]!r}: {reason}")
        self.reason = reason
        self.path = path


class ManifestMismatchError(ValueError):
    """The bytes do not match the requested manifest id. Another peer may have the correct bytes."""


class FileEntry(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A regular file. `path` is relative and "/"-separated, and is empty if the share is a single file."""

    path: _Path
    size_bytes: int
    file_hash: Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]
    executable: bool = False
    mtime_ns: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] = 0


class LinkEntry(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A symbolic link. `check_link` defines which targets are allowed."""

    path: _Path
    target: _Path


class BusyPath(Struct, frozen=True, order=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A path that `device` was still writing when the version was published, so the version may be inconsistent.

    The path need not be in the manifest, and is empty if the share is a single file. `since_ms` is the Unix time, by
    the clock of `device`, since which the path has been changing.
    """

    path: _Path
    device: str
    since_ms: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]


class _Wire(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    format: int
    kind: Kind
    files: Annotated[tuple[FileEntry, ...], Meta(max_length=FILES_MAX)]
    empty_folders: Annotated[tuple[_Path, ...], Meta(max_length=FILES_MAX)]
    links: Annotated[tuple[LinkEntry, ...], Meta(max_length=FILES_MAX)]
    busy: Annotated[tuple[BusyPath, ...], Meta(max_length=BUSY_PATHS_MAX)]


_decoder: Final = msgspec.msgpack.Decoder(_Wire)
_path_of: Final = attrgetter("path")


def piece_bytes_for(size_bytes: int) -> int:
    """Return the piece size for a share of `size_bytes` in total: a power of two from 256 KiB to 32 MiB."""
    piece_bytes = 256 * KIB
    for piece_bytes_max, pieces in _PIECE_SIZE_TIERS:
        while size_bytes > piece_bytes * pieces and piece_bytes < piece_bytes_max:
            piece_bytes *= 2
    return piece_bytes


class Manifest:
    """A validated, immutable manifest. Create one with `of` or `decode`.

    `files`, `links`, `empty_folders` and `busy` are sorted by path. A file's *number* is its index in `files`, and
    `starts[number]` is its offset in the concatenated files. `pieces` is the piece count.

    The constructor enforces `EXPANDED_BYTES_MAX`, so the limit holds wherever a manifest comes from.
    """

    def __init__(self, wire: _Wire, manifest_id: str, *, is_checked: bool) -> None:
        self.id = manifest_id
        self.kind: Kind = wire.kind
        self.files = wire.files
        self.empty_folders = wire.empty_folders
        self.links = wire.links
        self.busy = wire.busy
        self.memory_bytes = self.expanded_bytes(share_name="")
        if not is_checked:
            _validate(wire)
        self.starts = array("q", accumulate((entry.size_bytes for entry in wire.files), initial=0))
        self.size_bytes = self.starts[-1]
        self.piece_bytes = piece_bytes_for(self.size_bytes)
        self.pieces = -(-self.size_bytes // self.piece_bytes)

    @classmethod
    def of(
        cls,
        kind: Kind,
        files: Iterable[FileEntry],
        empty_folders: Iterable[str] = (),
        links: Iterable[LinkEntry] = (),
        busy: Iterable[BusyPath] = (),
    ) -> Manifest:
        """Make a manifest from entries in any order. Raises ManifestError."""
        wire = _Wire(
            FORMAT,
            kind,
            tuple(sorted(files, key=_path_of)),
            tuple(sorted(empty_folders)),
            tuple(sorted(links, key=_path_of)),
            tuple(sorted(busy)),
        )
        _validate(wire)
        encoded = msgspec.msgpack.encode(wire)
        if len(encoded) > MANIFEST_BYTES_MAX:
            raise ManifestError(f"its names take more than {MANIFEST_BYTES_MAX} bytes")
        return cls(wire, blake3_digest(encoded).hex(), is_checked=True)

    def encode(self) -> bytes:
        """Return the compressed encoding. It is not cached, so that a large manifest is in memory only once."""
        wire = _Wire(FORMAT, self.kind, self.files, self.empty_folders, self.links, self.busy)
        return compress(msgspec.msgpack.encode(wire))

    @classmethod
    def decode(
        cls, compressed: bytes | memoryview, manifest_id: str, *, is_checked: bool = False
    ) -> Manifest:
        """Decode a compressed manifest. Pass `is_checked` to skip validating one that this peer saved itself.

        Raises ManifestMismatchError if the bytes do not match the id, and ManifestError if they match but are
        invalid.
        """
        try:
            encoded = decompress(compressed, MANIFEST_BYTES_MAX)
        except DecompressionError as error:
            raise ManifestMismatchError(str(error)) from None
        if blake3_digest(encoded).hex() != manifest_id:
            raise ManifestMismatchError("the bytes have another hash")
        try:
            wire = _decoder.decode(encoded)
        except DECODE_ERRORS as error:
            raise ManifestError(f"not a manifest: {error}") from None
        manifest = cls(wire, manifest_id, is_checked=is_checked)
        if not is_checked and msgspec.msgpack.encode(wire) != encoded:
            raise ManifestError("the manifest is not in its canonical form")
        return manifest

    def expanded_bytes(self, share_name: str) -> int:
        """Estimate the memory for all paths of a working copy, including the directories that they imply.

        Each path in a working copy starts with `share_name`, which the publisher also chooses. Raises ManifestError
        as soon as the estimate exceeds `EXPANDED_BYTES_MAX`, so this method itself uses bounded memory.
        """
        total = sum(_string_bytes(link.target) for link in self.links)
        for path in iter_with_ancestors(self.paths()):
            total += _ENTRY_BYTES + _string_bytes(f"{share_name}/{path}")
            if total > EXPANDED_BYTES_MAX:
                raise ManifestError(
                    f"it has too many or too long paths (they expand to more than {EXPANDED_BYTES_MAX // MIB} MiB)"
                )
        return total

    def has_content_of(self, other: Manifest) -> bool:
        """Whether two manifests differ at most in modification times, and so count as the same version."""
        content = attrgetter("path", "file_hash", "executable")
        return (
            (self.kind, len(self.files), self.empty_folders, self.links, self.busy)
            == (other.kind, len(other.files), other.empty_folders, other.links, other.busy)
        ) and all(
            content(left) == content(right) for left, right in zip(self.files, other.files, strict=True)
        )

    def paths(self) -> list[str]:
        """Return the paths of the files, links and empty folders."""
        return [*map(_path_of, self.files), *map(_path_of, self.links), *self.empty_folders]

    def number_of(self, path: str) -> int | None:
        """Return the index of a path in `files`, or None if it is not a file of this manifest."""
        number = bisect_left(self.files, path, key=_path_of)
        return number if number < len(self.files) and self.files[number].path == path else None

    def find(self, path: str) -> FileEntry | None:
        number = self.number_of(path)
        return None if number is None else self.files[number]

    def files_in(self, start: int, end: int) -> Iterator[tuple[int, int, int]]:
        """Yield (file number, start, end) for each file that overlaps [start, end) of the concatenated files.

        The yielded offsets are relative to the file. Empty files are skipped.
        """
        number = bisect_right(self.starts, start) - 1
        while number < len(self.files) and (first := self.starts[number]) < end:
            if size_bytes := self.files[number].size_bytes:
                yield number, max(0, start - first), min(size_bytes, end - first)
            number += 1

    def piece_range(self, index: int) -> tuple[int, int]:
        """Return the byte range of the concatenated files in which the chunks of a piece start."""
        return index * self.piece_bytes, min(self.size_bytes, (index + 1) * self.piece_bytes)

    def pieces_of_file(self, number: int) -> range:
        """Return the indices of the pieces whose byte ranges overlap a file."""
        start, end = self.starts[number], self.starts[number + 1]
        return range(start // self.piece_bytes, -(-end // self.piece_bytes)) if start < end else range(0)


def _string_bytes(text: str) -> int:
    """Return the size of a string's characters in memory, where the widest one sets the width of all (PEP 393)."""
    if text.isascii():
        return len(text)
    return len(text) * (4 if _WIDE_CHARACTER.search(text) else 2)


def _validate(wire: _Wire) -> None:
    """Check the format, sizes, limits, paths and sort order of a manifest. Raises ManifestError."""
    if wire.format != FORMAT:
        raise ManifestError(f"a manifest of format {wire.format}; this program reads format {FORMAT}")
    _validate_busy_paths(wire.busy)
    sizes: dict[bytes, int] = {_EMPTY_HASH: 0}
    for entry in wire.files:
        if not 0 <= entry.size_bytes <= FILE_BYTES_MAX:
            raise ManifestError(f"a size outside 0..{FILE_BYTES_MAX}", entry.path)
        size_of_hash = sizes.setdefault(entry.file_hash, entry.size_bytes)
        is_empty_with_wrong_hash = not entry.size_bytes and entry.file_hash != _EMPTY_HASH
        if size_of_hash != entry.size_bytes or is_empty_with_wrong_hash:
            raise ManifestError("a hash that does not fit the size", entry.path)
    if sum(entry.size_bytes for entry in wire.files) > SIZE_BYTES_MAX:
        raise ManifestError(f"more than {SIZE_BYTES_MAX} bytes in all")
    if wire.kind == "file":
        if len(wire.files) != 1 or wire.files[0].path or wire.empty_folders or wire.links:
            raise ManifestError("a share of kind 'file' holds exactly one file, without a path")
        return
    if len(wire.files) + len(wire.empty_folders) + len(wire.links) > FILES_MAX:
        raise ManifestError(f"more than {FILES_MAX} files, links and empty folders")
    files, links = list(map(_path_of, wire.files)), list(map(_path_of, wire.links))
    try:
        check_paths([*files, *links], wire.empty_folders)
        for link in wire.links:
            check_link(link.path, link.target)
    except PathError as error:
        raise ManifestError(error.reason, error.path) from None
    if any(left > right for paths in (files, links, wire.empty_folders) for left, right in pairwise(paths)):
        raise ManifestError("the paths are not in order")


def _validate_busy_paths(busy: tuple[BusyPath, ...]) -> None:
    """Check that the busy paths are few, sorted and safe to print. Raises ManifestError."""
    if len(busy) > BUSY_PATHS_MAX or any(left >= right for left, right in pairwise(busy)):
        raise ManifestError("the busy paths are too many, or not in order")
    for entry in busy:
        if len(entry.device) > _DEVICE_CHARS_MAX or not entry.device.isprintable():
            raise ManifestError("an invalid device name", entry.path)
        try:
            if entry.path:
                check_entry(entry.path)
        except PathError as error:
            raise ManifestError(error.reason, error.path) from None
