"""An in-memory list of the files in a staging folder.

A member can leave any number of unfinished downloads behind, so a lookup must not try each file in each of them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Set
from contextlib import suppress
from pathlib import Path
from typing import Final

from peer.home.records import GroupKey
from trimaran.system.entries import ListedEntry, scan_folder

_HASH_NAME: Final = re.compile("[0-9a-f]{64}")


def entries_by_hash(folder: Path | str) -> Iterator[tuple[bytes, ListedEntry]]:
    """Yield the entries of a folder that are named by a file hash, each with that hash. Raises OSError."""
    with scan_folder(folder) as entries:
        for entry in entries:
            if _HASH_NAME.fullmatch(entry.name):
                yield bytes.fromhex(entry.name), entry


class StagedFiles:
    """The files of one staging folder, as hints for `Store`. Any thread may use it."""

    def __init__(self, folder: str, group: GroupKey) -> None:
        self.folder = folder
        self.group = group
        self._sizes: dict[bytes, int] = {}
        self._is_listed = False

    def add(self, file_hash: bytes, size_bytes: int) -> None:
        self._sizes[file_hash] = size_bytes

    def retain(self, names: Set[str]) -> None:
        """Forget all other files, which were placed or deleted."""
        for file_hash in list(self._sizes):
            if file_hash.hex() not in names:
                del self._sizes[file_hash]

    def find(self, wanted: Set[bytes]) -> dict[bytes, int]:
        """Return the sizes of the `wanted` files that are staged, by hash. Blocks."""
        if not self._is_listed:
            self._list_folder()
        # Only the smaller collection is searched. It is copied, because other threads add and discard files.
        candidates = list(self._sizes if len(self._sizes) < len(wanted) else wanted)
        found = ((file_hash, self._sizes.get(file_hash)) for file_hash in candidates if file_hash in wanted)
        return {file_hash: size_bytes for file_hash, size_bytes in found if size_bytes is not None}

    def _list_folder(self) -> None:
        """Add the files that an earlier download has left. If the disk is unmounted, the next lookup tries again."""
        with suppress(OSError):
            for file_hash, entry in entries_by_hash(self.folder):
                with suppress(FileNotFoundError):  # A running update has just moved it into place.
                    self._sizes.setdefault(file_hash, entry.stat().st_size)
            self._is_listed = True
