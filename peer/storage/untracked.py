"""Lists the untracked files of a working copy that does not publish. A mirror moves them to the trash.

The walk blocks, reads only metadata, and never follows symlinks.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from pathlib import Path
from typing import Final

from peer.paths import (
    METADATA_FOLDER,
    PathLookup,
    covering_path,
    is_housekeeping,
    is_utf8,
    with_ancestors,
)
from peer.storage import sqlite_files
from peer.storage.plan import Selector
from trimaran.system.entries import Tree, scan_folder
from trimaran.system.files import file_status
from trimaran.system.mounts import mount_points

DEPTH_MAX: Final = 200  # Folders that are nested deeper are left alone.


def untracked(
    tree: Tree,
    root: Path,
    known: PathLookup,
    selector: Selector,
    only: Set[str] | None = None,
    before_listing: Callable[[str], object] = lambda folder: None,
) -> list[str]:
    """Return the paths below the working copy at `root` that are not in `known`, children before parents.

    These are omitted, together with their parent folders: unselected paths, housekeeping entries, side files
    of databases, nested synced folders, mount points, unreadable folders, and non-UTF-8 names, which the index
    cannot store. With `only`, the walk covers just these subtrees and their ancestors. `before_listing` takes the
    path of each directory that is visited.
    """
    ancestors = set(with_ancestors(only or ()))
    parent = root.parent.as_posix()
    found: list[str] = []
    device = (root if root.is_dir() else root.parent).stat().st_dev
    mounted = mount_points(root.as_posix())

    def collect(folder: str) -> bool:
        """Add a folder's untracked entries to `found`. Return whether all of its entries were added."""
        try:
            descriptor = tree.at(f"{folder}/.").folder
            before_listing(folder)
            with scan_folder(descriptor) as entries:
                names = {entry.name: entry.is_dir(follow_symlinks=False) for entry in entries}
            if file_status(descriptor).st_dev != device or (METADATA_FOLDER in names and folder not in known):
                return False
        except OSError:  # This includes a file or link where the folder should be.
            return False
        added, is_whole = 0, only is None or covering_path(folder, only) is not None
        for name, is_folder in names.items():
            path = f"{folder}/{name}"
            if not is_whole and path not in ancestors:
                continue
            if is_housekeeping(name) or not is_utf8(name) or selector.excludes(path, is_folder=is_folder):
                continue
            if f"{parent}/{path}" in mounted or sqlite_files.is_side_file(f"{parent}/{path}"):
                continue
            if is_folder and (path.count("/") > DEPTH_MAX or not collect(path)):
                continue
            if path not in known and selector.selects(path, is_folder=is_folder):
                found.append(path)
                added += 1
        return added == len(names)

    collect(root.name)
    return found
