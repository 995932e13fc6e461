"""Writing files so that they survive a crash or a power failure, on Linux and on macOS.

Nodes and peers write their keys, certificates and settings with `write_durably`. All functions in this module block.
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
from pathlib import Path
from typing import Final

_DROP_CACHE: Final = getattr(os, "POSIX_FADV_DONTNEED", 0)


def sync_data(descriptor: int) -> None:
    """Wait until the content and the size of an open file are on the disk."""
    if not _sync_drive(descriptor):
        getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_all(descriptor: int) -> None:
    """Wait until an open file or folder is on the disk, with its mode and times, or the names in the folder."""
    if not _sync_drive(descriptor):
        os.fsync(descriptor)


def _sync_drive(descriptor: int) -> bool:
    """Sync as macOS needs it: its `fsync` leaves the data in the drive's own cache, which a power failure clears.

    Return False on other systems, and on file systems that cannot do this, such as network drives.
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
    """Let the next reads of a synced file come from the disk. macOS has no such call, and may read from its cache."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, 0, 0, _DROP_CACHE)


def write_durably(path: Path, data: bytes, *, mode: int = 0o644) -> None:
    """Write a file, replacing an existing one. After a crash the file has either its old or its new content.

    The data is synced under a temporary name with the permissions `mode`, then renamed.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    # The name is unique, because two threads may write the same file.
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            sync_all(file.fileno())
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    # Not `sync_folder`: for keys and settings, a folder that cannot be synced is an error.
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        sync_all(folder)
    finally:
        os.close(folder)


def sync_folder(folder: Path) -> None:
    """Make the names in `folder` survive a power failure."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_open_folder(descriptor)
    finally:
        os.close(descriptor)


def sync_open_folder(descriptor: int) -> None:
    """Make the names in an open folder survive a power failure."""
    try:
        sync_all(descriptor)
    except OSError as error:  # some network file systems cannot sync a folder
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
