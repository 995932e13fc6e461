"""Directory entries: atomic renames that never overwrite, and path lookup that never follows links."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Self

if sys.platform == "win32":
    from trimaran.system.windows.entries import *
else:
    from trimaran.system.posix.entries import *


class Tree:
    """Resolves paths below a root folder without following symlinks. A context manager; not thread-safe."""

    def __init__(self, folder: Path | int) -> None:
        """Open the root. A descriptor is duplicated, so the caller keeps its own. Raises OSError."""
        self.root = os.dup(folder) if isinstance(folder, int) else open_folder(folder)
        # The folders above the last path stay open, because the next path is usually near it. Each has a path that
        # ends with a slash, and a descriptor.
        self._open_folders = [("", self.root)]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for _path, folder in self._open_folders:
            os.close(folder)

    def at(self, path: str, *, folder_mode: int | None = None) -> DirEntryRef:
        """Open the parent of `path` and return the entry, which is valid until the next call.

        With `folder_mode`, missing parents are created with that mode. Raises OSError.
        """
        while not path.startswith(self._open_folders[-1][0]):
            os.close(self._open_folders.pop()[1])
        prefix, folder = self._open_folders[-1]
        *parents, name = path.removeprefix(prefix).split("/")
        for parent in filter(None, parents):
            folder = open_child(DirEntryRef(folder, parent), folder_mode)
            prefix += f"{parent}/"
            self._open_folders.append((prefix, folder))
        return DirEntryRef(folder, name)


def entries_below(folder: str | Path) -> Iterator[Path]:
    """Yield every entry below a directory, and none below a link. A directory that cannot be listed counts as empty."""
    pending = [Path(folder)]
    while pending:
        parent = pending.pop()
        with suppress(OSError), scan_folder(parent) as listing:
            for entry in listing:
                yield parent / entry.name
                if entry.is_dir(follow_symlinks=False):
                    pending.append(parent / entry.name)
