"""A directory-tree view of a manifest: path lookup, symlink resolution, and sorted, searchable listings.

This module does no I/O, but sorting a large folder takes a second, so call it in a thread.

A manifest stores only *leaves*: files, links and empty folders. One leaf can imply 63 parent folders, and
their paths together can be far larger than the manifest. A listing therefore holds four-byte rows instead of
paths. A row is `leaf_number * _LENGTHS + length`, and stands for the first `length` characters of that leaf's
path. Row 0 is the root. A negative row means that the path is missing or loops.

Manifests are immutable, so a cached listing is never stale. Rows are stored as signed 32-bit integers, so
`FILES_MAX * _LENGTHS` must stay below 2**31.
"""

from __future__ import annotations

import re
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from itertools import chain
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from msgspec import Struct

from peer.caches import LruCache
from peer.manifest import Entry, FileEntry, FolderEntry, LinkEntry, Manifest, Page, path_of
from peer.paths import PATH_BYTES_MAX, base_name, fold_case
from trimaran.errors import ConflictError
from trimaran.reports import SortKey
from trimaran.rpc.files import LINKS_MAX

LISTING_CACHE_BYTES_MAX: Final = 32 << 20  # Capacity of the listing cache. A million files take up to 8 MB.
NUMBERS_MAX: Final = 12  # Numbers per name that sort numerically. Later numbers sort as text.
STEPS_MAX: Final = 4_000_000  # Limits the path components visited for one listing, against hostile links.
NOWHERE: Final = -1  # Sentinel row: the path does not exist.
LOOP: Final = -2  # Sentinel row: the path goes through too many links.
_LENGTHS: Final = PATH_BYTES_MAX + 1
_ENTRY_OVERHEAD_BYTES: Final = 500  # Estimated overhead of a cache entry, excluding its rows and key.
_NUMBER: Final = re.compile(r"0*([0-9]+)")
_NEWEST_NS: Final = 1 << 63
_newest_by_page: Final[WeakKeyDictionary[Page, int]] = WeakKeyDictionary()  # The latest mtime of its files.


class Folder(Struct, frozen=True, gc=False):
    """A folder, with the total size and the newest mtime of the files below it. `mtime_ns` is None without files."""

    path: str
    size_bytes: int
    mtime_ns: int | None


type Item = FileEntry | LinkEntry | Folder


class Order(NamedTuple):
    """Which folder to list, and how to sort it."""

    folder: str
    is_recursive: bool
    by: SortKey
    is_descending: bool


