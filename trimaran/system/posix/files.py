"""Opens, reads and writes files, with open(2), pread(2) and fcntl(2)."""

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

from trimaran.system._descriptor import Descriptor
from trimaran.system.posix.file_systems import is_on_network_file_system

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
    return Descriptor(descriptor)


def open_for_reading(path: str | Path, *, folder: int | None = None) -> int:
    return os.open(path, os.O_RDONLY, dir_fd=folder)


def open_for_update(
    path: str | Path,
    *,
    folder: int | None = None,
    creates: bool = True,
    appends: bool = False,
    follows_links: bool = True,
) -> int:
    flags = os.O_RDWR | (os.O_CREAT if creates else 0) | (os.O_APPEND if appends else 0)
    if not follows_links:
        flags |= os.O_NOFOLLOW | os.O_NONBLOCK
    return os.open(path, flags, 0o600, dir_fd=folder)


def create_file(path: str | Path, mode: int = 0o600, *, folder: int | None = None) -> BinaryIO:
    return os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode, dir_fd=folder), "w+b")


def is_own_descriptor(path: Path) -> bool:
    return path == STDIN or path.parent in (Path("/dev/fd"), Path("/proc/self/fd"))


# --- Reading and writing at an offset, which several threads may do at once ---


def read_at(descriptor: int, size_bytes: int, offset: int) -> bytes:
    return os.pread(descriptor, size_bytes, offset)


def read_into(descriptor: int, buffer: memoryview, offset: int) -> int:
    return os.preadv(descriptor, [buffer], offset)


def write_all(descriptor: int, data: bytes | memoryview, offset: int) -> None:
    while data:
        count = os.pwrite(descriptor, data, offset)
        data, offset = data[count:], offset + count


def enlarge_pipe(descriptor: int, size_bytes: int) -> None:
    if sys.platform == "linux":
        with suppress(OSError):
            fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, size_bytes)


# --- Metadata ---


def file_status(descriptor: int) -> os.stat_result:
    return os.fstat(descriptor)


def is_readable_by_others(path: Path) -> bool:
    return bool(path.stat().st_mode & 0o077)


def mark_as_from_internet(path: Path) -> None:
    """Do nothing."""


def set_size(descriptor: int, size_bytes: int) -> None:
    os.ftruncate(descriptor, size_bytes)


def set_sparse(name: str, folder: int, *, is_sparse: bool) -> None:
    """Do nothing, because every file may have holes."""


def set_mode(descriptor: int, mode: int) -> None:
    os.fchmod(descriptor, mode)


def disk_usage_bytes(path: str | Path) -> int:
    return os.lstat(path).st_blocks * _SECTOR_BYTES


def is_unallocated(descriptor: int, offset: int, length: int) -> bool:
    try:
        return os.lseek(descriptor, offset, os.SEEK_DATA) >= offset + length
    except OSError as error:
        return error.errno == errno.ENXIO and os.fstat(descriptor).st_size >= offset + length


def may_be_written(descriptor: int, idle_seconds: float = 3600) -> bool:
    """Linux grants a read lease only if no process has the file open for writing; see fcntl(2).

    NFS 4 and SMB also refuse it whenever the server has not delegated the file, so there that proves nothing.
    """
    if sys.platform == "linux":
        try:
            # Breaking a lease sends SIGIO, which would kill the daemon. SIGURG is ignored by default.
            fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        except BlockingIOError:
            if not is_on_network_file_system(Path(f"/proc/self/fd/{descriptor}")):
                return True
        except OSError:
            pass
        else:
            return False
    return time.time() - os.fstat(descriptor).st_ctime < idle_seconds


def is_range_locked(descriptor: int, start: int, size_bytes: int, *, counts_readers: bool) -> bool:
    """See F_GETLK in fcntl(2)."""
    lock_type = fcntl.F_WRLCK if counts_readers else fcntl.F_RDLCK
    if sys.platform == "darwin":
        layout, fields, type_index = "qqihh", (start, size_bytes, 0, lock_type, os.SEEK_SET), 3
    else:
        layout, fields, type_index = "hhqqi4x", (lock_type, os.SEEK_SET, start, size_bytes, 0), 0
    found = struct.unpack(layout, fcntl.fcntl(descriptor, fcntl.F_GETLK, struct.pack(layout, *fields)))
    return bool(found[type_index] != fcntl.F_UNLCK)
