"""What a mirror has on the disk that did not come from the group. All functions block, read no content, and follow no link.

The follower asks `differs` at each look. The plan (`plan.py`) sends what `strays` finds to the trash.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Container, Mapping
from typing import Final

from peer.home.records import Copy
from peer.paths import MARK, is_own_name
from peer.storage.atomic import Tree
from peer.storage.index import FOLDER, Row, Signature, Status, is_file
from peer.storage.plan import Selector

DEPTH_MAX: Final = 200  # of folders; a deeper one is left alone


def strays(tree: Tree, top: str, known: Container[str], selector: Selector) -> list[str]:
    """Return the paths below `top` that are not `known`, the inner ones first.

    Left out, with the folders around them, are: what the selector does not take, Trimaran's own files, another followed
    folder, another disk, a folder that cannot be read, and a name that is not UTF-8, which the index cannot hold.
    """
    found: list[str] = []
    disk = os.fstat(tree.root).st_dev

    def add_below(folder: str) -> bool:
        """Return whether all that is in a folder was added."""
        try:
            opened = tree.at(f"{folder}/.").folder
            with os.scandir(opened) as entries:
                names = {entry.name: entry.is_dir(follow_symlinks=False) for entry in entries}
            if os.fstat(opened).st_dev != disk or (MARK in names and folder not in known):
                return False
        except OSError:  # also a file or link in the place of the folder
            return False
        added = 0
        for name, is_folder in names.items():
            path = f"{folder}/{name}"
            if is_own_name(name) or not _is_utf8(name) or selector.excludes(path, is_folder=is_folder):
                continue
            if is_folder and (path.count("/") > DEPTH_MAX or not add_below(path)):
                continue
            if path not in known and selector.takes(path, is_folder=is_folder):
                found.append(path)
                added += 1
        return added == len(names)

    add_below(top)
    return found


def _is_utf8(name: str) -> bool:
    return name.encode(errors="replace").decode() == name


def differs(copy: Copy, rows: Mapping[str, Row], selector: Selector) -> bool:
    """Whether the selected part of a copy looks other than its rows say. Raises OSError."""
    with Tree(copy.folder) as tree:
        for path, row in rows.items():
            is_taken = path == copy.top or selector.takes(path, is_folder=row.content == FOLDER)
            if is_taken and not _looks_as_before(tree, path, row):
                return True
        return bool(strays(tree, copy.top, rows, selector))


def _looks_as_before(tree: Tree, path: str, row: Row) -> bool:
    try:
        status = tree.at(path).status()
    except OSError:
        return False
    if row.content == FOLDER:
        return stat.S_ISDIR(status.st_mode)
    has_mode = not is_file(row.content) or bool(status.st_mode & stat.S_IXUSR) == row.executable
    return has_mode and row.status is Status.HELD and Signature.of(status) == row.signature
