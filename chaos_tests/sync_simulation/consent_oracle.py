"""Judges what a folder may publish after a time in which it could not. It knows only what the users have done.

The users work in the directory `LIFE`, which the other oracle leaves to this one. A *gap* is a time in which one
folder does not publish, while a colleague may go on working. The user's changes in the gap are *writes*, which put
content at a path, and *deletions*, after which some of the group's content is nowhere in the folder.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Final

from .device import Device
from .files import DIRECTORY, Tree, describe, edits_in, is_within
from .trace import Trace

LIFE: Final = "life"
_CONFLICT_MARKER: Final = ".conflict-"


class ConsentOracle:
    """Follows one gap at a time. Between two gaps, it checks nothing."""

    def __init__(self, trace: Trace) -> None:
        self._fail = trace.fail
        self._device: Device | None = None

    def begin(self, device: Device, head: Tree, within: str = LIFE) -> None:
        """Begin a gap of a device that has the head. The gap concerns only the paths `within` a directory."""
        self._device, self._directory = device, within
        self._before = self._after = self._part_of(
            head
        )  # The device's files before the gap, and after its last edit.
        self._is_alone = True  # The colleague has changed nothing.
        self._in_group = edits_in(
            self._before
        )  # The content that the colleague has neither replaced nor deleted.
        self._paths: defaultdict[int, set[str]] = defaultdict(set)  # Where the group has had each content.
        self._written: set[int] = set()  # The content that the user has saved in the gap.
        self._discarded: set[int] = set()  # The content that the user's edits have removed from the folder.
        self._allows_writes = self._allows_deletions = self._restores_files = False
        self._note_paths(self._before)

    # --- Actions of users, as `Users` reports them ---

    def edited(self, device: Device, before: Tree, after: Tree) -> None:
        if self._device is None:
            return
        before, after = self._part_of(before), self._part_of(after)
        saved, removed = edits_in(after) - edits_in(before), edits_in(before) - edits_in(after)
        if device is self._device:
            self._written |= saved
            self._discarded |= removed
            self._after = after
        else:
            self._is_alone = False
            self._in_group = (self._in_group | saved) - removed
            self._note_paths(after)

    def renamed(self, device: Device, source: str, target: str) -> None:
        """Ignore a rename, because `edited` sees its effect."""

    def check_disk(self, device: Device, tree: Tree) -> None:
        """Accept any state of a disk, because consent concerns only the versions."""

    def consent(self, *, to_deletions: bool) -> None:
        """Record that the user has agreed to publish the writes, and perhaps the deletions too."""
        self._allows_writes = True
        self._allows_deletions |= to_deletions

    def add_again(self, *, allows_deletions: bool) -> None:
        """Record a `sync add`. A file whose name a directory has taken then comes back, whatever the user answers."""
        self.consent(to_deletions=allows_deletions)
        self._restores_files = not allows_deletions

    def _part_of(self, tree: Tree) -> Tree:
        return {path: entry for path, entry in tree.items() if is_within(path, self._directory)}

    def _note_paths(self, tree: Tree) -> None:
        for path, entry in tree.items():
            self._paths[entry.edit].add(path)

    # --- Properties ---

    def check_version(self, label: str, author: str, previous: Tree, tree: Tree) -> None:
        """Check a version at the moment at which it is published. `previous` is the version that it builds on."""
        if self._device is None:
            return
        tree = self._part_of(tree)
        if not self._allows_writes:
            is_changed = self._is_alone and tree != self._before
            if is_changed or self._written & edits_in(tree):
                self._fail("published without consent", f"{label} has {describe(tree)}")
        deleted = self._protected() & self._discarded
        missing = (deleted & edits_in(self._part_of(previous))) - edits_in(tree)
        if missing and author == self._device.name:
            self._fail("deleted without consent", f"{label} lacks #{min(missing)}")

    def end(self, head: Tree) -> None:
        """Check the version on which the devices have converged."""
        tree = self._part_of(head)
        required = self._protected() | (self._written - self._discarded if self._allows_writes else set())
        if missing := required - edits_in(tree):
            self._fail("lost edit", f"#{min(missing)} after a gap")
        is_exact = self._allows_deletions and not (self._restores_files and self._has_replaced_file())
        if self._is_alone and is_exact and tree != self._after:
            self._fail("undone change", f"the group has {describe(tree)} instead of {describe(self._after)}")
        if self._is_alone and self._allows_writes and not self._has_name_clash():
            files = {path: entry for path, entry in self._after.items() if entry != DIRECTORY}
            if not files.items() <= tree.items():
                self._fail(
                    "undone change", f"the group has {describe(tree)}, but not all of {describe(files)}"
                )
            if any(
                _CONFLICT_MARKER in path for path in tree.keys() - self._before.keys() - self._after.keys()
            ):
                self._fail("false conflict", describe(tree))
            counts, expected = (Counter(entry.edit for entry in one.values()) for one in (tree, files))
            if any(counts[edit] > count for edit, count in (expected | self._counts_before()).items()):
                self._fail("old content returned", f"a moved file is in {describe(tree)} twice")
        self._device = None

    def _counts_before(self) -> Counter[int]:
        return Counter(entry.edit for entry in self._before.values() if entry != DIRECTORY)

    def _protected(self) -> set[int]:
        """Return the group's content that no change with consent has replaced or deleted."""
        if self._allows_deletions:
            return self._in_group - self._discarded
        if not self._allows_writes:
            return self._in_group
        files = {path for path, entry in self._after.items() if entry != DIRECTORY}
        return self._in_group - {edit for edit in self._discarded if self._paths[edit] & files}

    def _has_replaced_file(self) -> bool:
        return any(
            entry != DIRECTORY and self._after.get(path) == DIRECTORY for path, entry in self._before.items()
        )

    def _has_name_clash(self) -> bool:
        """Whether a path that comes back may need a name that the user has given to an entry of the other kind."""
        return any(
            (entry == DIRECTORY) != (self._after[path] == DIRECTORY)
            for path, entry in self._before.items()
            if path in self._after
        )
