"""Recognizes a synced folder that was moved, mounted anew or restored from a backup, and adjusts its records.

A working copy that merges has a marker in its folder's metadata directory. The marker is named after the working copy
and contains its generation, and it travels with the files. If it is current, the differences from the rows are the
user's changes. If it is outdated, they are compared with the share's history, and merged without a base.

All functions block.
"""

from __future__ import annotations

import filecmp
import os
import stat
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from peer.home.records import FolderConfig, WorkingCopy
from peer.paths import METADATA_FOLDER, is_housekeeping, path_in_share
from peer.storage.index import Index
from peer.storage.rows import Signature
from peer.storage.store import Store
from peer.storage.updates.file_modes import stores_executable_bit
from peer.sync.state import installations, metadata, transitions
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.moved_folders import nearby_paths, with_same_inodes
from trimaran.system.durable_files import write_durably
from trimaran.system.entries import is_link, link_status, remove_tree
from trimaran.system.mounts import storage_id

# Precedes `WorkingCopy.storage` while a two-way folder is elsewhere, so that no new directory at its path stands for it.
_MOVED: Final = "moved from "


def marker_path(copy: WorkingCopy, folder: FolderConfig) -> Path:
    return Path(
        copy.path if folder.is_single_share else copy.parent,
        METADATA_FOLDER,
        f"{installations.MARKER_PREFIX}{copy.id}",
    )


def check_storage(index: Index, live: LiveCopy) -> None:
    """Update the recorded storage of a single share. The caller holds the working copy's lock."""
    if (folder := live.own_folder) is None:
        return
    with suppress(OSError):  # The scan then finds the disk unavailable.
        copy = replace(live.copy, storage=live.copy.storage.removeprefix(_MOVED))
        is_replaced = folder.is_two_way and _is_replaced(index, copy, folder)
        storage = _MOVED + copy.storage if is_replaced else _usual_storage(index, copy, folder)
        if storage != live.copy.storage:
            live.apply(transitions.note_storage, storage)
            if live.is_saved:
                live.commit(None, transitions.keep)


def _usual_storage(index: Index, copy: WorkingCopy, folder: FolderConfig) -> str:
    """Return the present storage, or else the recorded one if that has changed and lacks the working copy's files."""
    if (storage := storage_id(copy.path)) == copy.storage:
        return storage
    if not copy.storage or copy.base is None or not copy.base.size_bytes:
        is_present = copy.exists() and not metadata.is_disk_unavailable(replace(copy, storage=""), folder)
        return storage if is_present else copy.storage
    is_mirror = folder.undoes_local_changes and metadata.mirror_marker(folder).exists()
    # The id of some file systems changes when their disk is plugged in again.
    is_same_disk = storage.partition(":/")[2] == copy.storage.partition(":/")[2]
    is_same_disk = is_same_disk and any(with_same_inodes(index, [copy], folder, [folder.path]))
    is_usual = is_mirror or is_same_disk or is_same_folder(index, [copy], folder, folder.path)
    return storage if is_usual else copy.storage


def _is_replaced(index: Index, copy: WorkingCopy, folder: FolderConfig) -> bool:
    """Whether another directory is at a working copy's path, while its marker and its files are nearby."""
    if not copy.generation or not copy.exists() or marker_path(copy, folder).exists():
        return False
    marker = marker_path(copy, folder).relative_to(copy.path)
    marked = (path for path in nearby_paths(folder) if os.path.lexists(path / marker))
    return any(with_same_inodes(index, [copy], folder, marked))


def has_left(copies: Iterable[WorkingCopy], folder: FolderConfig) -> bool:
    """Whether a folder is no longer at its path, although another directory may be."""
    return not os.path.lexists(folder.path) or any(copy.storage.startswith(_MOVED) for copy in copies)


def check_marker(store: Store, live: LiveCopy) -> bool:
    """Return whether a working copy's files have come from an older backup, and create its marker if it has none.

    For a backup, the rows that differ from the disk are deleted. The caller holds the working copy's lock. Raises
    `OSError`.
    """
    if (marker := _writable_marker(live)) is None:
        return False
    if live.own_folder is not None:
        with suppress(OSError):
            installations.claim(live.own_folder, store.home.folder)
    if is_restored := _is_outdated(live, marker):
        live.replay_journal()
        live.commit(dict.fromkeys(_differing_paths(store.index, live.copy)), transitions.note_restore)
    # If paths are unreported, a replayed journal may have changed the rows. As after an update, the backups that were
    # made before must then become outdated.
    if (
        is_restored
        or live.local.unreported
        or (live.is_saved and not (live.copy.generation and marker.exists()))
    ):
        with suppress(OSError):  # A full disk must not stop the scan.
            _write_next_generation(live, marker)
            live.commit(None, transitions.keep)
    return is_restored


