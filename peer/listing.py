"""A manifest as a tree of folders: what is at a path, where its links lead, and the entries of a folder in order.

`verbs/browse.py` calls it. The paths of a manifest are sorted, so all that is below a folder lies together, and is found
by bisection. Nothing here does I/O, but a large folder takes a second to sort, so call it in a thread.

One path of a manifest may imply 63 folders, and their paths together are far longer than the manifest. So a listing has
no paths, but *rows* of four bytes: the number of a leaf (a file, link or empty folder), and a length to cut its path to.
"""

from __future__ import annotations

import re
import sys
import threading
from array import array
from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from operator import attrgetter
from typing import Final, Literal, NamedTuple, TypeAlias

from msgspec import Struct

from peer.manifest import FileEntry, LinkEntry, Manifest
from peer.paths import PATH_BYTES_MAX, fold
from trimaran.errors import ConflictError
from trimaran.verbs.files import LINKS_MAX

KEPT_BYTES_MAX: Final = 16 << 20  # of all listings; the longest has 1.6 MB
NUMBERS_MAX: Final = 12  # in a name; further ones are sorted as text
STEPS_MAX: Final = 4_000_000  # names in the targets of links that are passed for one listing
NOWHERE: Final = -1  # instead of a row: there is no such path
LOOP: Final = -2  # instead of a row: too many links are on the way
_LENGTHS: Final = PATH_BYTES_MAX + 1
_KEY_BYTES: Final = 500  # what a kept listing takes besides its rows and texts
_NUMBER: Final = re.compile(r"0*([0-9]+)")
_AFTER_ALL_NS: Final = 1 << 63
_path_of: Final = attrgetter("path")


class Folder(Struct, frozen=True, gc=False):
    """Its size is that of all files below it, and its time that of the newest one; None if it has no file."""

    path: str
    size_bytes: int
    mtime_ns: int | None


Item: TypeAlias = FileEntry | LinkEntry | Folder
_Leaf: TypeAlias = FileEntry | LinkEntry | str  # a text is the path of an empty folder


class Order(NamedTuple):
    folder: str
    is_recursive: bool
    by: Literal["name", "modified", "size"]
    is_descending: bool


class Tree:
    """For one call: it counts the steps through links. Leaves have their numbers in the order of `Manifest.paths`."""

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self._links_at = len(manifest.files)
        self._empty_at = self._links_at + len(manifest.links)
        self._steps = 0
        self._targets: dict[str, str] | None = None

    def row_at(self, path: str) -> int:
        """No link is followed."""
        if not path:
            return 0
        for start, end in ((path, path + "\0"), (path + "/", path + "0")):  # "0" is the character after "/"
            for numbers in self._between(start, end):
                if numbers:
                    return numbers.start * _LENGTHS + len(path)
        return NOWHERE

    def path(self, row: int) -> str:
        number, length = divmod(row, _LENGTHS)
        return self._leaf_path(number)[:length] if length else ""

    def leaf(self, row: int) -> FileEntry | LinkEntry | None:
        """Return None for a folder."""
        number, length = divmod(row, _LENGTHS)
        if number >= self._empty_at or isinstance(leaf := self._leaf(number), str):
            return None
        return leaf if len(leaf.path) == length else None

    def item(self, row: int) -> Item:
        """The time of a folder costs a look at each of its files."""
        if (leaf := self.leaf(row)) is not None:
            return leaf
        path, files, starts = self.path(row), self._manifest.files, self._manifest.starts
        below = next(self._below(path))
        newest_ns = max(map(attrgetter("mtime_ns"), files[below.start : below.stop]), default=None)
        return Folder(path, starts[below.stop] - starts[below.start], newest_ns)

    def by_name(self, folder: str, is_recursive: bool) -> Iterator[int]:
        """Yield the rows in a folder. What is in a subfolder comes right after it."""
        numbers = sorted((n for each in self._below(folder) for n in each), key=self._leaf_path)
        paths = list(map(self._leaf_path, numbers))

        def children(first: int, stop: int, name_at: int) -> list[tuple[str, int, int]]:
            """Return their names with their ranges of `paths`, the last name first."""
            found = []
            while first < stop:
                name, slash, _ = (path := paths[first])[name_at:].partition("/")
                after = first + 1
                if slash and after < stop:
                    after = bisect_left(paths, f"{path[:name_at]}{name}0", after, stop)
                found.append((name, first, after))
                first = after
            return sorted(found, key=lambda each: _natural_key(each[0]))[::-1] if len(found) > 1 else found

        name_at = len(folder) + 1 if folder else 0
        levels = [(name_at, children(0, len(paths), name_at))]
        while levels:
            name_at, left = levels[-1]
            if not left:
                levels.pop()
                continue
            name, first, stop = left.pop()
            yield numbers[first] * _LENGTHS + (length := name_at + len(name))
            if is_recursive and length < len(paths[first]):
                levels.append((length + 1, children(first, stop, length + 1)))

    def follow(self, path: str, *, is_last_followed: bool = True) -> int:
        """Return the row that a path leads to, as in a file system; or NOWHERE or LOOP. Raises TrimaranError."""
        if self._targets is None:
            self._targets = {link.path: link.target for link in self._manifest.links}
        done, ahead, links, is_known = "", path.split("/")[::-1], 0, True
        while ahead:
            self._steps += 1
            if (name := ahead.pop()) == "..":
                if not done or not (is_known or self.row_at(done) >= 0):
                    return NOWHERE
                done, is_known = done.rpartition("/")[0], True
            elif name not in ("", "."):
                here = f"{done}/{name}" if done else name
                if len(here) > PATH_BYTES_MAX:
                    return NOWHERE
                if (target := self._targets.get(here)) is None or not (ahead or is_last_followed):
                    done, is_known = here, False
                    continue
                if (links := links + 1) > LINKS_MAX:
                    return LOOP
                ahead += target.split("/")[::-1]
                self._steps += target.count("/")
                if self._steps > STEPS_MAX:
                    raise ConflictError(
                        "The symbolic links in this folder take too many steps to follow.",
                        code="link-loop",
                        hint="Name a file or a smaller folder in it.",
                    )
                is_known = True
        return self.row_at(done)

    def reach(self, folder: int, depth: int | None) -> Iterator[int]:
        """Yield two rows for each entry that can be reached from a folder, also through links: its own, and where it leads.

        Each comes once, however many ways lead to it. Raises TrimaranError.
        """
        waiting, seen = deque([(folder, 1)]), {self._first_row(folder)}
        while waiting:
            folder, level = waiting.popleft()
            for row in self.by_name(self.path(folder), is_recursive=False):
                leads_to = self.follow(leaf.path) if isinstance(leaf := self.leaf(row), LinkEntry) else row
                yield from (row, leads_to)
                if level != depth and leads_to >= 0 and self.leaf(leads_to) is None:
                    if (first := self._first_row(leads_to)) not in seen:
                        waiting.append((first, level + 1))
                    seen.add(first)

    def _first_row(self, row: int) -> int:
        """A folder has a row for each leaf below it."""
        return self.row_at(self.path(row))

    def _leaf(self, number: int) -> _Leaf:
        if number < self._links_at:
            return self._manifest.files[number]
        if number < self._empty_at:
            return self._manifest.links[number - self._links_at]
        return self._manifest.empty_folders[number - self._empty_at]

    def _leaf_path(self, number: int) -> str:
        return leaf if isinstance(leaf := self._leaf(number), str) else leaf.path

    def _below(self, folder: str) -> Iterator[range]:
        return self._between(folder + "/", folder + "0") if folder else self._between("", "\U0010ffff" * 257)

    def _between(self, start: str, end: str) -> Iterator[range]:
        """Yield the numbers of the files in a range of paths, then those of the links, then those of the empty folders."""
        manifest = self._manifest
        for leaves, at in ((manifest.files, 0), (manifest.links, self._links_at)):
            yield range(
                at + bisect_left(leaves, start, key=_path_of), at + bisect_left(leaves, end, key=_path_of)
            )
        empty, at = manifest.empty_folders, self._empty_at
        yield range(at + bisect_left(empty, start), at + bisect_left(empty, end))


