"""The publisher's half of the retention policy: finds the versions of a folder that no file's history needs.

The trackers see no paths, so they rely on the author to say which recent versions are redundant.

A version is *needed* if it wrote one of the latest `STATES_RETAINED` states of any file, if it made one of a file's latest
deletions, or if it wrote the state that such a deletion removed. In any case of doubt, it is needed too.
docs/design/sync.md has the reasons.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Final

from cluster.api import types as t
from peer.manifest import Manifest
from state_machine import limits

STATES_RETAINED: Final = 4  # Of each file, including its current state. As many of its deletions are kept.
# A version that changes more is always needed. This bounds the time of a publish, and the size of the cache.
CHANGED_PAGES_MAX: Final = 32
CHANGED_PATHS_MAX: Final = 1_000


class _MissingManifestError(Exception):
    """A manifest has not arrived yet. Unlike a result, an exception is not cached."""


class Retention:
    """Compares consecutive versions, with an LRU cache. `load` returns a saved manifest by its id, or None."""

    def __init__(self, load: Callable[[str], Manifest | None]) -> None:
        self._load = load
        self._changes = lru_cache(4 * limits.HISTORY_PER_FILE_MAX)(self._compare)

    def redundant_stamps(self, history: Sequence[t.FileView]) -> tuple[int, ...]:
        """Return the stamps of the versions that are provably not needed. `history` is oldest first. Blocks."""
        # These describe the versions after the one that the loop examines.
        writes: Counter[int] = Counter()
        deletions: Counter[int] = Counter()
        superseded: set[int] = set()  # The paths whose state is no longer needed.
        redundant = []
        for version, previous in pairwise(reversed(history)):
            try:
                changes = self._changes(previous.manifest_id, version.manifest_id)
            except _MissingManifestError:
                changes = None
            if changes is None or not version.continues(previous):
                superseded.clear()  # This version may have deleted any file.
                continue
            written, deleted = changes
            writes.update(written)
            deletions.update(deleted)
            recently_deleted = {path for path in deleted if deletions[path] <= STATES_RETAINED}
            if superseded.issuperset(written) and not recently_deleted:
                redundant.append(version.lineage.stamp)
            superseded.update(path for path in written if writes[path] >= STATES_RETAINED)
            superseded -= recently_deleted
        return tuple(redundant)

    def _compare(self, old_id: str, new_id: str) -> tuple[Sequence[int], Sequence[int]] | None:
        """Return the hashes of the written and of the deleted paths, or None if they are too many."""
        old, new = self._load(old_id), self._load(new_id)
        if not old or not new:
            raise _MissingManifestError
        if len(old.pages_not_in(new) + new.pages_not_in(old)) > CHANGED_PAGES_MAX:
            return None
        before, after = old.entries_not_in(new), new.entries_not_in(old)
        if len(before | after) > CHANGED_PATHS_MAX:
            return None
        return array("q", map(hash, after)), array("q", map(hash, before.keys() - after.keys()))
