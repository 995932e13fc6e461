"""Decides where a working copy has its metadata directory, which holds its staging and trash.

Files move in and out of that directory by renames, so it must be on the same mount as the files. It also marks a
synced folder, like Syncthing's `.stfolder`, so that an empty mount point is not taken for a deletion.
All functions block.
"""

from __future__ import annotations

import errno
import hashlib
import os
from pathlib import Path

from peer.home.records import FolderConfig, MetadataPlace, WorkingCopy
from peer.paths import METADATA_FOLDER, staging_name, storable_name
from peer.sync.state import installations, transitions
from peer.sync.state.folder_settings import has_content
from peer.sync.state.live_copy import LiveCopy
from trimaran.system.entries import is_link
from trimaran.system.mounts import storage_id
from trimaran.system.ownership import make_own_folder


def choose_place(path: Path, folder: FolderConfig | None) -> MetadataPlace:
    """Return where the working copy at `path` keeps its metadata. `folder` is its synced folder, if it has one."""
    if folder is not None and folder.check:
        return "parent"  # A directory cannot be exchanged with a part of itself.
    if path.is_dir() and not is_link(path) and (prefers_inside(folder) or not _can_use_parent(path)):
        return "inside"
    return (
        "parent"
        if folder is not None and (folder.undoes_local_changes or folder.is_group_folder)
        else "on-demand"
    )


def prefers_inside(folder: FolderConfig | None) -> bool:
    """Whether a folder is a single share that keeps its metadata inside itself, if it is a directory.

    A web server may serve a mirror, and a send-only folder may be a read-only directory or the output of a build.
    """
    return folder is not None and folder.is_single_share and folder.merges


def _can_use_parent(path: Path) -> bool:
    """Whether files can be created in a directory's parent, and renamed from there into the directory."""
    # A bind mount can have its parent's device number. Linux rejects a rename between mounts before it looks for the file.
    missing = staging_name("f" * 24)
    try:
        (path.parent / missing).rename(path / missing)
    except OSError as error:
        if error.errno == errno.EXDEV:
            return False
    return os.access(path.parent, os.W_OK) and not os.path.ismount(path)


def create(directory: Path) -> None:
    """Create the metadata directory in `directory` if necessary. Raises `OSError` and `DeniedError`."""
    make_own_folder(directory / METADATA_FOLDER)
    ignore_file = directory / METADATA_FOLDER / ".gitignore"
    if not ignore_file.exists():
        ignore_file.write_text("*\n")


def prepare(live: LiveCopy, folder: FolderConfig | None) -> None:
    """Choose the place of a working copy's metadata, and create the directory. Raises like `create`.

    An unfinished download keeps its place. The caller holds the working copy's lock.
    """
    live.apply(transitions.place_metadata, choose_place(Path(live.copy.path), folder))
    if live.copy.metadata_place != "on-demand":
        create(live.copy.storage_root)


def mirror_marker(folder: FolderConfig) -> Path:
    """Return the path of the file that marks a directory as a mirror, whose contents may be replaced."""
    path, group = Path(folder.path), storable_name(folder.group.name)
    if folder.is_single_share and choose_place(path, None) != "inside":
        digest = hashlib.sha256(os.fsencode(path.name)).hexdigest()  # The name itself may be too long.
        return path.parent / METADATA_FOLDER / f"mirror-of-{group}-in-{digest}"
    return path / METADATA_FOLDER / f"mirror-of-{group}"


def is_on_other_storage(copy: WorkingCopy) -> bool:
    """Whether a mount has come or gone at or above a working copy, so that its path leads to other files."""
    try:
        return bool(copy.storage) and storage_id(copy.path) != copy.storage
    except OSError:
        return True


def is_disk_unavailable(copy: WorkingCopy, folder: FolderConfig) -> bool:
    """Whether what is at a synced working copy's path is not this device's to sync, so that nothing may read or fill it.

    Its disk seems to be unmounted or covered, or another installation has taken it over.
    """
    try:
        if folder.is_group_folder:
            return not (copy.parent / METADATA_FOLDER).is_dir()
        if is_on_other_storage(copy) or (folder.is_two_way and installations.is_taken_over(copy)):
            return True
        if has_content(copy.path):  # The metadata directory counts, and `rm -r folder/*` spares it.
            return False
        if folder.undoes_local_changes:
            return not mirror_marker(folder).exists()
        if Path(copy.path).is_dir():
            # A send-only folder has no marker, so it relies on the mass deletion guard unless that is off.
            return folder.receives or folder.allow_mass_deletion
        return not copy.parent.is_dir()
    except OSError:
        return True
