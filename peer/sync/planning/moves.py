"""Detects moved files and directories, so that a concurrent change can follow them. This module does no I/O.

It works like git's directory rename detection. Files are paired by identity. A directory that is gone has moved to
the new directory that most of its paired files went to. If there is no such directory, its move is ambiguous.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Mapping

from peer.paths import base_name, conflict_copy_path, covering_path, parent_of

# Maps the path of each file to its identity, such as its hash, and the path of each directory to None.
type Identities = Mapping[str, Hashable | None]
# Maps the old path of each moved entry to its new path, or to None if the move is ambiguous.
type Moves = Mapping[str, str | None]


def detect_moves(removed: Identities, added: Identities) -> Moves:
    """Return the moves among the paths that a change has removed and added."""
    moves: dict[str, str | None] = {}
    votes: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for old, new in _paired_files(removed, added):
        moves[old] = new
        while parent_of(old) in removed:
            old, new = parent_of(old), parent_of(new)
            votes[old][new] += 1
            if base_name(old) != base_name(new):
                break  # This directory has a new name, which says nothing about its parent.
    for directory, destinations in votes.items():
        ((destination, count),) = destinations.most_common(1)
        is_clear = destination in added and 2 * count > destinations.total()
        moves[directory] = destination if is_clear else None
    return moves


def destination_of(path: str, moves: Moves, conflict_label: str) -> str:
    """Return where a path belongs after the moves. After an ambiguous move, that is a conflict copy next to it."""
    moved = covering_path(path, moves)
    if moved is None:
        return path
    if (destination := moves[moved]) is None:
        return conflict_copy_path(path, conflict_label)
    return destination + path.removeprefix(moved)


def _paired_files(removed: Identities, added: Identities) -> Iterator[tuple[str, str]]:
    """Yield the old and the new path of each moved file. Identical files are told apart by their names."""
    sources, targets = _unique_files(removed), _unique_files(added)
    yield from {path: targets[key] for key, path in sources.items() if key in targets}.items()


def _unique_files(entries: Identities) -> dict[Hashable, str]:
    """Index files by identity, and by identity and name. Keys that several files share are left out."""
    paths: defaultdict[Hashable, list[str]] = defaultdict(list)
    for path, identity in entries.items():
        if identity is not None:
            paths[identity].append(path)
            paths[identity, base_name(path)].append(path)
    return {key: found[0] for key, found in paths.items() if len(found) == 1}
