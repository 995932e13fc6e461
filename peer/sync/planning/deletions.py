"""Tells the deleted files from the moved and the replaced ones. This module does no I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Mapping
from functools import cache
from typing import Final, NamedTuple

from peer.manifest import Entry, FileEntry, FolderEntry, Manifest
from peer.paths import base_name, parent_of
from peer.storage.index import Row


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


def files_among(entries: Mapping[str, Entry]) -> set[str]:
    return {path for path, entry in entries.items() if isinstance(entry, FileEntry)}


def count_unreplaced(
    deleted: Collection[str], added: Collection[str], earlier: Manifest, later: Manifest
) -> int:
    """Return how many of the `deleted` files the `added` files have not replaced.

    Each file counts towards the innermost of its directories that both versions have. The deleted files of a directory
    are replaced if it has at least half as many new ones, as after a rebuild or the next checkpoint.
    """

    @cache
    def common_directory(directory: str) -> str:
        if not directory or (earlier.has_path(directory) and later.has_path(directory)):
            return directory
        return common_directory(parent_of(directory))

    losses = Counter(common_directory(parent_of(path)) for path in deleted)
    gains = Counter(common_directory(parent_of(path)) for path in added)
    return sum(count for directory, count in losses.items() if 2 * gains[directory] < count)
