"""Changes of names that lose nothing, in folders that are opened without following links."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, Self

_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
# The flags of renameat2(2), which Linux has, and of renameatx_np(2), which macOS has.
_NO_REPLACE: Final = (1, 4)
_EXCHANGE: Final = (2, 2)
# On macOS, the last two are different errors.
_UNSUPPORTED: Final = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)

# The file mode mask of this process. Reading it means setting it for all threads, so it is read only once.
PROCESS_UMASK: Final = os.umask(0o077)
os.umask(PROCESS_UMASK)

_libc = ctypes.CDLL(None, use_errno=True)


class At(NamedTuple):
    """A name in an open folder."""

    folder: int
    name: str

    def status(self) -> os.stat_result:
        return os.stat(self.name, dir_fd=self.folder, follow_symlinks=False)


class Tree:
    """Finds paths below one folder, and follows no link below it. For one thread at a time; use it with `with`."""

    def __init__(self, folder: Path | int) -> None:
        """An open `folder` stays open. Raises OSError."""
        self.root = os.dup(folder) if isinstance(folder, int) else os.open(folder, _FOLDER)
        self._parent = (
            ""  # of the last path; its folder stays open, because the next path is often in it, too
        )
        self._opened = os.dup(self.root)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._opened)
        os.close(self.root)

    def at(self, path: str, *, folder_mode: int | None = None) -> At:
        """Open the folder of a path until the next call. With `folder_mode`, make missing folders. Raises OSError."""
        parent, _, name = path.rpartition("/")
        if parent != self._parent:
            folder = os.dup(self.root)
            try:
                for part in filter(None, parent.split("/")):
                    if folder_mode is not None:
                        with suppress(FileExistsError):
                            make_folder(At(folder, part), folder_mode)
                    inner = os.open(part, _FOLDER | os.O_NOFOLLOW, dir_fd=folder)
                    os.close(folder)
                    folder = inner
            except OSError:
                os.close(folder)
                raise
            os.close(self._opened)
            self._parent, self._opened = parent, folder
        return At(self._opened, name)


def make_folder(at: At, mode: int) -> None:
    """Make a folder with this mode, whatever the umask of the process is. It keeps an inherited setgid bit, which gives
    new files in it the group of a team. Raises OSError."""
    os.mkdir(at.name, mode, dir_fd=at.folder)
    folder = os.open(at.name, _FOLDER | os.O_NOFOLLOW, dir_fd=at.folder)
    try:
        with suppress(PermissionError):  # some disks have no modes
            os.fchmod(folder, mode | os.fstat(folder).st_mode & stat.S_ISGID)
    finally:
        os.close(folder)


def remove_tree(path: Path) -> None:
    """Delete a file or folder. That it is missing is no error."""
    with suppress(OSError):
        if path.is_dir() and not path.is_symlink():
            for _, _, _, folder in os.fwalk(path):
                with suppress(OSError):  # a read-only folder cannot be emptied
                    os.fchmod(folder, 0o700)
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()


def rename_new(source: At, target: At) -> None:
    """Rename a file or folder. Raises FileExistsError if the target exists, instead of replacing it."""
    if _rename(source, target, _NO_REPLACE):
        return
    # The file system cannot do both in one step. A hard link fails if the name is taken; without those, look first.
    try:
        os.link(
            source.name,
            target.name,
            src_dir_fd=source.folder,
            dst_dir_fd=target.folder,
            follow_symlinks=False,
        )
    except FileExistsError:
        raise
    except OSError:
        with suppress(FileNotFoundError):
            target.status()
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), target.name) from None
        os.rename(source.name, target.name, src_dir_fd=source.folder, dst_dir_fd=target.folder)
    else:
        os.unlink(source.name, dir_fd=source.folder)


def exchange(one: At, other: At) -> bool:
    """Let two names swap what they stand for, in one step. Return False if the file system cannot. Raises OSError."""
    return _rename(one, other, _EXCHANGE)


def _rename(source: At, target: At, flags: tuple[int, int]) -> bool:
    for name, flag in zip(("renameat2", "renameatx_np"), flags, strict=True):
        if (call := getattr(_libc, name, None)) is not None:
            if not call(
                source.folder, os.fsencode(source.name), target.folder, os.fsencode(target.name), flag
            ):
                return True
            if (code := ctypes.get_errno()) not in _UNSUPPORTED:
                raise OSError(code, os.strerror(code), target.name)
    return False


def sync_file_system(descriptor: int) -> bool:
    """Sync the whole file system of an open file. Return False if the system cannot. Raises OSError."""
    if not hasattr(_libc, "syncfs"):
        return False
    if _libc.syncfs(descriptor):
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return True


def reserve(descriptor: int, start: int, end: int) -> None:
    """Reserve the blocks of a range, if the file system can. `os.posix_fallocate` would otherwise write into each block.
    Raises OSError."""
    if not hasattr(_libc, "fallocate"):
        return
    if _libc.fallocate(descriptor, 0, ctypes.c_longlong(start), ctypes.c_longlong(end - start)):
        code = ctypes.get_errno()
        if code not in (*_UNSUPPORTED, errno.ENODEV):
            raise OSError(code, os.strerror(code))
