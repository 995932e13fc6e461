"""Looks for a synced folder near the path from which it has gone. All functions block."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from peer.home.records import FolderConfig, WorkingCopy
from peer.paths import is_utf8, path_in_share
from peer.storage.index import Index
from peer.storage.rows import Signature
from trimaran.system.entries import link_status, scan_folder

SEARCHED_ENTRIES_MAX: Final = 1000  # In each directory.
INODES_COMPARED_MAX: Final = 20


def with_same_inodes(
    index: Index, copies: Iterable[WorkingCopy], folder: FolderConfig, paths: Iterable[str]
) -> Iterator[str]:
    """Yield the paths that have most of a folder's first files themselves, and not just copies of them."""
    files = (
        (f"{copy.path.removeprefix(folder.path)}/{path_in_share(inner)}", row.signature)
        for copy in copies
        for inner, row in index.iter_rows(copy)
        if row.is_file
    )
    samples = list(islice(files, INODES_COMPARED_MAX))

    def is_same(location: str, signature: Signature) -> bool:
        with suppress(OSError):
            return Signature.from_stat(link_status(Path(location))) == signature
        return False

    for path in paths:
        if 2 * sum(is_same(path + inner, signature) for inner, signature in samples) > len(samples):
            yield path


def nearby_paths(folder: FolderConfig) -> Iterator[str]:
    """Yield where a folder is if it or a parent was renamed, or was moved up, down or sideways by one level."""
    path = Path(folder.path)
    if (parent := next(filter(os.path.lexists, path.parents), None)) is None:
        return
    moved = path.relative_to(parent)
    siblings, uncles = _entries(parent), _entries(parent.parent)
    candidates = [sibling.joinpath(*moved.parts[1:]) for sibling in siblings]
    candidates += (directory / moved for directory in (*siblings, parent.parent, *uncles))
    for candidate in candidates:
        if candidate != path and os.path.lexists(candidate):
            yield candidate.as_posix()


def _entries(directory: Path) -> list[Path]:
    with suppress(OSError), scan_folder(directory) as listing:
        entries = islice(listing, SEARCHED_ENTRIES_MAX)
        return sorted(
            directory / entry.name
            for entry in entries
            if is_utf8(entry.name)
            and not entry.name.startswith(".")  # A folder in the trash of macOS has been deleted.
            and (entry.is_dir(follow_symlinks=False) or entry.is_file(follow_symlinks=False))
        )
    return []
