"""Atomic file writes and fsync helpers that survive a crash or power failure, on Linux and macOS.

All functions block.
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
from pathlib import Path
from typing import Final

from trimaran.system.files import create_file

_DROP_CACHE: Final = getattr(os, "POSIX_FADV_DONTNEED", 0)


def sync_data(descriptor: int) -> None:
    """Flush an open file's content and size to disk (fdatasync)."""
    if not _full_fsync(descriptor):
        getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_all(descriptor: int) -> None:
    """Flush an open file or directory to disk, including its metadata (fsync)."""
    if not _full_fsync(descriptor):
        os.fsync(descriptor)


def sync_to_drive(descriptor: int) -> None:
    """Write an open file to the drive, which may keep it in a volatile cache until the next `sync_all`.

    On macOS this is far cheaper than `sync_all`, so use it for each file of a batch.
    """
    os.fsync(descriptor)


def _full_fsync(descriptor: int) -> bool:
    """Sync with F_FULLFSYNC. On macOS, plain `fsync` leaves the data in the drive's volatile cache.

    Return False on other systems, and on file systems without support, such as network drives.
    """
    if not hasattr(fcntl, "F_FULLFSYNC"):
        return False
    try:
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY):
            raise
        return False
    return True


def drop_cache(descriptor: int) -> None:
    """Evict a synced file from the page cache, so that the next read hits the disk. Does nothing on macOS."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, 0, 0, _DROP_CACHE)


def write_durably(path: Path, data: bytes, *, mode: int = 0o644) -> None:
    """Create or replace a file atomically: after a crash it has either the old or the new content.

    The data is written to a temporary file with the permissions `mode`, synced, and renamed. Missing parent
    directories are created. Raises OSError.
    """
    new_directories = [directory for directory in path.parents if not directory.exists()]
    path.parent.mkdir(parents=True, exist_ok=True)
    # The name is random, because two threads may write the same file concurrently.
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.new")
    try:
        with create_file(temporary, mode) as file:
            file.write(data)
            file.flush()
            sync_all(file.fileno())
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    # `sync_folder` ignores file systems that cannot sync a directory. For keys and settings that is an error.
    for created in (path, *new_directories):
        folder = os.open(created.parent, os.O_RDONLY)
        try:
            sync_all(folder)
        finally:
            os.close(folder)


def sync_folder(folder: Path) -> None:
    """Flush the directory entries of `folder` to disk, if the file system supports that."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_open_folder(descriptor)
    finally:
        os.close(descriptor)


def sync_open_folder(descriptor: int) -> None:
    """Like `sync_folder`, for an open directory descriptor."""
    try:
        sync_all(descriptor)
    except OSError as error:  # Some network file systems cannot sync a directory.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
