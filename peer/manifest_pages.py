"""The entries of a manifest, and the pages that hold them: their encoding, boundaries and validation."""

from __future__ import annotations

import re
import zlib
from array import array
from bisect import bisect_right
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from functools import cache, cached_property, lru_cache
from itertools import accumulate, chain, pairwise
from operator import attrgetter
from typing import Annotated, Final, Literal, Protocol

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import astuple, replace

from peer.compression import DecompressionError, compress, decompress
from peer.paths import (
    PATH_BYTES_MAX,
    PathError,
    aliases_of,
    check_link,
    check_paths,
    is_git_marker,
    iter_with_ancestors,
)
from state_machine.schema.fields import NonNegativeInt64
from state_machine.schema.lineage import Stamp
from trimaran.chunks import FILE_BYTES_MAX, HASH_BYTES, blake3_digest
from trimaran.decoding import DECODE_ERRORS

type Kind = Literal["file", "folder"]

# A page ends after a path whose CRC-32 is a multiple of `_BOUNDARY_DIVISOR`, within these bounds.
PAGE_ENTRIES_MIN: Final = 256
PAGE_ENTRIES_MAX: Final = 1_024
_BOUNDARY_DIVISOR: Final = 256
# The size limit of a page or a root, compressed or not. A page of the longest links takes 2 MiB.
PAGE_BYTES_MAX: Final = 5 << 19
_ENTRY_BYTES: Final = 256  # the estimated memory for a file, link or directory, excluding its path
_WIDE_CHARACTER: Final = re.compile("[\U00010000-\U0010ffff]")
EMPTY_HASH: Final = blake3_digest(b"")
EntryPath = Annotated[str, Meta(max_length=PATH_BYTES_MAX)]
Hash = Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]


class ManifestError(ValueError):
    """A manifest is invalid. `reason` says why, and `path` is set if the reason concerns one path."""

    def __init__(self, reason: str, path: str | None = None) -> None:
        super().__init__(reason if path is None else f"{path[:300]!r}: {reason}")
        self.reason = reason
        self.path = path


class LaterFormatError(ManifestError):
    """A later release has written a manifest, in a format that this one cannot read."""


class ManifestMismatchError(ValueError):
    """The bytes do not match the requested manifest id or page hash. Another peer may have the correct bytes."""