class Listings:
    """Keeps the rows of the latest listings, so that a next page costs little. Several threads may call it."""

    def __init__(self) -> None:
        self._kept: OrderedDict[Hashable, tuple[Sequence[int], int]] = OrderedDict()  # rows, and their bytes
        self._kept_bytes = 0
        self._lock = threading.Lock()

    def find(self, manifest: Manifest, order: Order, search: str) -> Sequence[int]:
        """Return the rows whose names contain a text, in any case and Unicode form. Folders come first."""
        tree, search = Tree(manifest), fold(search)

        def rows() -> Iterator[int]:
            by_name = order._replace(by="name", is_descending=False)
            if order != by_name:  # equal ones stay in the order of their names
                found = list(self.find(manifest, by_name, search))
                if order.by == "name":
                    found.reverse()
                else:
                    key = _size_key if order.by == "size" else _time_key
                    found.sort(key=lambda row: key(tree.item(row)), reverse=order.is_descending)
            elif search:
                every = self.find(manifest, order, "")
                return (row for row in every if search in fold(tree.path(row).rpartition("/")[2]))
            else:
                found = list(tree.by_name(order.folder, order.is_recursive))
            return iter(sorted(found, key=lambda row: tree.leaf(row) is not None))

        return self._keep((manifest.id, *order, search), rows)

    def reach(self, manifest: Manifest, folder: int, depth: int | None) -> Sequence[int]:
        """See `Tree.reach`."""
        return self._keep((manifest.id, folder, depth), lambda: Tree(manifest).reach(folder, depth))

    def _keep(self, key: tuple[Hashable, ...], make: Callable[[], Iterator[int]]) -> Sequence[int]:
        with self._lock:
            if key in self._kept:
                self._kept.move_to_end(key)
                return self._kept[key][0]
        rows = array("i", make())
        size_bytes = _KEY_BYTES + sum(map(sys.getsizeof, (rows, *key)))
        with self._lock:
            if key not in self._kept:
                self._kept[key] = rows, size_bytes
                self._kept_bytes += size_bytes
            while self._kept_bytes > KEPT_BYTES_MAX:
                self._kept_bytes -= self._kept.popitem(last=False)[1][1]
        return rows


def _natural_key(name: str) -> str:
    """IMG_2 comes before img_10, because a number gets its length in front."""
    return _NUMBER.sub(lambda found: f"0{chr(len(found[1]))}{found[1]}", fold(name), NUMBERS_MAX)


def _size_key(item: Item) -> int:
    return 0 if isinstance(item, LinkEntry) else item.size_bytes


def _time_key(item: Item) -> int:
    """What has no time of its own is as new as its version."""
    return _AFTER_ALL_NS if isinstance(item, LinkEntry) or item.mtime_ns is None else item.mtime_ns