def advance_marker(live: LiveCopy) -> None:
    """Make every existing backup outdated, because the rows are about to take over the files as they are now.

    The caller holds the working copy's lock, and saves its record. An outdated marker stays for `check_marker`.
    """
    with suppress(OSError):  # At worst, the files of a backup count as edits.
        if (marker := _writable_marker(live)) and not _is_outdated(live, marker):
            _write_next_generation(live, marker)


def _writable_marker(live: LiveCopy) -> Path | None:
    folder = live.synced_folder
    if folder is None or not folder.merges or metadata.is_disk_unavailable(live.copy, folder):
        return None
    marker = marker_path(live.copy, folder)
    return marker if os.access(marker.parent, os.W_OK) else None


def _is_outdated(live: LiveCopy, marker: Path) -> bool:
    try:
        return int(marker.read_bytes()) < live.copy.generation
    except ValueError:  # A damaged marker proves nothing.
        return False
    except FileNotFoundError:
        # The backup of a group folder may predate the share. A single share may be in the middle of `rm -r`.
        return live.copy.generation > 0 and live.group_folder is not None


def _write_next_generation(live: LiveCopy, marker: Path) -> None:
    # The clock keeps the numbers rising after `join_folder` has reset the count.
    generation = max(live.copy.generation + 1, time.time_ns())
    if not live.copy.generation and live.own_folder is not None:
        # The markers of an earlier installation must be older, whatever its clock said.
        generation = max(generation, *installations.generations(live.copy.path).values(), 0) + 1
    write_durably(marker, str(generation).encode())
    live.apply(transitions.note_generation, generation)


def is_same_folder(index: Index, copies: Iterable[WorkingCopy], folder: FolderConfig, path: str) -> bool:
    """Whether `path` is the new location of a missing folder. Without a marker, all of its files must be unchanged."""
    moved = [transitions.move_with_folder(copy, folder.path, path) for copy in copies if copy.base]
    if not moved:
        return Path(path, METADATA_FOLDER).is_dir() and folder.is_group_folder
    if folder.receives and any(marker_path(copy, folder).exists() for copy in moved):
        return True
    has_files = any(copy.base and copy.base.size_bytes and index.has_rows(copy) for copy in moved)
    return has_files and not any(any(_differing_paths(index, copy)) for copy in moved)


def is_exact_copy(original: Path, copy: Path) -> bool:
    """Whether two trees have the same names and file contents, apart from internal files. Raises `OSError`."""
    if is_link(original) or is_link(copy):
        return is_link(original) and is_link(copy) and original.readlink() == copy.readlink()
    if not (original.is_dir() and copy.is_dir()):
        return original.exists() and copy.exists() and filecmp.cmp(original, copy, shallow=False)
    names = {entry.name for entry in (*original.iterdir(), *copy.iterdir())}
    return all(is_housekeeping(name) or is_exact_copy(original / name, copy / name) for name in names)


def move_records(store: Store, old: WorkingCopy, new: WorkingCopy) -> None:
    """Save a working copy under its new path. Raises `OSError`."""
    if old.staging and old.staging_path != new.staging_path:
        store.stagings.pop(old.staging_path.as_posix(), None)
        remove_tree(old.staging_path)  # It has moved with the folder, or is downloaded again.
    store.database.put_copy(new)
    store.index.move(new, old.top)


def _differing_paths(index: Index, copy: WorkingCopy) -> Iterator[str]:
    """Yield the paths of the rows whose entries are missing, or have another size, modification time or mode."""
    for path, row in index.iter_rows(copy):
        with suppress(OSError):
            status = link_status(Path(copy.path, path_in_share(path)))
            has_signature = replace(Signature.from_stat(status), inode=row.signature.inode) == row.signature
            has_mode = not row.is_file or bool(status.st_mode & stat.S_IXUSR) == row.executable
            if row.is_folder and stat.S_ISDIR(status.st_mode):
                continue
            if has_signature and (has_mode or not stores_executable_bit(copy.storage_root)):
                continue
        yield path
