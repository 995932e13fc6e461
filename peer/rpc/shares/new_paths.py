"""Checks the paths that a user's action is about to create in a working copy.

Another member may have chosen the content, the name or both, and the user cannot be expected to see the danger. The
action therefore gets the checks that an update would apply to the same paths.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from peer.paths import path_in_share
from peer.patterns import Patterns
from peer.storage import sqlite_files
from peer.storage.store import Store
from peer.storage.unsafe_paths import first_unsafe_new_path, reject_homes
from peer.sync.private_paths import private_paths_of
from peer.sync.state.live_copy import LiveCopy
from trimaran.errors import DeniedError
from trimaran.system.entries import entries_below, is_link


def check_new_path(
    store: Store, live: LiveCopy, target: str, source: Path | None = None, *, allowed: tuple[str, ...] = ()
) -> None:
    """Raise `DeniedError` if a new entry at the index path `target` could run code or expose private files. Blocks.

    `source` is the existing entry that moves there, with everything below it. The patterns `allowed` exempt unsafe
    paths and links. Hold the working copy's lock, so that concurrent requests cannot each add a part of a repository.
    """
    copy, patterns = live.copy, Patterns(allowed)
    reject_homes(store.home.folder, copy.parent / target)
    paths = [path_in_share(path) for path in (dict(_moved_entries(source, target)) if source else [target])]
    unsafe = first_unsafe_new_path(Path(copy.path), paths, lambda path: patterns.match(path, is_folder=True))
    if unsafe:
        raise DeniedError(
            f"Other programs act on {unsafe!r} automatically. Nothing was changed.", code="unsafe-path"
        )
    check_neighbours(store, live, target, source, allowed=allowed)


def check_neighbours(
    store: Store, live: LiveCopy, target: str, source: Path | None, *, allowed: tuple[str, ...]
) -> None:
    """Make those checks of `check_new_path` that protect a database or a private file from the new entry. Blocks."""
    copy, folder, patterns = live.copy, live.synced_folder, Patterns(allowed)
    if sqlite_files.is_side_file((copy.parent / target).as_posix()):
        raise DeniedError(
            f"SQLite would take {target!r} for a part of a database. Nothing was changed.", code="side-file"
        )
    if source is None or folder is None or not folder.publishes:
        return
    private_paths = private_paths_of(store, copy, folder)
    for path, entry in _moved_entries(source, target):
        is_unchecked_link = is_link(entry) and not patterns.match(path_in_share(path))
        if is_unchecked_link and private_paths.may_capture(path, entry.readlink().as_posix()):
            raise DeniedError(
                f"The link {path!r} could share what you write to a private path. Nothing was changed.",
                code="unsafe-link",
            )


def _moved_entries(source: Path, target: str) -> Iterator[tuple[str, Path]]:
    """Yield the new path and the present one of `source` and of each entry below it. No link is followed."""
    yield target, source
    if not is_link(source):
        for entry in entries_below(source):
            yield f"{target}/{entry.relative_to(source).as_posix()}", entry
