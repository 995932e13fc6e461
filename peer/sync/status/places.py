"""Explains why a synced folder is not where it is expected, and looks for it nearby. All functions block."""

from __future__ import annotations

import os
from collections.abc import Collection, Container, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from peer.home.records import FolderConfig, WorkingCopy
from peer.paths import METADATA_FOLDER, is_utf8
from peer.storage.index import Index
from peer.sync.planning.situation import Status
from peer.sync.state import installations, metadata, relocation
from trimaran.hints import command_line
from trimaran.reports import SyncState
from trimaran.system.entries import scan_folder
from trimaran.system.paths import real_path

SEARCHED_ENTRIES_MAX: Final = 1000  # In each directory in which a moved folder is looked for.


class PlaceProblem(NamedTuple):
    status: Status
    moved_to: str = ""


def place_problem(
    index: Index, folder: FolderConfig, copies: Collection[WorkingCopy], in_use: Container[str]
) -> PlaceProblem | None:
    """Return what keeps a folder from syncing at its path. The paths `in_use` belong to other working copies."""
    if folder.link and (target := real_path(folder.link)) != folder.path:
        retry = command_line("sync add", folder.target)
        message = (
            f"{folder.link} now leads to {target}, which is not shared yet; if this lasts, run `{retry}`"
        )
        return _blocked("directory-missing", message)
    if not folder.link and not os.path.lexists(folder.path) and any(copy.base for copy in copies):
        nearby = {path for path in _nearby_paths(folder) if path not in in_use}
        found = [path for path in nearby if relocation.is_original(index, copies, folder, path)]
        if len(found) == 1:  # A copy that consists of hard links looks like the original.
            move = command_line("sync move", folder.target, *found)
            return _blocked(
                "folder-moved", f"it was moved or renamed to {found[0]}. To sync it there: {move}", *found
            )
    if folder.is_group_folder:
        return _missing_group_folder(folder)
    again = f"add it again after {command_line('sync remove', folder.target, folder.path)}"
    for copy in copies:
        if metadata.is_on_other_storage(copy):
            message = (
                f"{folder.path} is not on its usual disk. Mount that, or to sync what is there now, {again}"
            )
            return _blocked("directory-missing", message)
        if folder.is_two_way and installations.is_taken_over(copy):
            message = f"another installation has synced {folder.path}. To sync it here instead, {again}"
            return _blocked("already-synced", message)
    return None


def _blocked(code: str, message: str, moved_to: str = "") -> PlaceProblem:
    return PlaceProblem(Status(SyncState.BLOCKED, code, message), moved_to)


def _missing_group_folder(folder: FolderConfig) -> PlaceProblem | None:
    try:
        Path(folder.path, METADATA_FOLDER).stat()
    except OSError as error:
        return _blocked(
            "directory-missing",
            f"{folder.path} is gone, or its disk is not connected ({error.strerror}). If you deleted {METADATA_FOLDER} "
            f"in it, add the synced folder again. If you moved it: {command_line('sync move', folder.target, 'DIR')}",
        )
    return None


def _nearby_paths(folder: FolderConfig) -> Iterator[str]:
    """Yield where a missing folder is if it or a parent was renamed, or was moved up, down or sideways by one level."""
    path = Path(folder.path)
    if (parent := next(filter(os.path.lexists, path.parents), None)) is None:
        return
    moved = path.relative_to(parent)
    siblings, uncles = _entries(parent), _entries(parent.parent)
    candidates = [sibling.joinpath(*moved.parts[1:]) for sibling in siblings]
    candidates += (directory / moved for directory in (*siblings, parent.parent, *uncles))
    for candidate in candidates:
        needed = candidate / METADATA_FOLDER if folder.is_two_way or folder.is_group_folder else candidate
        if os.path.lexists(needed):
            yield candidate.as_posix()


def _entries(directory: Path) -> list[Path]:
    with suppress(OSError), scan_folder(directory) as listing:
        entries = islice(listing, SEARCHED_ENTRIES_MAX)
        return sorted(
            directory / entry.name
            for entry in entries
            if is_utf8(entry.name)
            and (entry.is_dir(follow_symlinks=False) or entry.is_file(follow_symlinks=False))
        )
    return []
