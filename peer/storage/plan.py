"""Plans an update: computes the steps that bring a working copy to a given version. This module does no I/O.

The plan is a three-way comparison of the target version (`Wanted`), the last synced state (the index rows),
and the current disk contents (`Found`). Downloads, `--replace`, folder sync and mirrors differ only in their
`Mode`. `Updater` executes the plan.

All paths are relative to the working copy's parent folder, so they start with the working copy's name.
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

OTHER: Final = b"other"  # The `content` of an entry that matches neither the version nor its index row.
_CONFLICT_SUFFIX: Final = ".conflict"
# Once a path has this many local changes in the trash, a mirror stops reverting it. Otherwise a program that
# keeps writing the file would fill the disk.
CHANGES_MAX: Final = 5
_KEEPS_CHANGING: Final = (
    f"it keeps being changed locally, and is not reverted while the trash has {CHANGES_MAX} earlier changes of it; "
    "stop the program that writes it and empty the trash, or skip it with --exclude"
)


class Wanted(Struct, frozen=True, gc=False):
    """A file, link or folder of the target version. For a file, `number` is its index in the manifest."""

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
    """What is currently on disk at a path."""

    content: bytes
    signature: Signature


class Step(Struct, frozen=True, gc=False):
    """One change: put `new` at `path`, or clear the path if `new` is None. An `old` entry goes to the trash."""

    path: str
    new: Wanted | None
    old: Found | None = None
    reason: Reason = Reason.REPLACED


class LocalChanges(Struct, frozen=True):
    """Extra planner input for a mirror.

    `added` holds the untracked paths on disk. `trashed(path)` counts the local changes of a path in the
    trash.
    """

    added: Collection[str] = ()
    trashed: Callable[[str], int] = lambda _: 0


_NO_CHANGES: Final = LocalChanges()


class Plan(Struct):
    """The steps of one update. Drops are executed before puts."""

    drops: list[Step] = []  # Removals, children before parents.
    puts: list[Step] = []  # Creations and replacements, parents before children.
    keeps: list[Step] = []  # The content is already on disk, so only the row and mode may change.
    forgotten: list[str] = []  # Paths whose rows are deleted without touching the disk.
    settled: dict[str, Row] = {}  # New rows for conflicts that the user resolved by keeping the local file.
    conflicts: dict[str, str] = {}  # A user-facing explanation for each conflicting path.

    @property
    def obstacles(self) -> list[str]:
        """The paths at which something would be replaced or removed."""
        return [step.path for step in (*self.drops, *self.puts) if step.old and step.old.content != FOLDER]

    @property
    def new_bytes(self) -> int:
        """The estimated disk usage of the new files."""
        return sum(disk_bytes(step.new.size_bytes) for step in self.puts if step.new)


class Selector:
    """Matches paths against the patterns of a `Selection`. Raises TrimaranError for an invalid pattern."""

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._only, self._exclude = Patterns(selection.only), Patterns(selection.exclude)

    def takes(self, path: str, *, is_folder: bool = False) -> bool:
        """Whether a path is selected: it matches `only`, if given, and is not excluded."""
        selection = self._selection
        if not selection.only and not selection.exclude:
            return True
        relative = path if selection.has_name else path.partition("/")[2]
        is_included = not selection.only or self._only.match(relative, is_folder=is_folder)
        return is_included and not self.excludes(path, is_folder=is_folder)

    def excludes(self, path: str, *, is_folder: bool = False) -> bool:
        return self._exclude.match(
            path if self._selection.has_name else path.partition("/")[2], is_folder=is_folder
        )


def wanted_of(manifest: Manifest, top: str, selector: Selector) -> dict[str, Wanted]:
    """Return the selected entries of a version by path, for a working copy named `top`."""
    if manifest.kind == "file":
        return {top: Wanted(manifest.files[0].file_hash, manifest.files[0], 0)}
    folder = Wanted(FOLDER)
    wanted = {
        f"{top}/{entry.path}": Wanted(entry.file_hash, entry, number)
        for number, entry in enumerate(manifest.files)
    }
    wanted |= {f"{top}/{link.path}": Wanted(link_content(link.target)) for link in manifest.links}
    wanted |= {f"{top}/{path}": folder for path in manifest.empty_folders}
    all_entries = wanted or {top: folder}
    wanted = {
        path: item for path, item in all_entries.items() if selector.takes(path, is_folder=item is folder)
    }
    if manifest.links and len(wanted) < len(all_entries):
        _add_link_targets(wanted, all_entries, selector)
    return wanted | dict.fromkeys(with_folders({path.rpartition("/")[0] for path in wanted}), folder)


def _add_link_targets(
    wanted: dict[str, Wanted], all_entries: Mapping[str, Wanted], selector: Selector
) -> None:
    """Add the targets of the selected symlinks to `wanted`, transitively, unless they are excluded."""
    paths, seen = sorted(all_entries), set()
    pending_links = [path for path, item in wanted.items() if link_target(item.content)]
    while pending_links:
        link = pending_links.pop()
        target = posixpath.normpath(f"{link}/../{link_target(all_entries[link].content)}")
        if target not in seen:
            seen.add(target)
            # "0" is the character after "/". The target's ancestors are included, because they may be links
            # too.
            below = paths[bisect_left(paths, f"{target}/") : bisect_left(paths, f"{target}0")]
            for path in (*with_folders([target]), *below):
                if path in all_entries and path not in wanted and not selector.excludes(path):
                    wanted[path] = all_entries[path]
                    if link_target(all_entries[path].content):
                        pending_links.append(path)


def plan_history(wanted: Mapping[str, Wanted], held: Container[bytes]) -> Plan:
    """Return a plan that fetches each non-empty file of a version once, unless its hash is in `held`."""
    by_content = {item.content: Step(path, item) for path, item in wanted.items() if item.size_bytes}
    return Plan(puts=[step for content, step in by_content.items() if content not in held])


def conflict_copy_path(path: str) -> str:
    """Return the path of the conflict copy, which holds the group's version: `notes.conflict.txt` for
    `notes.txt`.
    """
    folder, slash, name = path.rpartition("/")
    stem, dot, extension = name.rpartition(".")
    if not stem or len(extension.encode()) > PART_BYTES_MAX // 2:
        stem, dot, extension = name, "", ""
    suffix = f"{_CONFLICT_SUFFIX}{dot}{extension}"
    stem_bytes_max = PART_BYTES_MAX - len(suffix.encode())
    stem = stem.encode()[:stem_bytes_max].decode(errors="ignore")
    return f"{folder}{slash}{stem}{suffix}"


def conflict_message(path: str) -> str:
    """Return the message for a conflict in which the group's version was saved as a conflict copy."""
    return f"yours stays; the group's is {conflict_copy_path(path).rpartition('/')[2]}"


