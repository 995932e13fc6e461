"""Holds the deletion that is one half of a move, for as long as the other half cannot be published. Blocks.

A file has moved if its inode is at or below a path that is skipped.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterator, Mapping, Set
from contextlib import suppress
from pathlib import Path
from typing import Final

from peer.home.records import PathIssue
from peer.paths import base_name, is_utf8, outermost_paths, parent_of, path_in_share, with_ancestors
from peer.storage.rows import Row, Signature
from peer.storage.tree_walk import MOUNT_POINT, encodable
from peer.sync.state.local_state import Observation
from trimaran.system.entries import birth_time_ns, link_status, list_folder

HELD_MOVE: Final = "held-move"


def held_sources(observation: Observation) -> list[str]:
    return [path for path, issue in observation.issues.items() if issue.code == HELD_MOVE]


def hold_sources(root: Path, rows: Mapping[str, Row], found: Observation, earlier: Observation) -> None:
    """Turn the deletions in `found` into issues if their files have moved to a path that is skipped.

    `earlier` names the paths that are skipped outside the scanned subtrees.
    """
    deleted = found.deleted_paths
    targets = _targets(
        deleted, rows, root, outermost_paths({*_skipped_paths(found), *_skipped_paths(earlier)})
    )
    kept = deleted.intersection(with_ancestors(targets))
    for path in kept:
        del found.changes[path]
    # A directory that is held as a whole is listed in place of its entries.
    whole = kept.difference(with_ancestors(deleted - kept))
    listed = outermost_paths(whole)
    for source, target in sorted(targets.items(), reverse=True):
        for path in listed.intersection(with_ancestors([source])):
            place = encodable(path_in_share(target))
            found.issues[path] = PathIssue(
                HELD_MOVE,
                f"the group keeps it, because it seems to have moved to {place!r}, which is not shared yet",
            )


def _skipped_paths(observation: Observation) -> Iterator[str]:
    """Yield the paths that are not published, except for those whose guard holds both halves of a move itself."""
    yield from observation.unselected
    for path, issue in observation.issues.items():
        if path not in observation.held and issue.code != HELD_MOVE and issue != MOUNT_POINT:
            yield path


def _targets(
    deleted: Collection[str], rows: Mapping[str, Row], root: Path, skipped: Set[str]
) -> dict[str, str]:
    """Return those `deleted` paths that have moved, each with the path in `skipped` that covers its new place."""
    by_inode = {rows[path].signature.inode: path for path in deleted if not rows[path].is_folder}
    targets: dict[str, str] = {}
    places: dict[str, str] = {}  # Each entry that is skipped, with the path in `skipped` that covers it.
    moved_directories: dict[str, str] = {}
    for held, location in _locations(root.parent, skipped):
        for path, status in _entries(root.parent, location):
            places[path] = held
            if stat.S_ISDIR(status.st_mode):
                # The user may have moved any older file into an own directory, and then have closed it.
                if _is_closed(root.parent / path) and status.st_uid == link_status(root).st_uid:
                    older = (old for old in by_inode.values() if rows[old].ctime_ns <= status.st_ctime_ns)
                    targets |= dict.fromkeys(older, held)
                continue
            source = by_inode.get(Signature.from_stat(status).inode)
            if source is not None and not _has_reused_inode(root.parent / path, status, source, rows[source]):
                targets[source] = held
                moved_directories[parent_of(source)] = parent_of(path)
    # An empty directory has no inode in its row, and an editor saves a file under a new one.
    for path in deleted:
        successor = f"{moved_directories.get(parent_of(path))}/{base_name(path)}"
        if successor in places:
            targets.setdefault(path, places[successor])
    return targets


def _locations(parent: Path, paths: Set[str]) -> Iterator[tuple[str, str]]:
    """Yield each path of an issue with its path on the disk. They differ for a name that is not UTF-8."""
    yield from zip(paths, paths, strict=True)
    for directory in {parent_of(path) for path in paths if "\N{REPLACEMENT CHARACTER}" in path}:
        with suppress(OSError):
            entries = (f"{directory}/{name}" for name in list_folder(parent / directory) if not is_utf8(name))
            yield from ((encodable(entry), entry) for entry in entries if encodable(entry) in paths)


def _entries(parent: Path, path: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the entries at and below a path."""
    # The entries of a directory that can be listed, but not entered, cannot be examined.
    if "/" in path and _is_closed(parent / parent_of(path)) and os.path.lexists(parent / parent_of(path)):
        path = parent_of(path)
    pending = [path]
    while pending:
        path = pending.pop()
        with suppress(OSError):
            status = link_status(parent / path)
            yield path, status
            if stat.S_ISDIR(status.st_mode) and not _is_closed(parent / path):
                pending += (f"{path}/{name}" for name in list_folder(parent / path))


def _has_reused_inode(file: Path, status: os.stat_result, source: str, row: Row) -> bool:
    """Whether a file is a new one that has got the inode of the deleted `source`."""
    if status.st_mtime_ns == row.signature.mtime_ns or file.name == base_name(source):
        return False
    return (birth_time_ns(file) or 0) > max(row.ctime_ns, row.signature.mtime_ns)


def _is_closed(directory: Path) -> bool:
    return not os.access(directory, os.R_OK | os.X_OK)
