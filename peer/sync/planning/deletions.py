"""Tells the deleted files from the moved and the replaced ones. This module does no I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping
from functools import cache
from typing import Final, NamedTuple

from peer.manifest import Entry, FileEntry, FolderEntry, Manifest
from peer.paths import base_name, parent_of
from peer.storage.rows import Row
from peer.sync.planning.losses import WINDOW_MINUTES


class Fingerprint(NamedTuple):
    """What a move keeps of a file, a link or an empty directory."""

    content: bytes  # Empty if the entry has no content by which it could be recognized.
    mtime_ns: int = 0

    @classmethod
    def of_entry(cls, entry: Entry) -> Fingerprint:
        if isinstance(entry, FileEntry):
            return cls(entry.file_hash if entry.size_bytes else b"", entry.mtime_ns)
        return cls(b"" if isinstance(entry, FolderEntry) else entry.target.encode())

    @classmethod
    def of_row(cls, row: Row) -> Fingerprint:
        is_empty = row.is_file and not row.signature.size_bytes
        return cls(b"" if is_empty else row.content, row.signature.mtime_ns)


# What two entries have in common besides their content, best evidence first.
_LIKENESSES: Final[tuple[Callable[[str, Fingerprint], Hashable], ...]] = (
    lambda path, fingerprint: (fingerprint.mtime_ns, base_name(path)),
    lambda path, fingerprint: (fingerprint.mtime_ns, parent_of(path)),
    lambda path, fingerprint: fingerprint.mtime_ns,
)


def pair_moved(removed: Mapping[str, Fingerprint], added: Mapping[str, Fingerprint]) -> dict[str, str]:
    """Return the new path of each removed entry that has moved. Each added entry accounts for at most one.

    A move keeps the content and the modification time. A copy whose original was deleted afterwards has only the same
    content. That counts too, unless fewer such files have arrived than were removed: the new ones are then more likely
    to be further copies of a common file, such as a licence.
    """
    sources, targets = dict(removed), dict(added)
    moves: dict[str, str] = {}

    def pair(likeness: Callable[[str, Fingerprint], Hashable]) -> None:
        candidates: defaultdict[Hashable, list[str]] = defaultdict(list)
        for path in sorted(sources, reverse=True):
            candidates[sources[path].content, likeness(path, sources[path])].append(path)
        for path in sorted(targets) if sources else ():
            if paths := candidates.get((targets[path].content, likeness(path, targets[path]))):
                source = paths.pop()
                moves[source] = path
                del sources[source], targets[path]

    for likeness in _LIKENESSES:
        pair(likeness)
    surplus = Counter(source.content for source in sources.values())
    surplus.subtract(target.content for target in targets.values())
    sources = {
        path: source for path, source in sources.items() if source.content and surplus[source.content] <= 0
    }
    pair(lambda path, fingerprint: base_name(path))
    pair(lambda path, fingerprint: None)
    return moves


def fingerprints(entries: Mapping[str, Entry]) -> dict[str, Fingerprint]:
    return {path: Fingerprint.of_entry(entry) for path, entry in entries.items()}


class EntryChanges(NamedTuple):
    """The entries that a version has deleted and added, by path. Neither has the two halves of a move."""

    deleted: dict[str, Entry]
    added: dict[str, Entry]


def entry_changes(earlier: Manifest, later: Manifest) -> EntryChanges:
    """Compare two manifests. A path that both have is in neither result, although a file may have moved there."""
    removed = {
        path: entry for path, entry in earlier.entries_not_in(later).items() if not later.has_path(path)
    }
    written = later.entries_not_in(earlier)
    moves = pair_moved(fingerprints(removed), fingerprints(written))
    destinations = set(moves.values())
    return EntryChanges(
        deleted={path: entry for path, entry in removed.items() if path not in moves},
        added={
            path: entry
            for path, entry in written.items()
            if path not in destinations and not earlier.has_path(path)
        },
    )


def file_sizes(entries: Mapping[str, Entry]) -> dict[str, int]:
    return {path: entry.size_bytes for path, entry in entries.items() if isinstance(entry, FileEntry)}


def recent_successors(deleted: Iterable[str], manifest: Manifest, deleted_at: float) -> dict[str, int]:
    """Return the sizes of a manifest's files that may have been written to replace the `deleted` ones.

    They were published after all of those, and written shortly before the Unix time `deleted_at`, like a checkpoint.
    """
    stamp = max((file.stamp for file in filter(None, map(manifest.find, deleted))), default=None)
    if stamp is None:
        return {}
    since_ns = (deleted_at - 60 * WINDOW_MINUTES) * 1e9
    return {
        file.path: file.size_bytes
        for file in manifest.files
        if file.stamp > stamp and file.mtime_ns > since_ns
    }


def unreplaced(deleted: Mapping[str, int], new: Mapping[str, int], earlier: Manifest, later: Manifest) -> int:
    """Return the weight of the `deleted` files that the `new` files have not replaced. Both map paths to weights.

    Each file counts towards the innermost of its directories that remains and had other files than new ones. The
    deleted files of a directory are replaced if its new ones weigh at least half as much, as after a rebuild or the
    next checkpoint.
    """

    @cache
    def common_directory(directory: str) -> str:
        files = (entry for entry in earlier.subtree(directory) if isinstance(entry, FileEntry))
        is_old = any(file.path not in new for file in files)
        if not directory or (is_old and later.has_path(directory)):
            return directory
        return common_directory(parent_of(directory))

    def by_directory(weights: Mapping[str, int]) -> Counter[str]:
        totals: Counter[str] = Counter()
        for path, weight in weights.items():
            totals[common_directory(parent_of(path))] += weight
        return totals

    gains = by_directory(new)
    return sum(lost for directory, lost in by_directory(deleted).items() if 2 * gains[directory] < lost)