class Tree:
    """Navigates one manifest. Create an instance per request, because it accumulates steps against `STEPS_MAX`.

    Leaves are numbered in the order of `Manifest.paths`: files, then links, then empty folders.
    """

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._files = manifest.files.for_random_access()
        self._links = manifest.links.for_random_access()
        self._empty_folders = manifest.empty_folders.for_random_access()
        self._first_link = len(manifest.files)
        self._first_empty_folder = self._first_link + len(manifest.links)
        self._steps = 0
        self._targets: dict[str, str] | None = None  # Link targets by path. Built by the first `resolve`.

    def row_at(self, path: str) -> int:
        """Return the row of a path without following links, or NOWHERE."""
        if not path:
            return 0
        exactly_this_path = (path, path + "\0")
        below_this_path = (path + "/", path + "0")  # "0" is the character after "/".
        for start, end in (exactly_this_path, below_this_path):
            for numbers in self._between(start, end):
                if numbers:
                    return numbers.start * _LENGTHS + len(path)
        return NOWHERE

    def path(self, row: int) -> str:
        number, length = divmod(row, _LENGTHS)
        return self._leaf_path(number)[:length] if length else ""

    def leaf(self, row: int) -> FileEntry | LinkEntry | None:
        """Return the file or link at a row, or None for a folder."""
        number, length = divmod(row, _LENGTHS)
        if number >= self._first_empty_folder or isinstance(leaf := self._leaf(number), FolderEntry):
            return None
        return leaf if len(leaf.path) == length else None  # A shorter row is one of the leaf's parents.

    def item(self, row: int) -> Item:
        """Return the entry at a row. For a folder, this takes time linear in the number of pages below it."""
        if (leaf := self.leaf(row)) is not None:
            return leaf
        path, start_of = self.path(row), self._manifest.start_of
        below = next(self._below(path))  # The first range has the files.
        newest_ns = max(self._newest_of_pages(below), default=None)
        return Folder(path, start_of(below.stop) - start_of(below.start), newest_ns)

    def _newest_of_pages(self, numbers: range) -> Iterator[int]:
        """Yield the latest mtime that each page has for these files."""
        offsets, start = self._manifest.files.offsets, numbers.start
        while start < numbers.stop:
            index = bisect_right(offsets, start) - 1
            page, stop = self._manifest.pages[index], min(numbers.stop, offsets[index + 1])
            mtimes = (self._files[number].mtime_ns for number in range(start, stop))
            if stop - start < page.counts["files"]:
                yield max(mtimes)
            else:
                if page not in _newest_by_page:
                    _newest_by_page[page] = max(file.mtime_ns for file in page.entries.files)
                yield _newest_by_page[page]
            start = stop

    def _first_leaves(self, folder: str) -> Iterator[int]:
        """Yield the first leaf of each kind for each child of a folder, without visiting the others."""
        name_start = len(folder) + 1 if folder else 0
        for numbers in self._below(folder):
            at = 0
            while at < len(numbers):
                yield numbers[at]
                path, at = self._leaf_path(numbers[at]), at + 1
                if (slash := path.find("/", name_start)) >= 0:
                    at = bisect_left(numbers, f"{path[:slash]}0", at, key=self._leaf_path)

    def by_name(self, folder: str, is_recursive: bool) -> Iterator[int]:
        """Yield the rows of a folder in natural name order, depth first if `is_recursive`."""
        leaves = chain.from_iterable(self._below(folder)) if is_recursive else self._first_leaves(folder)
        numbers = sorted(leaves, key=self._leaf_path)
        paths = list(map(self._leaf_path, numbers))

        def children(first: int, stop: int, name_start: int) -> list[tuple[str, int, int]]:
            """Return (name, first, stop) for each child of a folder, in reverse order for use as a stack.

            The folder's leaves are `paths[first:stop]`, and in each the child's name starts at `name_start`.
            """
            found = []
            while first < stop:
                path = paths[first]
                name, slash, _ = path[name_start:].partition("/")
                after = first + 1
                if slash and after < stop:
                    after = bisect_left(paths, f"{path[:name_start]}{name}0", after, stop)
                found.append((name, first, after))
                first = after
            if len(found) <= 1:
                return found
            return sorted(found, key=lambda child: _natural_key(child[0]))[::-1]

        name_start = len(folder) + 1 if folder else 0
        # The open folders, innermost last, each with its `name_start` and the children not yet yielded.
        levels = [(name_start, children(0, len(paths), name_start))]
        while levels:
            name_start, remaining = levels[-1]
            if not remaining:
                levels.pop()
                continue
            name, first, stop = remaining.pop()
            length = name_start + len(name)
            yield numbers[first] * _LENGTHS + length
            if is_recursive and length < len(paths[first]):  # The child is a folder with contents.
                levels.append((length + 1, children(first, stop, length + 1)))

    def resolve(self, path: str, *, is_last_followed: bool = True) -> int:
        """Resolve a path as a file system would, and return its row, NOWHERE or LOOP.

        Without `is_last_followed`, a final link is not resolved, as with lstat. Raises TrimaranError after
        `STEPS_MAX` steps.
        """
        if self._targets is None:
            self._targets = {link.path: link.target for link in self._links}
        resolved = ""
        pending = path.split("/")[::-1]  # A stack: the next component is last.
        links = 0
        # Whether `resolved` is known to exist. Lookups are deferred to the end, except before a "..", which
        # would hide a missing component.
        is_known = True
        while pending:
            self._steps += 1
            name = pending.pop()
            if name == "..":
                if not resolved:
                    return NOWHERE  # The path leads above the root.
                if not is_known and self.row_at(resolved) == NOWHERE:
                    return NOWHERE
                resolved, is_known = resolved.rpartition("/")[0], True
            elif name not in ("", "."):
                candidate = f"{resolved}/{name}" if resolved else name
                if len(candidate) > PATH_BYTES_MAX:
                    return NOWHERE
                target = self._targets.get(candidate)  # None unless the component is a link.
                is_last = not pending
                if target is None or (is_last and not is_last_followed):
                    resolved, is_known = candidate, False
                    continue
                links += 1
                if links > LINKS_MAX:
                    return LOOP
                # The target replaces the link's name, and is relative to the link's folder, `resolved`.
                pending += target.split("/")[::-1]
                self._steps += target.count("/")
                if self._steps > STEPS_MAX:
                    raise ConflictError(
                        "The symbolic links in this folder take too many steps to follow.",
                        code="link-loop",
                        hint="Choose a file or a smaller folder inside it.",
                    )
                is_known = True  # The folder exists, because it contains the link.
        return self.row_at(resolved)

    def walk(self, folder: int, depth: int | None) -> Iterator[int]:
        """Walk a folder breadth first, following links, to at most `depth` levels. Raises TrimaranError.

        `folder` is a row, and a `depth` of None is unlimited. Yields two rows per entry: its own row, and the
        row it resolves to, which may be NOWHERE or LOOP. Each entry appears once, even if several links lead
        to it.
        """
        queue, seen = deque([(folder, 1)]), {self._first_row(folder)}
        while queue:
            folder, level = queue.popleft()
            for row in self.by_name(self.path(folder), is_recursive=False):
                leaf = self.leaf(row)
                leads_to = self.resolve(leaf.path) if isinstance(leaf, LinkEntry) else row
                yield from (row, leads_to)
                leads_to_folder = leads_to >= 0 and self.leaf(leads_to) is None
                if leads_to_folder and level != depth:
                    if (first := self._first_row(leads_to)) not in seen:
                        queue.append((first, level + 1))
                    seen.add(first)

    def _first_row(self, row: int) -> int:
        """Return the canonical row of a folder, which can be expressed through any leaf below it."""
        return self.row_at(self.path(row))

    def _leaf(self, number: int) -> Entry:
        if number < self._first_link:
            return self._files[number]
        if number < self._first_empty_folder:
            return self._links[number - self._first_link]
        return self._empty_folders[number - self._first_empty_folder]

    def _leaf_path(self, number: int) -> str:
        return path_of(self._leaf(number))

    def _below(self, folder: str) -> Iterator[range]:
        """Yield the ranges of the leaves below a folder, as `_between` does. "" is the root."""
        if not folder:
            return self._between("", "\U0010ffff" * 257)  # This sorts after every path of 1,024 bytes.
        return self._between(folder + "/", folder + "0")

    def _between(self, start: str, end: str) -> Iterator[range]:
        """Yield three ranges of leaf numbers for the paths in [start, end): files, links and empty folders."""
        for leaves, base in (
            (self._files, 0),
            (self._links, self._first_link),
            (self._empty_folders, self._first_empty_folder),
        ):
            yield range(
                base + bisect_left(leaves, start, key=path_of), base + bisect_left(leaves, end, key=path_of)
            )


