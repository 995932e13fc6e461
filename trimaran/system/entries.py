"""Directory entries: atomic renames that never overwrite, and path lookup that never follows links."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from contextlib import AbstractContextManager
    from typing import NamedTuple, Protocol

    PROCESS_UMASK: int  # The umask at the time of the import.

    class ListedEntry(Protocol):
        """An entry of `scan_folder`. It has these members of `os.DirEntry`."""

        @property
        def name(self) -> str: ...
        @property
        def path(self) -> str: ...
        def stat(self, *, follow_symlinks: bool = True) -> os.stat_result: ...
        def is_symlink(self) -> bool: ...
        def is_dir(self, *, follow_symlinks: bool = True) -> bool: ...
        def is_file(self, *, follow_symlinks: bool = True) -> bool: ...

    class DirEntryRef(NamedTuple):
        """A directory entry: an open directory descriptor and a name, as the `*at` system calls take them."""

        folder: int
        name: str

        def status(self) -> os.stat_result:
            """Return the entry's `lstat` result. Raises OSError."""

        def read_link(self) -> str:
            """Return the target of this symlink."""

        def make_link(self, target: str) -> None:
            """Create this entry as a symlink. Raises OSError unless the system `has_links`."""

        def unlink(self) -> None:
            """Delete this file or symlink."""

        def remove_folder(self) -> None:
            """Delete this directory, which must be empty."""

        def set_mode(self, mode: int) -> None:
            """Set the permission bits, if the system has any.

            This follows a symlink, so the directory must be private.
            """

        def set_mtime(self, mtime_ns: int) -> None:
            """Set the modification and access times. This follows a symlink, so the directory must be private."""

        def set_owner(self, user_id: int) -> None:
            """Give the entry to a user, if the system has such ids."""

    def open_folder(path: Path, *, follows_links: bool = True) -> int:
        """Open a directory, for use in a `DirEntryRef`. `follows_links` concerns only the last name."""

    def list_folder(folder: int | str | Path) -> list[str]:
        """Return the names in a directory, in any order."""

    def scan_folder(folder: int | str | Path) -> AbstractContextManager[Iterator[ListedEntry]]:
        """List a directory as `os.scandir` does. The status of an entry is as in `path_status`."""

    def path_status(path: str | Path) -> os.stat_result:
        """Return the status of what a path leads to. `st_ctime` is the time of its last change on every system."""

    def link_status(path: str | Path) -> os.stat_result:
        """Like `path_status`, but describe a link itself.

        Any entry that redirects to another name has the type `S_IFLNK`.
        """

    def birth_time_ns(path: str | Path) -> int | None:
        """Return when an entry's inode was created. Only Linux, which soon reuses an inode, tells. Never raises."""

    def is_link(path: str | Path) -> bool:
        """Return whether `link_status` finds a link. Never raises."""

    def pinned_path(folder: int) -> Path | None:
        """Return a path that refers to an open directory even if that is renamed or replaced. Only Linux has one.

        A child process can use it too, for as long as the directory stays open.
        """

    def open_child(at: DirEntryRef, mode: int | None = None) -> int:
        """Open a folder that is not a symlink. With `mode`, create it if it is missing. Raises OSError."""

    def make_folder(at: DirEntryRef, mode: int) -> None:
        """Create a folder. The umask or its parent's default ACL reduces `mode`, if the system has any. Raises OSError."""

    def remove_tree(path: Path) -> None:
        """Delete a file or folder recursively, ignoring errors."""

    def hard_link(source: DirEntryRef, target: DirEntryRef) -> None:
        """Give a file or symlink another name. Raises OSError."""

    def rename_new(source: DirEntryRef, target: DirEntryRef) -> None:
        """Rename a file or folder. Raises FileExistsError if the target exists, instead of replacing it."""

    def rename_in_use(source: DirEntryRef, target: DirEntryRef) -> None:
        """Like `rename_new`, for an entry that the user may be saving. A save during the call is not lost."""

    def rename_over(source: DirEntryRef, target: DirEntryRef) -> None:
        """Rename an entry, and atomically replace the target if it exists. Raises OSError."""

    def can_exchange(folder: int) -> bool:
        """Return whether a file system really swaps entries, by trying it in a private directory. Raises OSError.

        Only one thread at a time may try it in a directory. A crash can leave two tiny files there.
        """

    def exchange(one: DirEntryRef, other: DirEntryRef) -> bool:
        """Atomically swap two entries. Return False if the file system rejects that. Raises OSError.

        Ask `can_exchange` first: some drivers, such as that for FAT on macOS, overwrite `other` and report success.
        """

elif sys.platform == "win32":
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
