"""Facts about a file system from statfs(2), and the calls that only Linux or macOS has."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

assert sys.platform != "win32"

from trimaran.system.posix._libc import UNSUPPORTED, libc, raise_errno

HAS_SYNCFS: Final = hasattr(libc, "syncfs")
_FICLONE: Final = 0x40049409  # See ioctl_ficlone(2).
# macOS sets this extended attribute on the top directory of each File Provider, such as Documents when it is in iCloud.
_CLOUD_MARK: Final = b"com.apple.file-provider-domain-id"
# The types of ext4, XFS, Btrfs, ZFS, F2FS, tmpfs and overlayfs; see statfs(2).
_LOCAL_FILE_SYSTEMS: Final = (0xEF53, 0x58465342, 0x9123683E, 0x2FC12FC1, 0xF2F52010, 0x01021994, 0x794C7630)
# The types of NFS, CIFS, SMB2, Ceph, AFS, Lustre, GPFS and BeeGFS.
_NETWORK_FILE_SYSTEMS: Final = (
    0x6969,
    0xFF534D42,
    0xFE534D42,
    0x00C36400,
    0x5346414F,
    0x0BD00BD0,
    0x47504653,
    0x19830326,
)


def file_system_id(folder: Path) -> str:
    return str(os.statvfs(folder).f_fsid)


def block_bytes(folder: Path) -> int:
    return os.statvfs(folder).f_bsize


def reports_all_changes(folder: Path) -> bool:
    """inotify misses the changes that other hosts make on a network disk."""
    return _type_of(folder) in _LOCAL_FILE_SYSTEMS


def is_on_network_file_system(folder: Path) -> bool:
    return _type_of(folder) in _NETWORK_FILE_SYSTEMS


def _type_of(folder: Path) -> int | None:
    """Return the Linux type of a folder's file system, or None if it is unknown."""
    status = (ctypes.c_ulong * 32)()  # This is larger than a `struct statfs`, whose first field is the type.
    is_known = sys.platform == "linux" and not libc.statfs(bytes(folder), status)
    return status[0] if is_known else None


def reflink(source: int, target: Path) -> bool:
    if hasattr(libc, "fclonefileat"):  # macOS, which ignores the directory descriptor for an absolute path.
        return not libc.fclonefileat(source, -1, bytes(target), 0)
    with target.open("xb") as file, suppress(OSError):
        fcntl.ioctl(file, _FICLONE, source)
        return True
    return False


def sync_file_system(descriptor: int) -> bool:
    if not HAS_SYNCFS:
        return False
    if libc.syncfs(descriptor):
        raise_errno()
    return True


def reserve(descriptor: int, start: int, end: int) -> None:
    """`os.posix_fallocate` is avoided because its fallback writes to every block."""
    if not hasattr(libc, "fallocate"):
        return
    if libc.fallocate(descriptor, 0, ctypes.c_longlong(start), ctypes.c_longlong(end - start)):
        raise_errno((*UNSUPPORTED, errno.ENODEV))


def sync_tree(folder: int, path: Path) -> None:
    if not sync_file_system(folder):
        os.sync()


def sync_problem(folder: Path) -> str | None:
    """A cloud service of macOS evicts files, and reading one then blocks for its download, or fails."""
    if sys.platform == "darwin":
        path = folder.resolve()
        is_marked = any(
            libc.getxattr(bytes(directory), _CLOUD_MARK, None, ctypes.c_size_t(0), 0, 0) >= 0
            for directory in (path, *path.parents)
        )
        if is_marked or path.is_relative_to(Path.home().resolve() / "Library/Mobile Documents"):
            return "a cloud service, such as iCloud Drive, manages it"
    return None
