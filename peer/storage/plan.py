"""The plan of an update: what must happen at each path so that a copy has a version.

It follows from three things: what the version has (`Wanted`), what came from the group before (the rows of the index), and
what is on the disk (`Found`). `get`, selections, `--replace` and `follow` differ only in their `Mode`. This module does no
I/O. All paths are relative to the folder of the copy, so they begin with its name.
"""

from __future__ import annotations

import posixpath
from bisect import bisect_left
from collections.abc import Callable, Collection, Container, Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from peer.home.records import Mode, Selection
from peer.manifest import FileEntry, Manifest
from peer.paths import PART_BYTES_MAX, with_folders
from peer.patterns import Patterns
from peer.storage.index import (
    FOLDER,
    Listing,
    Reason,
    Row,
    Signature,
    Status,
    disk_bytes,
    is_file,
    link_content,
    link_target,
)

OTHER: Final = b"other"  # the content of something that is neither wanted nor from the group
_BESIDE: Final = ".conflict"
# Of one path in the trash. Then a mirror leaves the path, or a busy program would fill the disk.
CHANGES_MAX: Final = 5
_KEEPS_CHANGING: Final = (
    f"it keeps being changed here, and stays so while the trash has {CHANGES_MAX} earlier changes of it; "
    "stop what writes it and empty the trash, or leave it out with --exclude"
)


class Wanted(Struct, frozen=True, gc=False):
    """A file, link or folder of a version. `number` is that of a file in the manifest."""

    content: bytes
    entry: FileEntry | None = None
    number: int = -1

    @property
    def size_bytes(self) -> int:
        return self.entry.size_bytes if self.entry else 0

    @property
    def executable(self) -> bool:
        return self.entry is not None and self.entry.executable


class Found(Struct, frozen=True, gc=False):
    """What is at a path."""

    content: bytes
    signature: Signature


class Step(Struct, frozen=True, gc=False):
    """Put `new` at a path, or with None leave nothing there. If something `old` is there, it goes to the trash."""

    path: str
    new: Wanted | None
    old: Found | None = None
    reason: Reason = Reason.REPLACED


class LocalChanges(Struct, frozen=True):
    """What only a mirror needs to know: the paths on the disk that the version lacks (`strays.py`), and how many local
    changes of a path are in the trash."""

    added: Collection[str] = ()
    trashed: Callable[[str], int] = lambda _: 0


_NO_CHANGES: Final = LocalChanges()


class Plan(Struct):
    drops: list[Step] = []  # the inner paths first
    puts: list[Step] = []  # the outer paths first
    keeps: list[Step] = []  # the wanted content is there, but its row does not say so
    forgotten: list[str] = []  # paths whose rows end, although nothing is moved
    settled: dict[str, Row] = {}  # for paths where the user has ended a conflict, and keeps their own
    conflicts: dict[str, str] = {}  # by path: what the user must know

    @property
    def obstacles(self) -> list[str]:
        """The paths at which something would be replaced or removed."""
        return [step.path for step in (*self.drops, *self.puts) if step.old and step.old.content != FOLDER]

    @property
    def new_bytes(self) -> int:
        """What the new files cost on the disk."""
        return sum(disk_bytes(step.new.size_bytes) for step in self.puts if step.new)


class Selector:
    """Tells which paths a `Selection` takes. Raises TrimaranError for a pattern that cannot be understood."""

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._only, self._exclude = Patterns(selection.only), Patterns(selection.exclude)

    def takes(self, path: str, *, is_folder: bool = False) -> bool:
        selection = self._selection
        if not selection.only and not selection.exclude:
            return True
        seen = path if selection.has_name else path.partition("/")[2]
        is_named = not selection.only or self._only.match(seen, is_folder=is_folder)
        return is_named and not self.excludes(path, is_folder=is_folder)

    def excludes(self, path: str, *, is_folder: bool = False) -> bool:
        return self._exclude.match(
            path if self._selection.has_name else path.partition("/")[2], is_folder=is_folder
        )


