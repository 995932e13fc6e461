"""The manifest of a version: its files with their hashes, its empty folders and its symbolic links.

The id of a manifest is the BLAKE3 hash of its bytes, in hex. The bytes are msgpack in a canonical form, and are stored and
sent compressed. They contain neither the name of the share nor its user.

Peers tell each other what they have by *pieces*. Join the files in the order of their paths, and divide that run of bytes
into stretches of `piece_bytes`: piece k has the chunks (`chunks.py`) that begin in stretch k. So the number of pieces
follows from the size, small files are packed, and a piece has no hash of its own.

A manifest from another peer may be an attack. `Manifest.decode` checks all sizes, paths, links and limits.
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

from peer.chunks import FILE_BYTES_MAX, HASH_BYTES, hash_of
from peer.compression import DecompressionError, compress, decompress
from peer.paths import PATH_BYTES_MAX, PathError, check_link, check_paths, each_with_folders

Kind: TypeAlias = Literal["file", "folder"]

FORMAT: Final = 2
FILES_MAX: Final = 200_000  # with links and empty folders
MANIFEST_BYTES_MAX: Final = 48 << 20
# The limit of `Manifest.expanded_bytes`. Planning a download takes about three times as much memory.
EXPANDED_BYTES_MAX: Final = 128 << 20
_ENTRY_BYTES: Final = 256  # the estimated memory for a file, link or directory, excluding its path

KIB: Final = 1 << 10
MIB: Final = 1 << 20
GIB: Final = 1 << 30
SIZE_BYTES_MAX: Final = 32 << 40

# A peer passes on a piece only when it is complete, so a share should have many. But each costs a request (docs/decisions).
# (largest piece, pieces): pieces double in size, up to that size, while there are more than so many.
_STEPS: Final = ((4 * MIB, 128), (32 * MIB, 131_072))
_WIDE_CHARACTER: Final = re.compile("[\U00010000-\U0010ffff]")
_EMPTY_HASH: Final = hash_of(b"")
_Path = Annotated[str, Meta(max_length=PATH_BYTES_MAX)]


class ManifestError(ValueError):
    """A manifest that cannot be used. `reason` says why; `path` is set if the reason is about one path."""

    def __init__(self, reason: str, path: str | None = None) -> None:
        super().__init__(reason if path is None else f"{path[:300]!r}: {reason}")
        self.reason = reason
        self.path = path


class OtherManifestError(ValueError):
    """The bytes are not those of the manifest that was asked for. Another peer may have the right ones."""


class FileEntry(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One file. `path` is relative, with "/" between its parts; empty if the share is a single file."""

    path: _Path
    size_bytes: int
    file_hash: Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]
    executable: bool = False
    mtime_ns: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] = 0


