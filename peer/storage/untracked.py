"""Detects untracked files and local changes in a mirror, like `git status`.

Folder sync calls `differs` on each poll, and the planner moves untracked files to the trash. The functions
block, read only metadata, and never follow symlinks.

A *mirror* is a synced folder in which local changes are undone. A `Copy` is the record of one share in it,
and the index has a `Row` for each path that was downloaded. Paths are relative to the mirror, so they start
with `top`, the share's name on disk. The `Selector` applies the user's include and exclude patterns.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Container, Mapping
from typing import Final

from peer.home.records import Copy
from peer.paths import METADATA_FOLDER, is_internal_name
from peer.storage.atomic import Tree
from peer.storage.index import FOLDER, Row, Signature, Status, is_file
from peer.storage.plan import Selector

DEPTH_MAX: Final = 200  # Folders that are nested deeper are left alone.


def untracked(tree: Tree, top: str, known: Container[str], selector: Selector) -> list[str]:
    """Return the paths below `top` that are not in `known`, children before parents.

    These are omitted, together with their parent folders: unselected paths, Trimaran's internal files, nested
    synced folders, mount points, unreadable folders, and non-UTF-8 names, which the index cannot store.
    """
    found: list[str] = []
    device = os.fstat(tree.root).st_dev

    def collect(folder: str) -> bool:
        """Add a folder's untracked entries to `found`. Return whether all of its entries were added."""
        try:
            descriptor = tree.at(f"{folder}/.").folder
            with os.scandir(descriptor) as entries:
                names = {entry.name: entry.is_dir(follow_symlinks=False) for entry in entries}
            if os.fstat(descriptor).st_dev != device or (METADATA_FOLDER in names and folder not in known):
                return False
        except OSError:  # This includes a file or link where the folder should be.
            return False
        added = 0
        for name, is_folder in names.items():
            path = f"{folder}/{name}"
            if is_internal_name(name) or not _is_utf8(name) or selector.excludes(path, is_folder=is_folder):
                continue
            if is_folder and (path.count("/") > DEPTH_MAX or not collect(path)):
                continue
            if path not in known and selector.takes(path, is_folder=is_folder):
                found.append(path)
                added += 1
        return added == len(names)

    collect(top)
    return found


def _is_utf8(name: str) -> bool:
    return name.encode(errors="replace").decode() == name


def differs(copy: Copy, rows: Mapping[str, Row], selector: Selector) -> bool:
    """Whether the selected part of a working copy differs from its index rows. Raises OSError."""
    with Tree(copy.folder) as tree:
        for path, row in rows.items():
            is_selected = path == copy.top or selector.takes(path, is_folder=row.content == FOLDER)
            if is_selected and not _matches_row(tree, path, row):
                return True
        return bool(untracked(tree, copy.top, rows, selector))


def _matches_row(tree: Tree, path: str, row: Row) -> bool:
    try:
        status = tree.at(path).status()
    except OSError:
        return False
    if row.content == FOLDER:
        return stat.S_ISDIR(status.st_mode)
    mode_matches = not is_file(row.content) or bool(status.st_mode & stat.S_IXUSR) == row.executable
    return mode_matches and row.status is Status.HELD and Signature.of(status) == row.signature
