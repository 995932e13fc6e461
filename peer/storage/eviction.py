"""The history store's policy: which old versions it takes, and which it gives up first. This module does no I/O.

Entries are passed oldest first. The versions of one file have the same `TrashRow.file_key`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final, NamedTuple

from peer.storage.rows import FileKey, TrashRow

# The most entries besides those of `KeptVersion`s. This bounds the time and memory that a collection takes.
ENTRIES_MAX: Final = 100_000
LATEST_VERSIONS: Final = 2  # Of each share: the current version, and the one that a rollback needs.
LOW_WATERMARK: Final = 0.9  # A full store shrinks to this part of its budget, so that collections are rare.


class KeptVersion(NamedTuple):
    """The snapshots of a version that was tagged here or shared by hand. They are kept or given up together."""

    share: tuple[str, int]  # The group and the share id.
    pages: Sequence[Sequence[TrashRow]]  # For each page of its manifest. Versions share these lists.
    is_tagged: bool
    is_complete: bool  # Every file has a snapshot.


class Limits(NamedTuple):
    """How large the store may be, in bytes. Tagged versions count only towards `disk_bytes`."""

    disk_bytes: float  # What the disk has space for.
    budget_bytes: float = math.inf
    # What the versions that were shared by hand may take. The latest ones of each share may take more.
    by_hand_bytes: float = math.inf
    is_by_hand_extra: bool = False  # Those versions do not count towards the budget.


@dataclass(eq=False)
class EvictionPlan:
    """Chooses the entries that stay. `_parts` returns the disk usage of each part of an entry, by name."""

    _parts: Callable[[TrashRow], Mapping[str, int]]
    _limits: Limits
    _new: Container[TrashRow]  # The entries that are not stored yet.

    def __post_init__(self) -> None:
        self.rows: set[TrashRow] = set()
        self.used_bytes = 0
        self.extra_bytes = 0  # The part of `used_bytes` that does not count towards the budget.
        self._names: set[str] = set()

    def choose(
        self,
        rows: Sequence[TrashRow],
        protected: Iterable[TrashRow],
        versions: Sequence[KeptVersion],
        current: Container[bytes],
    ) -> None:
        """Take the `protected` rows, the `versions`, which are newest first, and the most valuable other rows."""
        tagged = [version for version in versions if version.is_tagged]
        self._take(row for version in tagged for row in self._untaken(version) if row not in self._new)
        self.extra_bytes = self.used_bytes
        self._take(protected)
        before = self.used_bytes
        for version in tagged:
            self._take(self._untaken(version), self._limits.disk_bytes)
        self.extra_bytes += self.used_bytes - before
        before = self.used_bytes
        self._take_by_hand([version for version in versions if not version.is_tagged])
        if self._limits.is_by_hand_extra:
            self.extra_bytes += self.used_bytes - before
        self._take_others([row for row in rows if row not in self.rows], rows, current)

    def _take_by_hand(self, versions: Sequence[KeptVersion]) -> None:
        limits = self._limits
        latest: list[KeptVersion] = []
        earlier: list[KeptVersion] = []
        counts: Counter[tuple[str, int]] = Counter()
        for version in versions:
            counts[version.share] += version.is_complete
            is_latest = version.is_complete and counts[version.share] <= LATEST_VERSIONS
            (latest if is_latest else earlier).append(version)
        # If only one of the two fits, a copy of the files that are still on the disk must not replace the other.
        latest.sort(key=lambda version: any(row in self._new for row in self._untaken(version)))
        latest_bytes = math.inf if limits.is_by_hand_extra else limits.budget_bytes
        for chosen, limit_bytes in ((latest, latest_bytes), (earlier, limits.by_hand_bytes)):
            for version in chosen:
                self._take(self._untaken(version), min(limits.disk_bytes, self.extra_bytes + limit_bytes))

    def _take_others(
        self, others: Iterable[TrashRow], rows: Sequence[TrashRow], current: Container[bytes]
    ) -> None:
        limits = self._limits
        # Other files may fill the disk for a moment. New entries then wait, unless they replace dispensable ones.
        is_disk_short = limits.disk_bytes < self.extra_bytes + limits.budget_bytes
        candidates = {
            row for row in others if row not in self._new or row.size_bytes <= limits.budget_bytes / 2
        }
        ranked = [row for row in most_valuable_first(rows, current) if row in candidates]
        if is_disk_short and self._new:
            states = Counter(row.file_key for row in rows)
            unchanged = {row for row in ranked if row.content in current and states[row.file_key] == 1}
            ranked.sort(key=lambda row: row in self._new or row in unchanged or not row.is_retained)
        ranked.sort(key=lambda row: row.is_spare)
        low_bytes = min(limits.disk_bytes, self.extra_bytes + limits.budget_bytes * LOW_WATERMARK)
        del ranked[ENTRIES_MAX:]
        for row in ranked:
            self._take([row], low_bytes)
        # The watermark alone is no reason to evict anything.
        stored = (row for row in ranked if row not in self._new and row not in self.rows)
        self._take(stored, min(limits.disk_bytes, self.extra_bytes + limits.budget_bytes))

    def _untaken(self, version: KeptVersion) -> Iterable[TrashRow]:
        return chain.from_iterable(page for page in version.pages if not self.rows.issuperset(page))

    def _take(self, rows: Iterable[TrashRow], limit_bytes: float = math.inf) -> None:
        """Take all of these rows, or none if that would exceed the limit."""
        listed = list(rows)
        added = {
            name: size for row in listed for name, size in self._parts(row).items() if name not in self._names
        }
        if self.used_bytes + (added_bytes := sum(added.values())) <= limit_bytes or not added_bytes:
            self.rows.update(listed)
            self._names.update(added)
            self.used_bytes += added_bytes


def most_valuable_first(rows: Sequence[TrashRow], current: Container[bytes]) -> list[TrashRow]:
    """Order entries so that the last is evicted first. `current` has the hashes of the files in working copies.

    The files take turns, so that one file's versions cannot displace the only version of another:

    1. each file's newest earlier state, starting with the files that have no other;
    2. the current state of those files, which their next save would destroy;
    3. each file's oldest state, which precedes any flood of saves, and then the others from new to old;
    4. the current state of the files that have never changed, from new to old;
    5. content that no retained version needs, in the same order.
    """
    by_file: dict[object, list[TrashRow]] = {}
    for row in reversed(rows):
        by_file.setdefault((row.file_key, row.is_retained), []).append(row)
    ranks = {}
    for versions in by_file.values():
        # The snapshots of an unfinished publish, which have no version yet, are of current files too.
        states = dict.fromkeys(
            row.content
            for row in versions
            if not row.is_snapshot or (row.version and row.content not in current)
        )
        turns = {content: turn for turn, content in enumerate(states, 2)}
        if states:
            turns |= {next(reversed(states)): 2, next(iter(states)): 0}
        for row in versions:
            turn = turns.get(row.content, 1 if states else ENTRIES_MAX)
            # The time of a snapshot must not rank an unchanged file, or each attempt to take one would evict another.
            age = -row.mtime_ns if turn == ENTRIES_MAX else -row.trashed_at
            ranks[row.stored] = not row.is_retained, turn, len(states), age, row.path
    return sorted(rows, key=lambda row: ranks[row.stored])


def unabsorbable_rows(
    rows: Sequence[TrashRow], absorbed: dict[FileKey, int], bytes_max: int
) -> set[TrashRow]:
    """Return the last states of files that stay in the trash, because such states would take more than `bytes_max`.

    Otherwise the files of a large deletion would evict one another, although their own disk has space for them.
    A file has a last state for each `TrashReason`, so another member's version never takes the place of the user's.
    `absorbed` has the size of each file that the store has absorbed already, and is modified.
    """
    remaining_bytes, whole = bytes_max - sum(absorbed.values()), set()
    for row in {(row.file_key, row.reason): row for row in rows}.values():
        added_bytes = max(0, row.size_bytes - absorbed.get(row.file_key, 0))
        if added_bytes > remaining_bytes or len(absorbed) > ENTRIES_MAX // 2:
            whole.add(row)
        else:
            absorbed[row.file_key] = absorbed.get(row.file_key, 0) + added_bytes
            remaining_bytes -= added_bytes
    return whole
