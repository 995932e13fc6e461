"""The results of scanning a working copy, and which of its changes have settled.

A change has *settled* when its file has looked the same for `Timings.settle_seconds`. Until then the path is
*busy*, and is published only after the folder's busy timeout.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterable, Set
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from peer.home.holds import Holds
from peer.home.records import PathIssue
from peer.paths import covering_path, with_ancestors
from peer.storage.ignores import is_rule_file
from peer.storage.rows import Row, RowChanges, Signature
from peer.storage.tree_walk import ScannedFile
from peer.sync.planning.situation import DiskState, Presence
from trimaran.tasks import assert_on_event_loop

# What is now at a changed path: a file or link, `FOLDER_ROW` for a directory, or None if it was deleted.
# Modes that do not publish use None for every change.
type Change = ScannedFile | Row | None
# The fields of `Observation` that a partial scan fills in only for its own subtrees.
_BY_PATH: Final = (
    "modified",
    "changes",
    "added",
    "conflicts",
    "issues",
    "ignored",
    "unselected",
    "held",
    "stale",
    "hashed",
)


class Observation(Struct):
    """The result of one scan. Paths are those of the index."""

    presence: Presence = Presence.PRESENT
    modified: dict[str, Row] = {}  # The rows whose files are changed or gone.
    changes: dict[str, Change] = {}  # The paths to publish or revert. It is empty outside synced folders.
    added: dict[str, None] = {}  # The untracked paths of a receive-only folder.
    # The untracked paths of a download, which is always scanned whole. They are only reported, and affect no update.
    extras: dict[str, None] = {}
    conflicts: dict[str, None] = {}  # The conflict copies. Dictionaries with None values serve as sets here.
    issues: dict[str, PathIssue] = {}  # The paths that cannot be published, and why.
    ignored: dict[str, PathIssue] = {}  # The paths that are left out on purpose.
    unselected: dict[str, None] = {}  # The new and edited files that only the selection keeps on this device.
    held: dict[str, Change] = {}  # The changes that `WorkingCopy.held` or a `Hold` covers.
    holds: Holds | None = None  # The new record of what stays on this device, if it has changed.
    stale: RowChanges = {}  # The differences that are not edits, with the rows that would describe the disk.
    # New values for `WorkingCopy.unscanned` and `leftovers`, if they have changed.
    remembered: tuple[frozenset[str], frozenset[str]] | None = None
    row_updates: dict[str, Row] = {}  # New statuses and signatures for the index.
    # The signature and ctime of files that have their row's size but other content, so that they are not hashed
    # again while they look the same.
    hashed: dict[str, tuple[Signature, int]] = {}
    has_unread: bool = False  # Some file must be hashed, and the scan was not allowed to.

    @property
    def deleted_paths(self) -> set[str]:
        """The deletions that wait to be published, whether or not they have settled."""
        return {path for path, change in self.changes.items() if change is None}

    def mentions(self, path: str) -> bool:
        """Whether the path was found to be changed, untracked or left out."""
        return any(path in getattr(self, name) for name in _BY_PATH)

    def sources_of(self, paths: Iterable[str]) -> set[str]:
        """Return the deletions that must wait for these changes, because they are the other halves of moves."""
        inodes = {
            file.signature.inode for file in map(self.changes.get, paths) if isinstance(file, ScannedFile)
        }
        deleted = self.deleted_paths
        moved = (
            path for path in deleted & self.modified.keys() if self.modified[path].signature.inode in inodes
        )
        return deleted.intersection(with_ancestors(moved))

    def targets_of(self, paths: Iterable[str]) -> set[str]:
        """Return the changes that must wait for the deletions among these, because they are the other halves of moves."""
        deleted = (path for path in paths if self.changes[path] is None and path in self.modified)
        if not (inodes := {self.modified[path].signature.inode for path in deleted} - {0}):
            return set()
        files = ((path, file) for path, file in self.changes.items() if isinstance(file, ScannedFile))
        moved = (path for path, file in files if file.signature.inode in inodes)
        return self.changes.keys() & with_ancestors(moved)

    def outside(self, subtrees: Set[str] | None) -> Observation:
        """Return what was found outside these subtrees. None stands for everything."""
        if subtrees is None:
            return Observation()

        def remainder[T](found: dict[str, T]) -> dict[str, T]:
            return {path: value for path, value in found.items() if not covering_path(path, subtrees)}

        return replace(self, **{name: remainder(getattr(self, name)) for name in _BY_PATH})

    def completed_by(self, earlier: Observation, scanned: Set[str]) -> Observation:
        """Complete the observation of the `scanned` subtrees with what an earlier one found elsewhere."""
        rest = earlier.outside(scanned)
        return replace(self, **{name: getattr(rest, name) | getattr(self, name) for name in _BY_PATH})


class _Timing(Struct):
    """When a changed path was first seen changed, and first seen as it looks now. The times are monotonic."""

    since: float
    stable_since: float
    left_out_since: float = math.inf  # When a publish first left it out because of a conflict.


def _age_seconds(change: Change) -> float:
    """Return the time since a change was made, or 0 if that is unknown."""
    return max(0.0, time.time() - change.ctime_ns / 1e9) if isinstance(change, ScannedFile) else 0.0


@dataclass
class LocalState:
    """What the scans have found out about one working copy."""

    # The latest result, including changes that have not settled.
    observation: Observation = field(default_factory=Observation)
    disk: DiskState = field(default_factory=DiskState)  # The summary that the planner sees.
    # Paths that stayed busy past the timeout, such as logs. They no longer mark versions as busy.
    unsettled: set[str] = field(default_factory=set)
    # The hashes of changes that are not published yet.
    hashes: dict[str, tuple[ScannedFile, Row]] = field(default_factory=dict)
    # The paths that the next scan must cover although no event reports them, such as those of a replayed journal.
    unreported: set[str] = field(default_factory=set)
    scanned_at: float = -math.inf  # The monotonic time at which the last full scan began.
    # Whether no partial scan has followed that scan, and it found neither changes nor issues.
    is_quiet: bool = False
    asked_at: float = -math.inf  # The monotonic time at which the loss guard last held changes.
    _timings: dict[str, _Timing] = field(default_factory=dict)

    @property
    def changed_files(self) -> dict[str, Signature]:
        """The new and edited regular files that wait to be published, whether or not they have settled."""
        return {
            path: change.signature
            for path, change in self.observation.changes.items()
            if isinstance(change, ScannedFile) and change.target is None
        }

    def record(
        self,
        found: Observation,
        now: float,
        settle_seconds: float,
        busy_timeout_seconds: float,
        debounce_seconds: float = 0.0,
    ) -> None:
        """Store a complete observation, and split its changes into `disk.changes` and `disk.busy`.

        A change is ready if it has looked the same for `settle_seconds`, or has kept changing for
        `busy_timeout_seconds`. Ready changes may still be delayed to keep related changes in one version.
        `now` is monotonic. Up to `debounce_seconds` before it count too, if a file's ctime shows no change in them.
        """
        assert_on_event_loop()
        before, self.observation = (
            self.observation,
            replace(found, row_updates={}, remembered=None, holds=None, has_unread=False),
        )
        timings = {path: self._timings.get(path) or _Timing(now, now) for path in found.changes}
        for path, change in found.changes.items():
            if before.changes.get(path) != change:
                # The limit keeps a coarse or remote clock from shortening the settling time by more.
                timings[path].stable_since = now - min(_age_seconds(change), debounce_seconds)
        self._timings = timings
        quiet = {path for path, timing in timings.items() if now - timing.stable_since >= settle_seconds}
        overdue = {
            path for path in timings.keys() - quiet if now - timings[path].since >= busy_timeout_seconds
        }
        self.unsettled = (self.unsettled - quiet) | overdue
        ready = quiet | overdue
        # Changes that belong together, such as the two halves of a rename, settle at slightly different
        # times.
        if len(ready) < len(timings) and all(
            now - timings[path].since < 2 * settle_seconds for path in ready
        ):
            ready = set()
        # A slow `rm -r` is judged as a whole, so that the loss guard can hold all of it.
        if any(found.changes[path] is None for path in timings.keys() - ready):
            ready = {path for path in ready if found.changes[path] is not None}
        ready -= found.sources_of(timings.keys() - ready)
        targets = found.targets_of(timings.keys() - ready)
        ready -= {path for path in targets if now - timings[path].since < busy_timeout_seconds}
        is_same = (ready, found.presence) == (set(self.disk.changes), self.disk.presence) and all(
            before.changes.get(path) == found.changes[path] for path in ready
        )
        self.disk = DiskState(
            presence=found.presence,
            changes=ready,
            added=found.added.keys(),
            busy=timings.keys() - ready,
            issues=found.issues,
            has_stale_paths=bool(found.stale),
            serial=self.disk.serial + (not is_same),
        )

    def note_scan(self, found: Observation, started_at: float | None) -> None:
        """Note when a full scan began, or that a partial one has run if `started_at` is None."""
        is_away = found.presence is Presence.AWAY  # A disk returns without an event.
        self.is_quiet = started_at is not None and not (found.changes or found.issues or is_away)
        if started_at is not None:
            self.scanned_at = started_at

    def forget_published(self, rows: RowChanges) -> list[str]:
        """Drop the new paths that these saved rows describe exactly, and return the others, which need a scan."""
        assert_on_event_loop()
        changes, remaining = dict(self.observation.changes), []
        for path, row in rows.items():
            change = changes.get(path)
            if isinstance(change, ScannedFile) and row is not None:
                is_exact = (change.signature, change.ctime_ns) == (row.signature, row.ctime_ns)
            else:
                is_exact = row is not None and change == row
            if (
                is_exact
                and path in self.disk.changes
                and path not in self.observation.modified
                and not is_rule_file(path)
            ):
                del changes[path]
            else:
                remaining.append(path)
        self.observation = replace(self.observation, changes=changes)
        self.disk = replace(self.disk, changes=changes.keys() & self.disk.changes)
        return remaining

    def next_check_at(self, now: float, settle_seconds: float) -> float:
        """Return the monotonic time at which to scan the busy paths again. `disk.busy` must not be empty.

        That is when all of them may have settled, or earlier if `record` stops delaying one of them for the
        others.
        """
        timings = [self._timings[path] for path in self.disk.busy]
        all_settled_at = max(timing.stable_since for timing in timings) + settle_seconds
        deadlines = (timing.since + 2 * settle_seconds for timing in timings)
        return min(all_settled_at, min((at for at in deadlines if at > now), default=all_settled_at))

    def busy_seconds(self, now: float) -> dict[str, float]:
        """Return for how long each path that should mark a version as busy has been changing."""
        return {
            path: now - self._timings[path].since for path in self.disk.busy if path not in self.unsettled
        }

    def restart_timeouts(self, paths: Collection[str], now: float) -> None:
        """Publish these overdue paths again only after another timeout."""
        for path in self._timings.keys() & paths:
            self._timings[path].since, self._timings[path].left_out_since = now, math.inf

    def note_left_out(self, paths: Collection[str], now: float) -> None:
        for path in self._timings.keys() & paths:
            self._timings[path].left_out_since = min(self._timings[path].left_out_since, now)

    def left_out_before(self, moment: float) -> set[str]:
        """Return the changed paths that every publish has left out since before this monotonic time."""
        return {path for path, timing in self._timings.items() if timing.left_out_since < moment}

    def assume_settled(self, now: float, settle_seconds: float) -> None:
        """Treat the known changes as settled, because the user has just asked to publish them."""
        for timing in self._timings.values():
            timing.stable_since = now - settle_seconds