def make_plan(
    wanted: Mapping[str, Wanted],
    rows: Mapping[str, Row],
    look: Callable[[str, Wanted | None], Found | None],
    mode: Mode,
    selector: Selector,
    unstorable: Collection[str] = (),
    local: LocalChanges = _NO_CHANGES,
) -> Plan:
    """Compute the plan that turns the disk contents into `wanted`.

    `look(path, wanted)` returns what is on disk, with the content of `wanted`, of the path's row, or `OTHER`.
    `unstorable` holds paths whose names collide on this file system.

    A synced folder inspects only the paths that the group changed, so a local edit or deletion persists until
    the group changes the same file.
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
        elif conflict_copy_path(path) not in wanted and planner.settle(path, new):
            continue
        elif conflict_copy_path(path) not in wanted and planner.want(conflict_copy_path(path), new):
            planner.plan.conflicts[path] = conflict_message(path)
        else:
            planner.plan.conflicts[path] = (
                f"yours stays, and so does your {conflict_copy_path(path).rpartition('/')[2]}"
            )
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
        self._inspect = look
        self._mode = mode
        self._local = local
        self.plan = Plan()
        self.placed: set[str] = set()

    def want(self, path: str, new: Wanted) -> bool:
        """Plan to put `new` at a path. Return False if a local change must stay there instead."""
        row = self._rows.get(path)
        matches_row = row is not None and (row.content, row.executable) == (new.content, new.executable)
        is_synced = row is not None and matches_row and row.listing is Listing.LISTED
        if not (self._mode is Mode.FOLLOW and is_synced):
            found = self._inspect(path, new)
            if found is None:
                self.plan.puts.append(Step(path, new))
            elif found.content == new.content:
                self.plan.keeps.append(Step(path, new, found))
            elif row is not None and found.content == row.content == FOLDER:
                # The drops empty the folder first, unless the user has added a file to it.
                self.plan.puts.append(Step(path, new))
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
        """Resolve a conflict if the user has deleted its conflict copy, and return whether that is the case.

        The local file then counts as a modification of the group's version.
        """
        row = self._rows.get(conflict_copy_path(path))
        if (
            row is None
            or row.content != new.content
            or self._inspect(conflict_copy_path(path), None) is not None
        ):
            return False
        self.plan.settled[path] = replace(row, status=Status.CHANGED)
        return True

    def drop(self, path: str) -> None:
        """Plan to remove a path that the version no longer has. A local change is kept, except in a mirror."""
        found = self._inspect(path, None)
        if found is not None and found.content == self._rows[path].content:
            self.plan.drops.append(Step(path, None, found, Reason.DROPPED))
        elif self._mode is not Mode.MIRROR or not self.evict(path, found):
            self.plan.forgotten.append(path)

    def evict(self, path: str, found: Found | None) -> bool:
        """Plan to remove a locally added or modified entry from a mirror. Return whether it will be removed."""
        if found is None:
            return False
        if found.content == FOLDER:  # Other drops empty the folder first.
            self.plan.drops.append(Step(path, None, found))
        elif self._keeps_changing(path):
            self.plan.conflicts[path] = _KEEPS_CHANGING
            return False
        else:
            self.plan.drops.append(Step(path, None, Found(OTHER, found.signature), Reason.CHANGED))
        return True

    def _keeps_changing(self, path: str) -> bool:
        return self._local.trashed(path) >= CHANGES_MAX