def wanted_of(manifest: Manifest, top: str, selector: Selector) -> dict[str, Wanted]:
    """Return what a copy with the name `top` should have, by path."""
    if manifest.kind == "file":
        return {top: Wanted(manifest.files[0].file_hash, manifest.files[0], 0)}
    folder = Wanted(FOLDER)
    wanted = {
        f"{top}/{entry.path}": Wanted(entry.file_hash, entry, n) for n, entry in enumerate(manifest.files)
    }
    wanted |= {f"{top}/{link.path}": Wanted(link_content(link.target)) for link in manifest.links}
    wanted |= {f"{top}/{path}": folder for path in manifest.empty_folders}
    whole = wanted or {top: folder}
    wanted = {path: each for path, each in whole.items() if selector.takes(path, is_folder=each is folder)}
    if manifest.links and len(wanted) < len(whole):
        _add_targets(wanted, whole, selector)
    return wanted | dict.fromkeys(with_folders({path.rpartition("/")[0] for path in wanted}), folder)


def _add_targets(wanted: dict[str, Wanted], whole: Mapping[str, Wanted], selector: Selector) -> None:
    """Add what the wanted links point to, unless the user has excluded it."""
    paths, seen = sorted(whole), set()
    left = [path for path, each in wanted.items() if link_target(each.content)]
    while left:
        link = left.pop()
        target = posixpath.normpath(f"{link}/../{link_target(whole[link].content)}")
        if target not in seen:
            seen.add(target)
            # "0" is the character after "/". A link on the way to the target counts, too.
            below = paths[bisect_left(paths, f"{target}/") : bisect_left(paths, f"{target}0")]
            for path in (*with_folders([target]), *below):
                if path in whole and path not in wanted and not selector.excludes(path):
                    wanted[path] = whole[path]
                    left += [path] if link_target(whole[path].content) else []


def plan_history(wanted: Mapping[str, Wanted], held: Container[bytes]) -> Plan:
    """Return the plan that gets each file of a version which is not `held`, once."""
    lacking = {each.content: Step(path, each) for path, each in wanted.items() if each.size_bytes}
    return Plan(puts=[step for content, step in lacking.items() if content not in held])


def beside(path: str) -> str:
    """Return the path for the group's content of a file that the user has changed: `notes.conflict.txt`."""
    folder, slash, name = path.rpartition("/")
    stem, dot, ending = name.rpartition(".")
    if not stem or len(ending.encode()) > PART_BYTES_MAX // 2:
        stem, dot, ending = name, "", ""
    room = PART_BYTES_MAX - len(f"{_BESIDE}{dot}{ending}".encode())
    return f"{folder}{slash}{stem.encode()[:room].decode(errors='ignore')}{_BESIDE}{dot}{ending}"


def two_sides(path: str) -> str:
    """Return the words for a conflict in which the group's content lies `beside` the user's."""
    return f"yours stays; the group's is {beside(path).rpartition('/')[2]}"


