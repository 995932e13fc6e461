"""Directory entries. A junction counts as a link, and no link is created or followed below a `Tree`."""

from __future__ import annotations

import errno
import os
import stat
import struct
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from pathlib import Path
from typing import Final, NamedTuple

assert sys.platform == "win32"

from trimaran.system.windows import native, rules

PROCESS_UMASK: Final = 0o022

# Flags of FILE_RENAME_INFORMATION_EX and FILE_DISPOSITION_INFORMATION_EX. With POSIX semantics, a name disappears at
# once, although a program still has the file open.
_REPLACE = _DELETE = 0x1
_POSIX_SEMANTICS: Final = 0x2
_RENAME_READ_ONLY: Final = 0x40
_DELETE_READ_ONLY: Final = 0x10
_UNSUPPORTED: Final = (errno.EINVAL, errno.EPERM)


class DirEntryRef(NamedTuple):
    folder: int
    name: str

    def _open(self, access: int = 0, options: int = 0) -> AbstractContextManager[int]:
        """Open the entry itself, even if it is a link."""
        return native.closing(
            native.open_entry(self.name, self.folder, access=access, options=options | native.NO_FOLLOW)
        )

    def status(self) -> os.stat_result:
        with self._open() as entry:
            return native.status_of(entry)

    def read_link(self) -> str:
        return os.readlink(f"{native.path_of(self.folder)}\\{self.name}")  # noqa: PTH115 - a Path would drop "./"

    def make_link(self, target: str) -> None:
        raise OSError(errno.ENOTSUP, "links are not created on Windows", self.name)

    def unlink(self) -> None:
        native.retrying(lambda: self._delete(is_folder=False))

    def remove_folder(self) -> None:
        native.retrying(lambda: self._delete(is_folder=True))

    def _delete(self, *, is_folder: bool) -> None:
        with self._open(native.DELETE | native.WRITE_ATTRIBUTES) as entry:
            if stat.S_ISDIR(native.status_of(entry).st_mode) != is_folder:
                code = errno.ENOTDIR if is_folder else errno.EISDIR
                raise OSError(code, os.strerror(code), self.name)
            try:
                flags = _DELETE | _POSIX_SEMANTICS | _DELETE_READ_ONLY
                native.set_information(entry, native.DISPOSITION_EX, struct.pack("I", flags), self.name)
            except OSError as error:
                if error.errno not in _UNSUPPORTED:  # Only NTFS has that operation.
                    raise
                if native.attributes_of(entry).flags & stat.FILE_ATTRIBUTE_READONLY:
                    writable = native.basic_information(flags=stat.FILE_ATTRIBUTE_NORMAL)
                    native.set_information(entry, native.BASIC, writable, self.name)
                native.set_information(entry, native.DISPOSITION, b"\1", self.name)

    def set_mode(self, mode: int) -> None:
        """Do nothing."""

    def set_mtime(self, mtime_ns: int) -> None:
        with self._open(native.WRITE_ATTRIBUTES) as entry:
            native.set_information(entry, native.BASIC, native.basic_information(mtime_ns), self.name)

    def set_owner(self, user_id: int) -> None:
        """Do nothing."""


class ListedEntry(NamedTuple):
    """An entry of `scan_folder`. Its status is read when it is needed, because that in a listing can be stale."""

    name: str
    path: str
    listed: os.DirEntry[str]

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return path_status(self.path) if follow_symlinks else link_status(self.path)

    def is_symlink(self) -> bool:
        listed = self.listed.stat(follow_symlinks=False)
        return rules.is_link(listed.st_file_attributes, listed.st_reparse_tag)

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return (follow_symlinks or not self.is_symlink()) and self.listed.is_dir()

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return (follow_symlinks or not self.is_symlink()) and self.listed.is_file()


def open_folder(path: Path, *, follows_links: bool = True) -> int:
    return _open_folder(path, None, follows_links=follows_links)


def _open_folder(path: str | Path, folder: int | None, *, follows_links: bool) -> int:
    options = native.DIRECTORY | (0 if follows_links else native.NO_FOLLOW)
    descriptor = native.open_entry(path, folder, access=native.TRAVERSE, options=options)
    try:
        flags, tag, _ = native.attributes_of(descriptor)
        if rules.is_link(flags, tag):
            raise OSError(errno.ELOOP, "it is a link", os.fspath(path))
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def open_child(at: DirEntryRef, mode: int | None = None) -> int:
    try:
        return _open_folder(at.name, at.folder, follows_links=False)
    except FileNotFoundError:
        if mode is None:
            raise
    with suppress(FileExistsError):
        make_folder(at, mode)
    return open_child(at)