class FileEntry(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A regular file. `path` is relative and "/"-separated, and is empty if the share is a single file."""

    path: EntryPath
    size_bytes: int
    file_hash: Hash
    executable: bool = False
    mtime_ns: NonNegativeInt64 = 0
    stamp: Stamp = 0
    # Set if a merge, not a user, has given the file this path: the stamp under which a user wrote it.
    source_stamp: Stamp | None = None
    is_private: bool = False  # Only its owner could read it on the author's disk. It is encoded only if set.


class LinkEntry(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A symbolic link. `check_link` defines which targets are allowed."""

    path: EntryPath
    target: EntryPath
    stamp: Stamp = 0


class FolderEntry(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """An empty folder. Other folders are implied by the paths of their entries."""

    path: EntryPath
    stamp: Stamp = 0


type Entry = FileEntry | LinkEntry | FolderEntry

path_of: Final[Callable[[Entry], str]] = attrgetter("path")


def content_of(entry: Entry) -> Hashable:
    """Return a key that is equal for entries that differ at most in their stamps, times and `is_private`."""
    if isinstance(entry, FileEntry):
        return entry.path, entry.file_hash, entry.executable
    return replace(entry, stamp=0)


class PageEntries(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The encoded form of a page. Each list is sorted by path."""

    files: Annotated[tuple[FileEntry, ...], Meta(max_length=PAGE_ENTRIES_MAX)]
    empty_folders: Annotated[tuple[FolderEntry, ...], Meta(max_length=PAGE_ENTRIES_MAX)]
    links: Annotated[tuple[LinkEntry, ...], Meta(max_length=PAGE_ENTRIES_MAX)]

    def __iter__(self) -> Iterator[Entry]:
        return chain(self.files, self.empty_folders, self.links)

    def encodable(self) -> object:
        """Return the value that is encoded. A file that is not private lacks its last field, as in format 4."""
        files = [file if file.is_private else astuple(file)[:-1] for file in self.files]
        return files, self.empty_folders, self.links


_page_decoder: Final = msgspec.msgpack.Decoder(PageEntries)


class _Encodable(Protocol):
    def encodable(self) -> object: ...


def decompress_verified(compressed: bytes | memoryview, hex_hash: str) -> bytes:
    """Return the encoded form of a root or a page. Raises ManifestMismatchError if it has another hash."""
    try:
        encoded = decompress(compressed, PAGE_BYTES_MAX)
    except DecompressionError as error:
        raise ManifestMismatchError(str(error)) from None
    if blake3_digest(encoded).hex() != hex_hash:
        raise ManifestMismatchError("the bytes have another hash")
    return encoded


def decode_canonical[T: _Encodable](decoder: msgspec.msgpack.Decoder[T], encoded: bytes) -> T:
    """Decode a root or a page. Raises ManifestError unless encoding it again gives the same bytes."""
    try:
        decoded = decoder.decode(encoded)
    except DECODE_ERRORS as error:
        # The message can quote a value of several megabytes.
        raise ManifestError(f"not a manifest: {str(error)[:300]}") from None
    if msgspec.msgpack.encode(decoded.encodable()) != encoded:
        raise ManifestError("the manifest is not in its canonical form")
    return decoded


class Page:
    """Consecutive entries of a manifest, which have been validated. Versions share these immutable objects.

    The entries stay compressed, which takes a sixth of the memory, and are decoded on demand. The other attributes
    summarize them, so that most operations need not decode a page that has not changed.
    """

    def __init__(self, entries: PageEntries) -> None:
        encoded, paths = msgspec.msgpack.encode(entries.encodable()), sorted(map(path_of, entries))
        self.hash = blake3_digest(encoded)
        self.compressed = compress(encoded)
        self.encoded_bytes = len(encoded)
        self.counts = {name: len(getattr(entries, name)) for name in entries.__struct_fields__}
        self.entry_count = len(paths)
        self.first_path, self.last_path = (paths[0], paths[-1]) if paths else ("", "")
        # Only a prefix of the last path can also be the folder of an entry in a later page.
        self.prefix_lengths = array("H", (len(path) for path in paths if self.last_path.startswith(path)))
        self.sizes = array("q", (entry.size_bytes for entry in entries.files))
        self.size_bytes = sum(self.sizes)
        self.has_private_files = any(entry.is_private for entry in entries.files)
        # Python's `hash` of each file hash, which is compact, and which another peer cannot predict.
        self.fingerprints = array("q", (hash(entry.file_hash) for entry in entries.files))
        targets = [link.target for link in entries.links]
        self._width = _character_bytes("".join(paths + targets))
        self._path_count, self._characters = 0, sum(map(len, targets))
        self.has_git_marker = False
        # The `hash` of each alias of an entry or of a directory. Few paths have one.
        self.alias_fingerprints = array("q")
        for path in iter_with_ancestors(paths):
            if not path.isascii() or ".conflict-" in path:
                self.alias_fingerprints.extend(map(hash, aliases_of(path)))
            self.has_git_marker |= is_git_marker(path)
            self._path_count += 1
            self._characters += len(path)

    @cached_property
    def starts(self) -> Sequence[int]:
        """The offset of each file from the page's first file, followed by their total size."""
        return array("q", accumulate(self.sizes, initial=0))

    @classmethod
    def decode(cls, compressed: bytes, page_hash: bytes) -> Page:
        """Decode and validate a full page. Raises errors as `Root.decode` does."""
        entries = decode_canonical(_page_decoder, decompress_verified(compressed, page_hash.hex()))
        validate_page(entries, "folder", is_full=True)
        return cls(entries)

    def expanded_bytes(self, share_name: str) -> int:
        """Estimate the memory for the paths in a working copy, including the directories that they imply."""
        characters = self._characters + self._path_count * (len(share_name) + 1)
        return self._path_count * _ENTRY_BYTES + characters * max(self._width, _character_bytes(share_name))

    @property
    def entries(self) -> PageEntries:
        return _entries_of(self)


@lru_cache(maxsize=32)
def _entries_of(page: Page) -> PageEntries:
    return _page_decoder.decode(decompress(page.compressed, PAGE_BYTES_MAX))


class Column[T](Sequence[T]):
    """The entries of one kind in all pages. Access in order is fast, whereas a random access may decode a page."""

    def __init__(
        self, pages: Sequence[Page], name: str, load: Callable[[Page], PageEntries] = _entries_of
    ) -> None:
        self._pages, self._name, self._load = pages, name, load
        # The index of each page's first entry, followed by the number of entries.
        self.offsets = list(accumulate((page.counts[name] for page in pages), initial=0))

    def for_random_access(self) -> Sequence[T]:
        """Return a view that keeps every page that it has decoded."""
        return Column(self._pages, self._name, cache(_entries_of))

    def __len__(self) -> int:
        return self.offsets[-1]

    def __getitem__(self, number: int) -> T:  # type: ignore[override]  # Slices are not supported.
        if not 0 <= number < self.offsets[-1]:
            raise IndexError(number)
        index = bisect_right(self.offsets, number) - 1
        entries: Sequence[T] = getattr(self._load(self._pages[index]), self._name)
        return entries[number - self.offsets[index]]

    def pick(self, numbers: Iterable[int]) -> Iterator[T]:
        """Yield the entries with these numbers. In ascending order, each page is looked up only once."""
        entries: Sequence[T] = ()
        first = end = 0
        for number in numbers:
            if not first <= number < end:
                index = bisect_right(self.offsets, number) - 1
                entries = getattr(self._load(self._pages[index]), self._name)
                first, end = self.offsets[index : index + 2]
            yield entries[number - first]

    def __iter__(self) -> Iterator[T]:
        name = self._name
        return chain.from_iterable(getattr(page.entries, name) for page in self._pages if page.counts[name])


def _character_bytes(text: str) -> int:
    """Return the size of a character of a string in memory, where the widest one sets the width of all (PEP 393)."""
    if text.isascii():
        return 1
    return 4 if _WIDE_CHARACTER.search(text) else 2


def _is_boundary(path: str, entry_count: int) -> bool:
    """Return whether a page ends at this path, if that gives it `entry_count` entries."""
    if entry_count < PAGE_ENTRIES_MIN:
        return False
    return (
        entry_count >= PAGE_ENTRIES_MAX or not zlib.crc32(path.encode(errors="replace")) % _BOUNDARY_DIVISOR
    )


def cut_pages(entries: Iterable[Entry]) -> tuple[list[Page], list[Entry]]:
    """Cut sorted entries into full pages. Also return the entries after the last boundary. Raises ManifestError."""
    pages: list[Page] = []
    rest: list[Entry] = []
    for entry in entries:
        rest.append(entry)
        if _is_boundary(entry.path, len(rest)):
            pages.append(make_page(rest, "folder", is_full=True))
            rest = []
    return pages, rest


def entries_by_kind(entries: Sequence[Entry]) -> PageEntries:
    return PageEntries(
        tuple(entry for entry in entries if isinstance(entry, FileEntry)),
        tuple(entry for entry in entries if isinstance(entry, FolderEntry)),
        tuple(entry for entry in entries if isinstance(entry, LinkEntry)),
    )


def make_page(entries: Sequence[Entry], kind: Kind, *, is_full: bool) -> Page:
    page = entries_by_kind(entries)
    validate_page(page, kind, is_full=is_full)
    return Page(page)


def validate_page(page: PageEntries, kind: Kind, *, is_full: bool) -> None:
    """Check the sizes, paths, links, sort order and boundary of one page. Raises ManifestError."""
    for entry in page.files:
        if not 0 <= entry.size_bytes <= FILE_BYTES_MAX:
            raise ManifestError(f"a size outside 0..{FILE_BYTES_MAX}", entry.path)
        if (entry.size_bytes == 0) != (entry.file_hash == EMPTY_HASH):
            raise ManifestError("a hash that does not fit the size", entry.path)
    files, links, folders = (
        list(map(path_of, column)) for column in (page.files, page.links, page.empty_folders)
    )
    if kind == "file":
        if files != [""] or folders or links:
            raise ManifestError("a share of kind 'file' holds exactly one file, without a path")
        return
    paths = sorted([*files, *links, *folders])
    try:
        check_paths(paths)
        for link in page.links:
            check_link(link.path, link.target)
    except PathError as error:
        error.__traceback__ = None  # Its frames would keep the rejected paths in memory.
        raise ManifestError(error.reason, error.path) from None
    if any(left > right for column in (files, links, folders) for left, right in pairwise(column)):
        raise ManifestError("the paths are not in order")
    boundaries = [length for length, path in enumerate(paths, 1) if _is_boundary(path, length)]
    if boundaries != ([len(paths)] if is_full else []):
        raise ManifestError("a page does not end at its boundary")