type _Key = tuple[Hashable, ...]


def _listing_bytes(listing: tuple[_Key, Sequence[int]]) -> dict[object, int]:
    """Estimate the memory of a cached listing. It includes the key, because a search text can be long."""
    key, rows = listing
    return {key: _ENTRY_OVERHEAD_BYTES + sum(map(sys.getsizeof, (rows, *key)))}


class Listings:
    """A thread-safe LRU cache of listings, so that paging through a folder does not sort it again."""

    def __init__(self) -> None:
        self._cache = LruCache(LISTING_CACHE_BYTES_MAX, _listing_bytes)

    def find(self, manifest: Manifest, order: Order, search: str) -> Sequence[int]:
        """Return the sorted rows whose names contain `search`, ignoring case and Unicode form. Folders come first."""
        tree, search = Tree(manifest), fold_case(search)

        def rows() -> Iterator[int]:
            # Each listing is derived from a simpler cached one: any other order from the ascending order by
            # name, and a search in that order from the unfiltered listing.
            by_name = order._replace(by="name", is_descending=False)
            if order != by_name:  # The sort is stable, so ties stay in name order.
                found = list(self.find(manifest, by_name, search))
                if order.by == "name":
                    found.reverse()
                else:
                    key = _size_key if order.by == "size" else _time_key
                    found.sort(key=lambda row: key(tree.item(row)), reverse=order.is_descending)
            elif search:
                all_rows = self.find(manifest, order, "")
                return (row for row in all_rows if search in fold_case(base_name(tree.path(row))))
            else:
                found = list(tree.by_name(order.folder, order.is_recursive))
            return iter(sorted(found, key=lambda row: tree.leaf(row) is not None))  # Folders first.

        return self._cached((manifest.id, *order, search), rows)

    def walk(self, manifest: Manifest, folder: int, depth: int | None) -> Sequence[int]:
        return self._cached((manifest.id, folder, depth), lambda: Tree(manifest).walk(folder, depth))

    def _cached(self, key: _Key, make: Callable[[], Iterator[int]]) -> Sequence[int]:
        listing = self._cache.get(key, lambda: (key, array("i", make())))
        assert listing is not None
        return listing[1]


def _natural_key(name: str) -> str:
    """Return a natural sort key, so that IMG_2 sorts before img_10. Each number is prefixed with its length."""
    return _NUMBER.sub(lambda found: f"0{chr(len(found[1]))}{found[1]}", fold_case(name), NUMBERS_MAX)


def _size_key(item: Item) -> int:
    return 0 if isinstance(item, LinkEntry) else item.size_bytes


def _time_key(item: Item) -> int:
    """Return the mtime sort key. Links and folders without files have no mtime, and sort as newest."""
    return _NEWEST_NS if isinstance(item, LinkEntry) or item.mtime_ns is None else item.mtime_ns