def make_plan(
    wanted: Mapping[str, Wanted],
    rows: Mapping[str, Row],
    look: Callable[[str, Wanted | None], Found | None],
    mode: Mode,
    selector: Selector,
    unstorable: Collection[str] = (),
    local: LocalChanges = _NO_CHANGES,
) -> Plan:
    """`look(path, wanted)` returns what is at a path; its content is that of `wanted`, that of the row, or `OTHER`.

    While following, it is called only for paths that the group has changed. So a local change or deletion stays until the
    group changes the same file.
    """
    planner = _Planner(rows, look, mode, local)
    blocked = set(unstorable)
    planner.plan.conflicts |= dict.fromkeys(unstorable, "this disk cannot tell its name from another one")
    for path in sorted(wanted):
        new = wanted[path]
        if path in blocked or (blocked and path.rpartition("/")[0] in blocked):
            blocked.add(path)
        elif planner.want(path, new):
            continue
        elif mode is Mode.MIRROR:
            blocked.add(path)
            planner.plan.conflicts[path] = _KEEPS_CHANGING
        elif new.content == FOLDER:
            blocked.add(path)
            planner.plan.conflicts[path] = "something of yours is in the place of this folder"
        elif beside(path) not in wanted and planner.settle(path, new):
            continue
        elif beside(path) not in wanted and planner.want(beside(path), new):
            planner.plan.conflicts[path] = two_sides(path)
        else:
            planner.plan.conflicts[path] = f"yours stays, and so does your {beside(path).rpartition('/')[2]}"
    for path in sorted(rows.keys() - wanted.keys() - planner.placed, reverse=True):
        if selector.takes(path, is_folder=rows[path].content == FOLDER):
            planner.drop(path)
    for path in local.added:
        if path not in rows:
            planner.evict(path, look(path, None))
    planner.plan.drops.sort(key=lambda step: step.path, reverse=True)
    return planner.plan


class _Planner:
    def __init__(
        self,
        rows: Mapping[str, Row],
        look: Callable[[str, Wanted | None], Found | None],
        mode: Mode,
        local: LocalChanges,
    ) -> None:
        self._rows = rows
        self._look = look
        self._mode = mode
        self._local = local
        self.plan = Plan()
        self.placed: set[str] = set()

    def want(self, path: str, new: Wanted) -> bool:
        """Plan that a path gets a content. Return False if something of the user stays there."""
        row = self._rows.get(path)
        is_as_before = row is not None and (row.content, row.executable) == (new.content, new.executable)
        if not (self._mode is Mode.FOLLOW and row and is_as_before and row.listing is Listing.LISTED):
            found = self._look(path, new)
            if found is None:
                self.plan.puts.append(Step(path, new))
            elif found.content == new.content:
                self.plan.keeps.append(Step(path, new, found))
            elif row is not None and found.content == row.content == FOLDER:
                self.plan.puts.append(Step(path, new))  # the drops empty it, unless the user has added a file
                self.plan.drops.append(Step(path, None, found))
            elif row is not None and found.content == row.content:
                self.plan.puts.append(
                    Step(path, new, found, Reason.REPLACED if is_file(new.content) else Reason.DROPPED)
                )
            elif self._mode is Mode.FOLLOW or self._keeps_changing(path):
                return False
            else:
                self.plan.puts.append(Step(path, new, Found(OTHER, found.signature), Reason.CHANGED))
        self.placed.add(path)
        return True

    def settle(self, path: str, new: Wanted) -> bool:
        """Return whether the user has deleted the group's side of a conflict. Their file is then a change of that one."""
        row = self._rows.get(beside(path))
        if row is None or row.content != new.content or self._look(beside(path), None) is not None:
            return False
        self.plan.settled[path] = replace(row, status=Status.CHANGED)
        return True

    def drop(self, path: str) -> None:
        """Plan the end of something that the version does not have. A change of the user stays, except in a mirror."""
        found = self._look(path, None)
        if found is not None and found.content == self._rows[path].content:
            self.plan.drops.append(Step(path, None, found, Reason.DROPPED))
        elif self._mode is not Mode.MIRROR or not self.evict(path, found):
            self.plan.forgotten.append(path)

    def evict(self, path: str, found: Found | None) -> bool:
        """Plan that something of the user leaves a mirror. Return whether it does."""
        if found is None:
            return False
        if found.content == FOLDER:  # the other drops empty it
            self.plan.drops.append(Step(path, None, found))
        elif self._keeps_changing(path):
            self.plan.conflicts[path] = _KEEPS_CHANGING
            return False
        else:
            self.plan.drops.append(Step(path, None, Found(OTHER, found.signature), Reason.CHANGED))
        return True

    def _keeps_changing(self, path: str) -> bool:
        return self._local.trashed(path) >= CHANGES_MAX
