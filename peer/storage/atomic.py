"""File system primitives: atomic renames that never overwrite, and path lookup that never follows symlinks.

Operations are relative to open directory descriptors (the `openat` family), which prevents symlink races.
System calls that Python does not expose are made through ctypes.

The fallback of `rename_new` is weaker. Without an exclusive rename it uses a hard link, so a crash can leave
both names. Without hard links it checks and then renames, and can overwrite a file that appears in between.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import shutil
import signal
import stat
import sys
import time
from collections.abc import Container
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple, Self

from peer.paths import temporary_name
from peer.storage.index import Signature

_DIRECTORY_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY
_FICLONE: Final = 0x40049409  # See ioctl_ficlone(2).
# The types of ext4, XFS, Btrfs, ZFS, F2FS, tmpfs and overlayfs; see statfs(2).
_LOCAL_FILE_SYSTEMS: Final = (0xEF53, 0x58465342, 0x9123683E, 0x2FC12FC1, 0xF2F52010, 0x01021994, 0x794C7630)
# On macOS, the last two are different errors.
_UNSUPPORTED: Final = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)

# The umask can only be read by setting it, which affects all threads, so it is read once at import.
PROCESS_UMASK: Final = os.umask(0o077)
os.umask(PROCESS_UMASK)

_libc = ctypes.CDLL(None, use_errno=True)
HAS_SYNCFS: Final = hasattr(_libc, "syncfs")
_rename_with_flag: Final = getattr(_libc, "renameat2", None) or getattr(_libc, "renameatx_np", None)
# The flags of renameat2(2) on Linux, and of renameatx_np(2) on macOS.
_NO_REPLACE: Final = 1 if hasattr(_libc, "renameat2") else 4
_EXCHANGE: Final = 2


class DirEntryRef(NamedTuple):
    """A directory entry: an open directory descriptor and a name, as the `*at` system calls take them."""

    folder: int
    name: str

    def status(self) -> os.stat_result:
        """Return the entry's `lstat` result. Raises OSError."""
        return os.stat(self.name, dir_fd=self.folder, follow_symlinks=False)

    def signature(self) -> Signature:
        """Return the entry's signature, without following a symlink. Raises OSError."""
        return Signature.from_stat(self.status())


class Tree:
    """Resolves paths below a root folder without following symlinks. A context manager; not thread-safe."""

    def __init__(self, folder: Path | int) -> None:
        """Open the root. A descriptor is duplicated, so the caller keeps its own. Raises OSError."""
        self.root = os.dup(folder) if isinstance(folder, int) else os.open(folder, _DIRECTORY_FLAGS)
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
            folder = _open_folder(DirEntryRef(folder, parent), folder_mode)
            prefix += f"{parent}/"
            self._open_folders.append((prefix, folder))
        return DirEntryRef(folder, name)


def _open_folder(at: DirEntryRef, mode: int | None = None) -> int:
    """Open a folder that is not a symlink. With `mode`, create it if it is missing. Raises OSError."""
    try:
        return os.open(at.name, _DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=at.folder)
    except FileNotFoundError:
        if mode is None:
            raise
    with suppress(FileExistsError):
        make_folder(at, mode)
    return _open_folder(at)


def make_folder(at: DirEntryRef, mode: int) -> None:
    """Create a folder with exactly `mode`, regardless of the umask. Raises OSError.

    An inherited setgid bit is preserved, so that new files in a multi-user directory get its group.
    """
    os.mkdir(at.name, mode, dir_fd=at.folder)
    if at.status().st_mode & ~stat.S_ISGID == stat.S_IFDIR | mode:
        return
    folder = _open_folder(at)
    try:
        with suppress(OSError):  # Some file systems do not support modes.
            os.fchmod(folder, mode | os.fstat(folder).st_mode & stat.S_ISGID)
    finally:
        os.close(folder)


@lru_cache(maxsize=1024)
def stores_executable_bit(folder: Path) -> bool:
    """Probe whether the file system of a folder stores the executable bit, as Git does for `core.fileMode`.

    exFAT and many SMB mounts show one fixed mode for all files. A folder that cannot be written counts as storing it.
    """
    probe = folder / temporary_name()
    try:
        probe.touch(exist_ok=False)
    except OSError:
        return True
    try:
        toggled = (probe.stat().st_mode ^ stat.S_IXUSR) & 0o777
        probe.chmod(toggled)
        return probe.stat().st_mode & stat.S_IXUSR == toggled & stat.S_IXUSR
    except OSError:
        return False
    finally:
        probe.unlink(missing_ok=True)


def reports_all_changes(folder: Path) -> bool:
    """Whether inotify sees every change in a folder. It misses those that other hosts make on a network disk."""
    status = (ctypes.c_ulong * 32)()  # This is larger than a `struct statfs`, whose first field is the type.
    return (
        sys.platform == "linux"
        and not _libc.statfs(bytes(folder), status)
        and status[0] in _LOCAL_FILE_SYSTEMS
    )


def may_be_written(descriptor: int, idle_seconds: float = 3600) -> bool:
    """Return whether any process may have this file open for writing. Raises OSError.

    Linux grants a read lease only if none has; see fcntl(2). Without leases, the file must have been idle for this long.
    """
    if sys.platform == "linux":
        try:
            # Breaking a lease sends SIGIO, which would kill the daemon. SIGURG is ignored by default.
            fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        except BlockingIOError:
            return True
        except OSError:
            pass
        else:
            return False
    return time.time() - os.fstat(descriptor).st_ctime < idle_seconds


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
        os.unlink(source.name, dir_fd=source.folder)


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
    _raise_errno(_UNSUPPORTED, target.name)
    return False


def _raise_errno(ignored: Container[int] = (), name: str | None = None) -> None:
    """Raise the error of the last failed call to `_libc`, unless it is `ignored`."""
    code = ctypes.get_errno()
    if code not in ignored:
        raise OSError(code, os.strerror(code), name)


def reflink(source: int, target: Path) -> bool:
    """Create the absolute path `target` as a copy-on-write clone of an open file.

    Returns False if the file system cannot do that, and may then leave an empty file. Raises OSError.
    """
    if hasattr(_libc, "fclonefileat"):  # macOS, which ignores the directory descriptor for an absolute path.
        return not _libc.fclonefileat(source, -1, bytes(target), 0)
    with target.open("xb") as file, suppress(OSError):
        fcntl.ioctl(file, _FICLONE, source)
        return True
    return False


def sync_file_system(descriptor: int) -> bool:
    """Flush the file system of an open file with syncfs(2). Return False if unsupported. Raises OSError."""
    if not HAS_SYNCFS:
        return False
    if _libc.syncfs(descriptor):
        _raise_errno()
    return True


def reserve(descriptor: int, start: int, end: int) -> None:
    """Preallocate the byte range [start, end) if the file system supports fallocate(2). Raises OSError.

    `os.posix_fallocate` is avoided because its fallback writes to every block.
    """
    if not hasattr(_libc, "fallocate"):
        return
    if _libc.fallocate(descriptor, 0, ctypes.c_longlong(start), ctypes.c_longlong(end - start)):
        _raise_errno((*_UNSUPPORTED, errno.ENODEV))


def write_all(descriptor: int, data: bytes | memoryview, offset: int) -> None:
    while data:
        count = os.pwrite(descriptor, data, offset)
        data, offset = data[count:], offset + count