def make_folder(at: DirEntryRef, mode: int) -> None:
    """The folder inherits its ACL whatever the `mode`, because a file keeps its ACL when it is moved out."""
    options = native.DIRECTORY | native.NO_FOLLOW
    os.close(native.open_entry(at.name, at.folder, action=native.CREATE, options=options))


def list_folder(folder: int | str | Path) -> list[str]:
    with scan_folder(folder) as entries:
        return [entry.name for entry in entries]


def scan_folder(folder: int | str | Path) -> AbstractContextManager[Iterator[ListedEntry]]:
    """The listing is read at once, because an open directory keeps the user from renaming its parents."""
    location = native.path_of(folder) if isinstance(folder, int) else native.long_path(folder)
    parent = location if isinstance(folder, int) else Path(folder).as_posix().rstrip("/")
    try:
        with closing(os.scandir(location)) as listing:
            entries = [ListedEntry(entry.name, f"{parent}/{entry.name}", entry) for entry in listing]
    except OSError as error:
        raise rules.os_error(error.winerror, error.strerror or "", parent) from None
    return nullcontext(iter(entries))


def path_status(path: str | Path) -> os.stat_result:
    # Only a link is opened through its reparse point, so that nothing is downloaded.
    status = link_status(path)
    if not stat.S_ISLNK(status.st_mode):
        return status
    with native.closing(native.open_entry(path)) as target:
        return native.status_of(target)


def link_status(path: str | Path) -> os.stat_result:
    with native.closing(native.open_entry(path, options=native.NO_FOLLOW)) as entry:
        return native.status_of(entry)


def birth_time_ns(path: str | Path) -> int | None:
    return None


def is_link(path: str | Path) -> bool:
    try:
        return stat.S_ISLNK(link_status(path).st_mode)
    except OSError:
        return False


def pinned_path(folder: int) -> Path | None:
    return None


def remove_tree(path: Path) -> None:
    with suppress(OSError), native.closing(open_folder(path.parent)) as parent:
        _remove(DirEntryRef(parent, path.name))


def _remove(at: DirEntryRef) -> None:
    with suppress(OSError):
        if not stat.S_ISDIR(at.status().st_mode):
            at.unlink()
            return
        with native.closing(open_child(at)) as folder:
            for name in list_folder(folder):
                _remove(DirEntryRef(folder, name))
        at.remove_folder()


def hard_link(source: DirEntryRef, target: DirEntryRef) -> None:
    with source._open(native.WRITE_ATTRIBUTES) as entry:
        native.set_information(
            entry, native.LINK, native.new_name(0, target.folder, target.name), target.name
        )


def rename_new(source: DirEntryRef, target: DirEntryRef) -> None:
    native.retrying(lambda: _rename(source, target, replaces=False))


rename_in_use = rename_new


def rename_over(source: DirEntryRef, target: DirEntryRef) -> None:
    native.retrying(lambda: _rename(source, target, replaces=True))


def _rename(source: DirEntryRef, target: DirEntryRef, *, replaces: bool) -> None:
    with source._open(native.DELETE) as entry:
        try:
            if replaces:
                try:
                    flags = _REPLACE | _POSIX_SEMANTICS | _RENAME_READ_ONLY
                    native.set_information(
                        entry, native.RENAME_EX, native.new_name(flags, *target), target.name
                    )
                    return
                except OSError as error:
                    if error.errno not in _UNSUPPORTED:
                        raise
            native.set_information(entry, native.RENAME, native.new_name(replaces, *target), target.name)
        except PermissionError as error:
            # This is how Windows reports an open file at the target, or anywhere in a directory that is to move.
            if error.errno == errno.EACCES and (replaces or stat.S_ISDIR(native.status_of(entry).st_mode)):
                raise OSError(errno.ETXTBSY, f"{rules.IN_USE}, or access is denied", target.name) from error
            raise


def can_exchange(folder: int) -> bool:
    return False


def exchange(one: DirEntryRef, other: DirEntryRef) -> bool:
    return False