class LinkEntry(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A symbolic link. `paths.check_link` says which targets are allowed."""

    path: _Path
    target: _Path


class _Wire(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    format: int
    kind: Kind
    files: Annotated[tuple[FileEntry, ...], Meta(max_length=FILES_MAX)]
    empty_folders: Annotated[tuple[_Path, ...], Meta(max_length=FILES_MAX)]
    links: Annotated[tuple[LinkEntry, ...], Meta(max_length=FILES_MAX)]


_decoder: Final = msgspec.msgpack.Decoder(_Wire)
_path_of: Final = attrgetter("path")


def piece_bytes_for(size_bytes: int) -> int:
    """Return the piece size for a share of `size_bytes` in total: a power of two from 256 KiB to 32 MiB."""
    piece_bytes = 256 * KIB
    for piece_bytes_max, pieces in _STEPS:
        while size_bytes > piece_bytes * pieces and piece_bytes < piece_bytes_max:
            piece_bytes *= 2
    return piece_bytes


class Manifest:
    """Make one with `of` or `decode`. `starts[n]` is where file n begins in the joined files.

    The constructor enforces `EXPANDED_BYTES_MAX`, so the limit holds wherever a manifest comes from.
    """

    def __init__(self, wire: _Wire, manifest_id: str, *, is_checked: bool) -> None:
        self.id = manifest_id
        self.kind: Kind = wire.kind
        self.files = wire.files
        self.empty_folders = wire.empty_folders
        self.links = wire.links
        self.memory_bytes = self.expanded_bytes(share_name="")
        if not is_checked:
            _check(wire)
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
    ) -> Manifest:
        """Make a manifest from entries in any order. Raises ManifestError."""
        wire = _Wire(
            FORMAT,
            kind,
            tuple(sorted(files, key=_path_of)),
            tuple(sorted(empty_folders)),
            tuple(sorted(links, key=_path_of)),
        )
        _check(wire)
        encoded = msgspec.msgpack.encode(wire)
        if len(encoded) > MANIFEST_BYTES_MAX:
            raise ManifestError(f"its names take more than {MANIFEST_BYTES_MAX} bytes")
        return cls(wire, hash_of(encoded).hex(), is_checked=True)

    def encode(self) -> bytes:
        """Return the compressed bytes. They are not kept, so that a large manifest is in memory only once."""
        wire = _Wire(FORMAT, self.kind, self.files, self.empty_folders, self.links)
        return compress(msgspec.msgpack.encode(wire))

    @classmethod
    def decode(
        cls, compressed: bytes | memoryview, manifest_id: str, *, is_checked: bool = False
    ) -> Manifest:
        """Decode a manifest. One that this peer has saved `is_checked` already.

        Raises OtherManifestError if the bytes do not have the id, and ManifestError if they have it but break a rule.
        """
        try:
            encoded = decompress(compressed, MANIFEST_BYTES_MAX)
        except DecompressionError as error:
            raise OtherManifestError(str(error)) from None
        if hash_of(encoded).hex() != manifest_id:
            raise OtherManifestError("the bytes have another hash")
        try:
            wire = _decoder.decode(encoded)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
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
        for path in each_with_folders(self.paths()):
            total += _ENTRY_BYTES + _string_bytes(f"{share_name}/{path}")
            if total > EXPANDED_BYTES_MAX:
                raise ManifestError(
                    f"it has too many or too long paths (they expand to more than {EXPANDED_BYTES_MAX // MIB} MiB)"
                )
        return total

    def has_content_of(self, other: Manifest) -> bool:
        """Whether both differ at most in modification times. Then they count as the same version."""
        content = attrgetter("path", "file_hash", "executable")
        return (
            (self.kind, len(self.files), self.empty_folders, self.links)
            == (other.kind, len(other.files), other.empty_folders, other.links)
        ) and all(content(one) == content(two) for one, two in zip(self.files, other.files, strict=True))

    def paths(self) -> list[str]:
        """Return the paths of the files, links and empty folders."""
        return [*map(_path_of, self.files), *map(_path_of, self.links), *self.empty_folders]

    def number_of(self, path: str) -> int | None:
        number = bisect_left(self.files, path, key=_path_of)
        return number if number < len(self.files) and self.files[number].path == path else None

    def find(self, path: str) -> FileEntry | None:
        return None if (number := self.number_of(path)) is None else self.files[number]

    def files_in(self, start: int, end: int) -> Iterator[tuple[int, int, int]]:
        """Yield the files that have bytes in a range of the joined files: their number, and that range within the file."""
        number = bisect_right(self.starts, start) - 1
        while number < len(self.files) and (first := self.starts[number]) < end:
            if size_bytes := self.files[number].size_bytes:
                yield number, max(0, start - first), min(size_bytes, end - first)
            number += 1

    def stretch(self, index: int) -> tuple[int, int]:
        """Return the range of the joined files in which the chunks of a piece begin."""
        return index * self.piece_bytes, min(self.size_bytes, (index + 1) * self.piece_bytes)

    def pieces_of_file(self, number: int) -> range:
        start, end = self.starts[number], self.starts[number + 1]
        return range(start // self.piece_bytes, -(-end // self.piece_bytes)) if start < end else range(0)


def _string_bytes(text: str) -> int:
    """Return the size of a string's characters in memory, where the widest one sets the width of all (PEP 393)."""
    if text.isascii():
        return len(text)
    return len(text) * (4 if _WIDE_CHARACTER.search(text) else 2)


def _check(wire: _Wire) -> None:
    """Raises ManifestError."""
    if wire.format != FORMAT:
        raise ManifestError(f"a manifest of format {wire.format}; this program reads format {FORMAT}")
    sizes: dict[bytes, int] = {_EMPTY_HASH: 0}
    for entry in wire.files:
        if not 0 <= entry.size_bytes <= FILE_BYTES_MAX:
            raise ManifestError(f"a size outside 0..{FILE_BYTES_MAX}", entry.path)
        if sizes.setdefault(entry.file_hash, entry.size_bytes) != entry.size_bytes or (
            not entry.size_bytes and entry.file_hash != _EMPTY_HASH
        ):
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
    if any(one > two for paths in (files, links, wire.empty_folders) for one, two in pairwise(paths)):
        raise ManifestError("the paths are not in order")
