"""Opens, reads and writes files. Windows has no permission bits: a new file inherits the ACL of its directory."""

from __future__ import annotations

import ctypes
import errno
import os
import stat
import struct
import sys
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import BinaryIO, Final

assert sys.platform == "win32"

from ctypes.wintypes import BOOL, DWORD, HANDLE, LPVOID

from trimaran.system._descriptor import Descriptor
from trimaran.system.windows import native, rules
from trimaran.system.windows.entries import link_status

# These only stand for the standard streams, and are never opened.
STDIN: Final = Path("/dev/stdin")
STDOUT: Final = Path("/dev/stdout")

_END_OF_FILE: Final = 38
_TRANSFER_BYTES_MAX: Final = 1 << 30
_read = native.declare("kernel32", "ReadFile", BOOL, HANDLE, LPVOID, DWORD, LPVOID, LPVOID)
_write = native.declare("kernel32", "WriteFile", BOOL, HANDLE, LPVOID, DWORD, LPVOID, LPVOID)


def _open(
    path: str | Path,
    folder: int | None,
    access: int,
    *,
    follows_links: bool,
    action: int = native.OPEN,
    appends: bool = False,
) -> int:
    """Open a file, but no placeholder, whose content would be downloaded first."""

    def open_with(options: int) -> int:
        return native.open_entry(
            path,
            folder,
            access=access,
            action=action,
            options=native.NOT_DIRECTORY | options,
            appends=appends,
        )

    descriptor = native.retrying(lambda: open_with(native.NO_FOLLOW))
    try:
        flags, tag, _ = native.attributes_of(descriptor)
        is_link = rules.is_link(flags, tag)
        if is_link and not follows_links:
            raise OSError(errno.ELOOP, "it is a link", os.fspath(path))
        if rules.is_placeholder(flags):
            raise OSError(errno.EACCES, "its content is only in the cloud", os.fspath(path))
    except OSError:
        os.close(descriptor)
        raise
    if not rules.needs_filter(flags):
        return descriptor
    with native.closing(descriptor):
        return open_with(0) if is_link else native.reopen(descriptor, access)


def open_regular_file(
    path: str, *, folder: int | None = None, follows_links: bool = True
) -> AbstractContextManager[int]:
    return Descriptor(_open(path, folder, native.READ, follows_links=follows_links))


def open_for_reading(path: str | Path, *, folder: int | None = None) -> int:
    return _open(path, folder, native.READ, follows_links=True)


def open_for_update(
    path: str | Path,
    *,
    folder: int | None = None,
    creates: bool = True,
    appends: bool = False,
    follows_links: bool = True,
) -> int:
    action = native.OPEN_OR_CREATE if creates else native.OPEN
    return _open(
        path, folder, native.READ | native.WRITE, follows_links=follows_links, action=action, appends=appends
    )


def create_file(path: str | Path, mode: int = 0o600, *, folder: int | None = None) -> BinaryIO:
    return os.fdopen(
        _open(path, folder, native.READ | native.WRITE, follows_links=False, action=native.CREATE), "w+b"
    )


def is_own_descriptor(path: Path) -> bool:
    return path == STDIN


def read_at(descriptor: int, size_bytes: int, offset: int) -> bytes:
    """This moves the file position, as `read_into` and `write_all` do."""
    buffer = memoryview(bytearray(size_bytes))
    return bytes(buffer[: read_into(descriptor, buffer, offset)])


def read_into(descriptor: int, buffer: memoryview, offset: int) -> int:
    count, size_bytes = DWORD(), min(len(buffer), _TRANSFER_BYTES_MAX)
    if not size_bytes:
        return 0
    first = ctypes.c_char.from_buffer(buffer)
    is_read = _read(
        native.handle_of(descriptor),
        ctypes.addressof(first),
        size_bytes,
        ctypes.byref(count),
        native.at_offset(offset),
    )
    if not is_read and ctypes.get_last_error() != _END_OF_FILE:
        raise native.last_error()
    return count.value


def write_all(descriptor: int, data: bytes | memoryview, offset: int) -> None:
    count = DWORD()
    while data:
        part = bytes(data[:_TRANSFER_BYTES_MAX])
        if not _write(
            native.handle_of(descriptor), part, len(part), ctypes.byref(count), native.at_offset(offset)
        ):
            raise native.last_error()
        data, offset = data[count.value :], offset + count.value


def enlarge_pipe(descriptor: int, size_bytes: int) -> None:
    """Do nothing, because the size of a pipe is fixed."""


def file_status(descriptor: int) -> os.stat_result:
    return native.status_of(descriptor)


def is_readable_by_others(path: Path) -> bool:
    return False  # The ACL of the private directory decides.


def mark_as_from_internet(path: Path) -> None:
    """This is the Mark of the Web, for which Office blocks macros ([MS-FSCC], section 5.6.1). Only NTFS stores it."""
    with suppress(OSError):
        status = link_status(path)
        if stat.S_ISREG(status.st_mode):
            Path(f"{native.long_path(path)}:Zone.Identifier").write_bytes(b"[ZoneTransfer]\r\nZoneId=3\r\n")
            os.utime(native.long_path(path), ns=(status.st_mtime_ns, status.st_mtime_ns))


def set_size(descriptor: int, size_bytes: int) -> None:
    """Python's `ftruncate` would write zeros."""
    native.set_information(descriptor, native.END_OF_FILE, struct.pack("q", size_bytes), None)


def set_sparse(name: str, folder: int, *, is_sparse: bool) -> None:
    """Errors are ignored, because FAT and exFAT have no sparse files, and the content is the same either way."""
    with (
        suppress(OSError),
        native.closing(open_for_update(name, folder=folder, creates=False, follows_links=False)) as file,
    ):
        native.set_sparse(file, is_sparse=is_sparse)


def set_mode(descriptor: int, mode: int) -> None:
    """Do nothing."""


def disk_usage_bytes(path: str | Path) -> int:
    with native.closing(native.open_entry(path, options=native.NO_FOLLOW)) as entry:
        return native.allocated_bytes(entry)


def is_unallocated(descriptor: int, offset: int, length: int) -> bool:
    return False


def may_be_written(descriptor: int, idle_seconds: float = 3600) -> bool:
    """Windows lets a program exclude writers only if there is none."""
    try:
        os.close(native.reopen(descriptor, native.READ, native.SHARE_ALL & ~native.SHARE_WRITE))
    except OSError as error:
        if error.errno != errno.ETXTBSY:
            raise
        return True
    return False


def is_range_locked(descriptor: int, start: int, size_bytes: int, *, counts_readers: bool) -> bool:
    """Windows cannot query a lock, so this takes it for a moment."""
    if not native.try_lock_range(descriptor, start, size_bytes, is_shared=not counts_readers):
        return True
    native.unlock_range(descriptor, start, size_bytes)
    return False
