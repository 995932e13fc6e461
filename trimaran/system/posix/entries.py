"""Directory entries: atomic renames that never overwrite, and path lookup that never follows symlinks.

Operations are relative to open directory descriptors (the `openat` family), which prevents symlink races.

The fallback of `rename_new` is weaker. Without an exclusive rename it uses a hard link, so a crash can leave
both names. Without hard links it checks and then renames, and can overwrite a file that appears in between.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

assert sys.platform != "win32"

from trimaran.system.posix._libc import UNSUPPORTED, libc, raise_errno

_DIRECTORY_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY
_rename_with_flag: Final = getattr(libc, "renameat2", None) or getattr(libc, "renameatx_np", None)
# The flags of renameat2(2) on Linux, and of renameatx_np(2) on macOS.
_NO_REPLACE: Final = 1 if hasattr(libc, "renameat2") else 4
_EXCHANGE: Final = 2

# The umask can only be read by setting it, which affects all threads, so it is read once at import. The library does
# not import this module.
PROCESS_UMASK: Final = os.umask(0o077)
os.umask(PROCESS_UMASK)


ListedEntry: TypeAlias = "os.DirEntry[str]"


class DirEntryRef(NamedTuple):
    """A directory entry: an open directory descriptor and a name, as the `*at` system calls take them."""

    folder: int
    name: str

    def status(self) -> os.stat_result:
        """Return the entry's `lstat` result. Raises OSError."""
        return os.stat(self.name, dir_fd=self.folder, follow_symlinks=False)

    def read_link(self) -> str:
        """Return the target of this symlink."""
        return os.readlink(self.name, dir_fd=self.folder)

    def make_link(self, target: str) -> None:
        """Create this entry as a symlink."""
        os.symlink(target, self.name, dir_fd=self.folder)

    def unlink(self) -> None:
        """Delete this file or symlink."""
        os.unlink(self.name, dir_fd=self.folder)

    def remove_folder(self) -> None:
        """Delete this directory, which must be empty."""
        os.rmdir(self.name, dir_fd=self.folder)

    def set_mode(self, mode: int) -> None:
        """Set the permission bits. This follows a symlink, so the directory must be private."""
        os.chmod(self.name, mode, dir_fd=self.folder)

    def set_mtime(self, mtime_ns: int) -> None:
        """Set the modification and access times. This follows a symlink, so the directory must be private."""
        os.utime(self.name, ns=(mtime_ns, mtime_ns), dir_fd=self.folder)

    def set_owner(self, user_id: int = -1, group_id: int = -1) -> None:
        """Give the entry to a user, a group or both. An id of -1 stays as it is."""
        os.chown(self.name, user_id, group_id, dir_fd=self.folder, follow_symlinks=False)


def open_folder(path: Path, *, follows_links: bool = True) -> int:
    """Open a directory, for use in a `DirEntryRef`. `follows_links` concerns only the last name."""
    return os.open(path, _DIRECTORY_FLAGS | (0 if follows_links else os.O_NOFOLLOW))


def list_folder(folder: int | str | Path) -> list[str]:
    """Return the names in a directory, in any order."""
    return os.listdir(folder)  # noqa: PTH208 - it may be a descriptor


def scan_folder(folder: int | str | Path) -> AbstractContextManager[Iterator[ListedEntry]]:
    """List a directory as `os.scandir` does. The status of an entry is as in `path_status`."""
    return os.scandir(folder)


def path_status(path: str | Path) -> os.stat_result:
    """Return the status of what a path leads to. `st_ctime` is the time of its last change on every system."""
    return os.stat(path)  # noqa: PTH116 - faster


def link_status(path: str | Path) -> os.stat_result:
    """Like `path_status`, but describe a link itself. Any entry that redirects to another name has the type `S_IFLNK`."""
    return os.lstat(path)


def is_link(path: str | Path) -> bool:
    """Return whether `link_status` finds a link. Never raises."""
    return os.path.islink(path)  # noqa: PTH114 - raises no PermissionError


def pinned_path(folder: int) -> Path | None:
    """Return a path that refers to an open directory even if that is renamed or replaced. Only Linux has one."""
    path = Path(f"/proc/self/fd/{folder}")
    return path if path.exists() else None


def open_child(at: DirEntryRef, mode: int | None = None) -> int:
    """Open a folder that is not a symlink. With `mode`, create it if it is missing. Raises OSError."""
    try:
        return os.open(at.name, _DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=at.folder)
    except FileNotFoundError:
        if mode is None:
            raise
    with suppress(FileExistsError):
        make_folder(at, mode)
    return open_child(at)


def make_folder(at: DirEntryRef, mode: int) -> None:
    """Create a folder with exactly `mode`, regardless of the umask. Raises OSError.

    An inherited setgid bit is preserved, so that new files in a multi-user directory get its group.
    """
    os.mkdir(at.name, mode, dir_fd=at.folder)
    if at.status().st_mode & ~stat.S_ISGID == stat.S_IFDIR | mode:
        return
    folder = open_child(at)
    try:
        with suppress(OSError):  # Some file systems do not support modes.
            os.fchmod(folder, mode | os.fstat(folder).st_mode & stat.S_ISGID)
    finally:
        os.close(folder)


def remove_tree(path: Path) -> None:
    """Delete a file or folder recursively, ignoring errors."""
    with suppress(OSError):
        if path.is_dir() and not path.is_symlink():
            for _, _, _, folder in os.fwalk(path):
                with suppress(OSError):  # A read-only folder cannot be emptied.
                    os.fchmod(folder, 0o700)
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()


def hard_link(source: DirEntryRef, target: DirEntryRef) -> None:
    """Give a file or symlink another name. Raises OSError."""
    os.link(
        source.name, target.name, src_dir_fd=source.folder, dst_dir_fd=target.folder, follow_symlinks=False
    )


def rename_new(source: DirEntryRef, target: DirEntryRef) -> None:
    """Rename a file or folder. Raises FileExistsError if the target exists, instead of replacing it."""
    if _rename(source, target, _NO_REPLACE):
        return
    # The file system has no exclusive rename. A hard link also fails if the name exists. Without hard links,
    # fall back to a check followed by a rename.
    try:
        hard_link(source, target)
    except FileExistsError:
        raise
    except OSError:
        _check_and_rename(source, target)
    else:
        source.unlink()


def rename_in_use(source: DirEntryRef, target: DirEntryRef) -> None:
    """Like `rename_new`, for an entry that the user may be saving.

    The fallback of `rename_new` links and then unlinks, which would delete a file that is saved in between.
    """
    if not _rename(source, target, _NO_REPLACE):
        _check_and_rename(source, target)


def _check_and_rename(source: DirEntryRef, target: DirEntryRef) -> None:
    with suppress(FileNotFoundError):
        target.status()
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), target.name)
    rename_over(source, target)


def rename_over(source: DirEntryRef, target: DirEntryRef) -> None:
    """Rename an entry, and atomically replace the target if it exists. Raises OSError."""
    os.rename(source.name, target.name, src_dir_fd=source.folder, dst_dir_fd=target.folder)


def exchange(one: DirEntryRef, other: DirEntryRef) -> bool:
    """Atomically swap two entries. Return False if the file system does not support it. Raises OSError."""
    return _rename(one, other, _EXCHANGE)


def _rename(source: DirEntryRef, target: DirEntryRef, flag: int) -> bool:
    if _rename_with_flag is None:
        return False
    if not _rename_with_flag(
        source.folder, os.fsencode(source.name), target.folder, os.fsencode(target.name), flag
    ):
        return True
    raise_errno(UNSUPPORTED, target.name)
    return False
