"""Follows the *earlier changes*, which wait for the user's consent, from one scan to the next.

A path stays held however it changes. If its change disappears, it stays held for a day or until the user answers. A
file stays held when it is renamed, and a new directory covers whatever is added to it. Holding too much only causes a
question.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Final

from msgspec.structs import replace

from peer.home.records import HeldChange
from peer.paths import conflict_original_path, covering_path, with_ancestors
from peer.storage.index import ContentScope, Row
from peer.storage.tree_walk import ScannedFile
from peer.sync.planning.consent import EARLIER_CHANGE
from peer.sync.state.local_state import Change, Observation

ABSENT_SECONDS_MAX: Final = 86_400.0


def earlier_change(change: Change) -> HeldChange:
    """Return the record that holds a change."""
    if isinstance(change, ScannedFile):
        return HeldChange(
            "reverted", change.signature.mtime_ns, is_earlier=True, inode=change.signature.inode
        )
    return HeldChange("deleted" if change is None else "reverted", is_earlier=True)


def find_earlier_changes(
    held: Mapping[str, HeldChange], changes: Mapping[str, Change], rows: Mapping[str, Row]
) -> set[str]:
    """Return the paths of those `changes` that wait for consent. `rows` has those at and above the changes."""
    waiting = {
        path: change for path, change in held.items() if _applies(change, rows.get(path), changes.get(path))
    }
    if not waiting:
        return set()
    written = {path for path, change in waiting.items() if change.kind != "deleted"}
    inodes = {change.inode for change in waiting.values() if change.inode and not change.absent_since}
    # The inode of a file that is gone is soon reused, so that file must also have kept its modification time.
    absent = {(change.inode, change.mtime_ns) for change in waiting.values() if change.absent_since}

    def is_held(path: str, change: Change) -> bool:
        if path in waiting:
            return True
        if isinstance(change, ScannedFile):
            signature = change.signature
            if signature.inode in inodes or (signature.inode, signature.mtime_ns) in absent:
                return True
        # Any editor can turn a held file or directory into a conflict copy.
        original = conflict_original_path(path) or path
        return change is not None and bool(covering_path(path, written) or covering_path(original, written))

    found = {path for path, change in changes.items() if is_held(path, change)}
    # The deletion that is one half of a move must not be published without the other half.
    arrived = {(change.inode, change.mtime_ns) for change in waiting.values() if change.inode}
    arrived.update(
        (file.signature.inode, file.signature.mtime_ns)
        for file in map(changes.get, found)
        if isinstance(file, ScannedFile)
    )
    for path, change in changes.items():
        if (
            change is None
            and rows[path].is_file
            and (rows[path].signature.inode, rows[path].signature.mtime_ns) in arrived
        ):
            found.add(path)
    # A new or deleted directory waits too if all changes in it do.
    directories = {
        path for path in changes.keys() & with_ancestors(found) if not isinstance(changes[path], ScannedFile)
    }
    found |= directories.difference(with_ancestors(changes.keys() - found - directories))
    # The record of an excluded former name outlives the answer.
    return found.difference(
        path for path, change in held.items() if change.is_earlier and change.is_confirmed
    )


def _applies(change: HeldChange, row: Row | None, current: Change) -> bool:
    """Whether a record still holds its path, which has this row and the `current` change."""
    if not change.is_earlier or change.is_confirmed:
        return False
    if change.is_undone:
        return row is not None and row.scope is ContentScope.LOCAL
    # If the group has created a directory of this name since, the held files in it have their own records.
    is_directory = row is not None and row.is_folder and not isinstance(current, ScannedFile)
    return not (change.absent_since and is_directory)


def next_held(held: Mapping[str, HeldChange], found: Observation, now: float) -> dict[str, HeldChange]:
    """Return what a working copy holds after a complete observation at the Unix time `now`."""
    result = {}
    for path, change in held.items():
        is_waiting = change.is_earlier and not change.is_confirmed
        # An earlier change at a path that cannot be read now must not be published once it can.
        is_unreadable = is_waiting and _is_unreadable(path, found)
        if path in found.held or is_unreadable:
            result[path] = change
        elif is_waiting and change.kind != "deleted":
            absent_since = change.absent_since or now
            if now - absent_since < ABSENT_SECONDS_MAX:
                result[path] = replace(change, absent_since=absent_since)
    for path, current in found.held.items():
        is_confirmed = path in result and result[path].is_confirmed
        if found.issues.get(path) is EARLIER_CHANGE and not is_confirmed:
            result[path] = earlier_change(current)
    return result


def _is_unreadable(path: str, found: Observation) -> bool:
    return any(
        found.issues.get(outer, EARLIER_CHANGE) is not EARLIER_CHANGE for outer in with_ancestors([path])
    )


def has_lost_file(before: Observation, found: Observation, scanned: Container[str]) -> bool:
    """Whether a scan of some subtrees has missed a held file, which may have moved to another subtree."""
    return any(
        before.issues.get(path) is EARLIER_CHANGE and covering_path(path, scanned)
        for path, change in before.held.items()
        if change is not None and found.held.get(path) is None
    )
