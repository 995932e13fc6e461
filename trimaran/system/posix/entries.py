"""Directory entries. Operations are relative to open directories (the `openat` family), which prevents symlink races.

The fallback of `rename_new` is weaker. Without an exclusive rename it uses a hard link, so a crash can leave
both names. Without hard links it checks and then renames, and can overwrite a file that appears in between.
"""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import struct
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Final, NamedTuple

assert sys.platform != "win32"

from trimaran.system._descriptor import Descriptor
from trimaran.system.posix._libc import UNSUPPORTED, libc, raise_errno

_DIRECTORY_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY
_rename_with_flag: Final = getattr(libc, "renameat2", None) or getattr(libc, "renameatx_np", None)
# The flags of renameat2(2) on Linux, and of renameatx_np(2) on macOS.
_NO_REPLACE: Final = 1 if hasattr(libc, "renameat2") else 4
_EXCHANGE: Final = 2
_AT_FDCWD, _NO_FOLLOW, _BIRTH_TIME = -100, 0x100, 0x800  # See statx(2).

# The umask can only be read by setting it, which affects all threads, so it is read once at import. The library does
# not import this module.
PROCESS_UMASK: Final = os.umask(0o077)
os.umask(PROCESS_UMASK)


type ListedEntry = os.DirEntry[str]


class DirEntryRef(NamedTuple):
    folder: int
    name: str

    def status(self) -> os.stat_result:
        return os.stat(self.name, dir_fd=self.folder, follow_symlinks=False)

    def read_link(self) -> str:
        return os.readlink(self.name, dir_fd=self.folder)

    def make_link(self, target: str) -> None:
        os.symlink(target, self.name, dir_fd=self.folder)

    def unlink(self) -> None:
        os.unlink(self.name, dir_fd=self.folder)

    def remove_folder(self) -> None:
        os.rmdir(self.name, dir_fd=self.folder)

    def set_mode(self, mode: int) -> None:
        os.chmod(self.name, mode, dir_fd=self.folder)

    def set_mtime(self, mtime_ns: int) -> None:
        os.utime(self.name, ns=(mtime_ns, mtime_ns), dir_fd=self.folder)

    def set_owner(self, user_id: int) -> None:
        os.chown(self.name, user_id, -1, dir_fd=self.folder, follow_symlinks=False)


def open_folder(path: Path, *, follows_links: bool = True) -> int:
    return os.open(path, _DIRECTORY_FLAGS | (0 if follows_links else os.O_NOFOLLOW))


def list_folder(folder: int | str | Path) -> list[str]:
    return os.listdir(folder)  # noqa: PTH208 - it may be a descriptor


def scan_folder(folder: int | str | Path) -> AbstractContextManager[Iterator[ListedEntry]]:
    return os.scandir(folder)


def path_status(path: str | Path) -> os.stat_result:
    return os.stat(path)  # noqa: PTH116 - faster


def link_status(path: str | Path) -> os.stat_result:
    return os.lstat(path)


def birth_time_ns(path: str | Path) -> int | None:
    status = ctypes.create_string_buffer(256)  # A `struct statx`.
    if not hasattr(libc, "statx") or libc.statx(
        _AT_FDCWD, os.fsencode(path), _NO_FOLLOW, _BIRTH_TIME, status
    ):
        return None
    mask, seconds, nanoseconds = map(int, struct.unpack_from("=I76xqI", status))
    return seconds * 10**9 + nanoseconds if mask & _BIRTH_TIME else None


def is_link(path: str | Path) -> bool:
    return os.path.islink(path)  # noqa: PTH114 - raises no PermissionError


def pinned_path(folder: int) -> Path | None:
    path = Path("/proc/self/fd").resolve() / str(folder)
    return path if path.exists() else None


def open_child(at: DirEntryRef, mode: int | None = None) -> int:
    try:
        return os.open(at.name, _DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=at.folder)
    except FileNotFoundError:
        if mode is None:
            raise
    with suppress(FileExistsError):
        make_folder(at, mode)
    return open_child(at)


def make_folder(at: DirEntryRef, mode: int) -> None:
    os.mkdir(at.name, mode, dir_fd=at.folder)


def remove_tree(path: Path) -> None:
    with suppress(OSError):
        if path.is_dir() and not path.is_symlink():
            for _, _, _, folder in os.fwalk(path):
                with suppress(OSError):  # A read-only folder cannot be emptied.
                    os.fchmod(folder, 0o700)
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()


def hard_link(source: DirEntryRef, target: DirEntryRef) -> None:
    os.link(
        source.name, target.name, src_dir_fd=source.folder, dst_dir_fd=target.folder, follow_symlinks=False
    )


def rename_new(source: DirEntryRef, target: DirEntryRef) -> None:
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
    """This avoids the fallback of `rename_new`, which would delete a file that is saved between link and unlink."""
    if not _rename(source, target, _NO_REPLACE):
        _check_and_rename(source, target)


def _check_and_rename(source: DirEntryRef, target: DirEntryRef) -> None:
    with suppress(FileNotFoundError):
        target.status()
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), target.name)
    rename_over(source, target)


def rename_over(source: DirEntryRef, target: DirEntryRef) -> None:
    os.rename(source.name, target.name, src_dir_fd=source.folder, dst_dir_fd=target.folder)


def can_exchange(folder: int) -> bool:
    """The two files differ in size, because not every file system has stable inode numbers."""
    probes = [DirEntryRef(folder, f"exchange-{size_bytes}") for size_bytes in (0, 1)]
    try:
        for size_bytes, probe in enumerate(probes):
            descriptor = os.open(probe.name, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=folder)
            with Descriptor(descriptor):
                os.ftruncate(descriptor, size_bytes)
        with suppress(FileNotFoundError):  # The driver has done an ordinary rename.
            return exchange(*probes) and [probe.status().st_size for probe in probes] == [1, 0]
        return False
    finally:
        for probe in probes:
            with suppress(FileNotFoundError):
                probe.unlink()


def exchange(one: DirEntryRef, other: DirEntryRef) -> bool:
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
