"""Explains why a synced folder is not where it is expected, and looks for it nearby. All functions block."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import NamedTuple

from peer.home.records import FolderConfig, WorkingCopy
from peer.paths import METADATA_FOLDER
from peer.storage.index import Index
from peer.sync.planning.situation import Status
from peer.sync.state import installations, metadata, relocation
from peer.sync.state.moved_folders import nearby_paths, with_same_inodes
from trimaran.hints import command_line
from trimaran.reports import SyncState
from trimaran.system.paths import real_path


class PlaceProblem(NamedTuple):
    status: Status
    moved_to: str = ""


def place_problem(
    index: Index, folder: FolderConfig, copies: Collection[WorkingCopy], records: Mapping[int, WorkingCopy]
) -> PlaceProblem | None:
    """Return what keeps a folder from syncing at its path. `records` has all working copies of this device."""
    if folder.link and (target := real_path(folder.link)) != folder.path:
        retry = command_line("sync add", folder.target)
        message = (
            f"{folder.link} now leads to {target}, which is not shared yet; if this lasts, run `{retry}`"
        )
        return _blocked("directory-missing", message)
    again = f"add it again after {command_line('sync remove', folder.target, folder.path)}"
    if not folder.link and any(copy.base for copy in copies) and relocation.has_left(copies, folder):
        nearby = set(nearby_paths(folder)) - {copy.path for copy in list(records.values())}
        found = [
            path
            for path in with_same_inodes(index, copies, folder, nearby)
            if relocation.is_same_folder(index, copies, folder, path)
        ]
        if len(found) == 1:  # A copy that consists of hard links looks like the original.
            move = command_line("sync move", folder.target, *found)
            message = f"it was moved or renamed to {found[0]}. To sync it there: {move}"
            if os.path.lexists(folder.path):
                message += f"; to sync the new {folder.path} instead, {again}"
            return _blocked("folder-moved", message, *found)
    if folder.is_group_folder:
        return _missing_group_folder(folder)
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
