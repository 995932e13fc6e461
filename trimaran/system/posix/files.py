"""Opens, reads and writes files, and reports what the system knows about an open file.

A function that has the parameter `folder` looks up a relative `path` in that open directory. `follows_links` concerns
only the last name of the path. The `mode` of a new file is reduced by the umask.
"""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import stat
import struct
import sys
import time
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import BinaryIO, Final

assert sys.platform != "win32"

from trimaran.system._open_file import OpenFile

# The names under which a process can open its own standard streams.
STDIN: Final = Path("/dev/stdin")
STDOUT: Final = Path("/dev/stdout")

# O_NONBLOCK avoids hanging if the file was replaced by a FIFO.
_READ: Final = os.O_RDONLY | os.O_NONBLOCK
# Updating the access time can block on the file system's journal and delay all readers.
_NO_ATIME: Final = getattr(os, "O_NOATIME", 0)
_SECTOR_BYTES: Final = 512  # The unit of `st_blocks`.


# --- Opening ---


def open_regular_file(
    path: str, *, folder: int | None = None, follows_links: bool = True
) -> AbstractContextManager[int]:
    """Open a regular file for reading, for use in a `with` statement. Raises OSError for any other file type."""
    flags = _READ if follows_links else _READ | os.O_NOFOLLOW
    try:
        descriptor = os.open(path, flags | _NO_ATIME, dir_fd=folder)
    except PermissionError:  # Only the file's owner may use O_NOATIME.
        descriptor = os.open(path, flags, dir_fd=folder)
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "it is not a file", path)
    except OSError:
        os.close(descriptor)
        raise
    return OpenFile(descriptor)


def open_for_reading(path: str | Path, *, folder: int | None = None) -> int:
    """Open one of this program's own files. The caller closes the descriptor."""
    return os.open(path, os.O_RDONLY, dir_fd=folder)


def open_for_update(
    path: str | Path,
    *,
    folder: int | None = None,
    creates: bool = True,
    appends: bool = False,
    follows_links: bool = True,
) -> int:
    """Open a file for reading and writing, without truncating it. The caller closes the descriptor.

    A new file is private. With `appends`, every write goes to the end.
    """
    flags = os.O_RDWR | (os.O_CREAT if creates else 0) | (os.O_APPEND if appends else 0)
    if not follows_links:
        flags |= os.O_NOFOLLOW | os.O_NONBLOCK
    return os.open(path, flags, 0o600, dir_fd=folder)


def create_file(path: str | Path, mode: int = 0o600, *, folder: int | None = None) -> BinaryIO:
    """Open a new file, which by default only its owner can read. Raises FileExistsError, even for a symlink."""
    return os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode, dir_fd=folder), "w+b")


def is_own_descriptor(path: Path) -> bool:
    """Return whether a path names a descriptor of this process, such as stdin or a shell's `<(...)`."""
    return path == STDIN or path.parent in (Path("/dev/fd"), Path("/proc/self/fd"))


# --- Reading and writing at an offset, which several threads may do at once ---


def read_at(descriptor: int, size_bytes: int, offset: int) -> bytes:
    """Read at most `size_bytes`. The result is empty at the end of the file."""
    return os.pread(descriptor, size_bytes, offset)


def read_into(descriptor: int, buffer: memoryview, offset: int) -> int:
    """Fill a buffer as far as possible with one read, and return the number of bytes."""
    return os.preadv(descriptor, [buffer], offset)


def write_all(descriptor: int, data: bytes | memoryview, offset: int) -> None:
    while data:
        count = os.pwrite(descriptor, data, offset)
        data, offset = data[count:], offset + count


def enlarge_pipe(descriptor: int, size_bytes: int) -> None:
    """Enlarge the buffer of a pipe if that is possible. Never raises, even for a descriptor that is no pipe."""
    if sys.platform == "linux":
        with suppress(OSError):
            fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, size_bytes)


# --- Metadata ---


def file_status(descriptor: int) -> os.stat_result:
    """Return the status of an open file or directory. `st_ctime` is the time of its last change on every system."""
    return os.fstat(descriptor)


def is_readable_by_others(path: Path) -> bool:
    """Return whether the permission bits give other users access to a file."""
    return bool(path.stat().st_mode & 0o077)


def mark_as_from_internet(path: Path) -> None:
    """Tell other programs to distrust a file, as a browser does, if this system has such a mark. Never raises."""


def set_size(descriptor: int, size_bytes: int) -> None:
    """Truncate or extend an open file. This writes no data."""
    os.ftruncate(descriptor, size_bytes)


def set_mode(descriptor: int, mode: int) -> None:
    """Set the permission bits of an open file."""
    os.fchmod(descriptor, mode)


def disk_usage_bytes(status: os.stat_result) -> int:
    """Return the space that a file takes, which includes preallocated ranges, and excludes holes."""
    return status.st_blocks * _SECTOR_BYTES


def is_unallocated(descriptor: int, offset: int, length: int) -> bool:
    """Return whether the file system stores no data for a range of a file. This moves the file position."""
    try:
        return os.lseek(descriptor, offset, os.SEEK_DATA) >= offset + length
    except OSError as error:
        return error.errno == errno.ENXIO and os.fstat(descriptor).st_size >= offset + length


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


def is_range_locked(descriptor: int, start: int, size_bytes: int, *, counts_readers: bool) -> bool:
    """Return whether another process has a write lock, or perhaps a read lock, on a range; see F_GETLK in fcntl(2)."""
    lock_type = fcntl.F_WRLCK if counts_readers else fcntl.F_RDLCK
    if sys.platform == "darwin":
        layout, fields, type_index = "qqihh", (start, size_bytes, 0, lock_type, os.SEEK_SET), 3
    else:
        layout, fields, type_index = "hhqqi4x", (lock_type, os.SEEK_SET, start, size_bytes, 0), 0
    found = struct.unpack(layout, fcntl.fcntl(descriptor, fcntl.F_GETLK, struct.pack(layout, *fields)))
    return bool(found[type_index] != fcntl.F_UNLCK)
