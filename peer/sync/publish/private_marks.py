"""Marks the files of a new version that only their owner can read. All functions block.

Like a modification time, the mark is published with a file's content, and a change of it alone is no new version.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

from msgspec.structs import replace

from peer.home.records import WorkingCopy
from peer.manifest import Entry, FileEntry, Manifest
from peer.paths import conflict_original_path, parent_of, path_in_share
from peer.storage.rows import RowChanges
from peer.storage.updates.file_modes import stores_executable_bit
from trimaran.system.entries import PROCESS_UMASK, path_status


def mark_private_files(
    manifest: Manifest, parent: Manifest | None, copy: WorkingCopy, rows: RowChanges
) -> Manifest:
    """Return `manifest` with the marks of the files that have new `rows`.

    A file that only its owner can read gets the mark, and one that all can read loses it. Any other file keeps the mark
    that it has in `parent`. So does every file on a disk without modes, or if the umask has made it private.
    """
    readers = _restricted_files(copy, rows)
    if all(readers.values()) and not (parent and parent.has_private_files):
        return manifest
    stores_modes = stores_executable_bit(Path(copy.path) if manifest.kind == "folder" else copy.parent)
    creates_private_files = PROCESS_UMASK & 0o044 == 0o044

    @cache
    def removed_files() -> dict[bytes, FileEntry]:
        files = (
            file for page in (parent.pages_not_in(manifest) if parent else ()) for file in page.entries.files
        )
        return {file.file_hash: file for file in files if file.size_bytes and not manifest.find(file.path)}

    def predecessor(file: FileEntry) -> FileEntry | None:
        """Return the file in `parent` that was edited, moved, or is the original of a conflict copy."""
        if parent is None:
            return None
        original = conflict_original_path(file.path) or file.path
        return parent.find(file.path) or parent.find(original) or removed_files().get(file.file_hash)

    def mark(entry: Entry) -> Entry:
        if not isinstance(entry, FileEntry) or not rows.get(f"{copy.top}/{entry.path}".rstrip("/")):
            return entry
        old = predecessor(entry)
        is_private = old is not None and old.is_private
        if stores_modes and entry.path not in readers:
            is_private = False
        elif stores_modes and not readers[entry.path] and not (old and creates_private_files):
            is_private = True
        return replace(entry, is_private=is_private)

    return manifest.mapped(mark, parent)


def _restricted_files(copy: WorkingCopy, rows: RowChanges) -> dict[str, int]:
    """Return the files that not all users can read, by path in the share, each with the group's permission to read it.

    The directories inside the share count too. Its root does not, because a temporary directory is always private.
    """
    root = copy.parent.as_posix()

    def mode_of(path: str) -> int:
        try:
            return path_status(f"{root}/{path}").st_mode
        except OSError:  # It has moved since it was hashed. The next version corrects the mark.
            return 0

    @cache
    def readers_below(folder: str) -> int:
        if "/" not in folder:
            return 0o044
        # A user needs the permission to search a directory, in order to open a file in it.
        return (mode_of(folder) & 0o011) << 2 & readers_below(parent_of(folder))

    restricted = {}
    for path, row in rows.items():
        if row is not None and row.is_file:
            readers = mode_of(path) & readers_below(parent_of(path))
            if not readers & 0o004:
                restricted[path_in_share(path)] = readers
    return restricted
