"""The Windows calls for files that Python does not expose. They take and return descriptors of the C runtime."""

from __future__ import annotations

import ctypes
import errno
import os
import stat
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

assert sys.platform == "win32"

import msvcrt
from ctypes.wintypes import BOOL, DWORD, HANDLE, LONG, LPCWSTR, LPVOID, LPWSTR, USHORT

from trimaran.system.windows import rules

# Access rights.
READ: Final = 0x80000000
WRITE: Final = 0x40000000
DELETE: Final = 0x10000
ADD_FILE: Final = 0x2
TRAVERSE: Final = 0x20
WRITE_ATTRIBUTES: Final = 0x100
_ALWAYS: Final = 0x100000 | 0x80  # SYNCHRONIZE and FILE_READ_ATTRIBUTES.
# What other programs may do meanwhile.
SHARE_ALL: Final = 7
SHARE_WRITE: Final = 2
# What to do if the entry exists, or does not.
OPEN: Final = 1
CREATE: Final = 2
OPEN_OR_CREATE: Final = 3
# Options of `NtCreateFile`.
DIRECTORY: Final = 0x1
NOT_DIRECTORY: Final = 0x40
NO_FOLLOW: Final = 0x200000
_SYNCHRONOUS: Final = 0x20
_CASE_INSENSITIVE: Final = 0x40
# Classes of `NtSetInformationFile`.
BASIC: Final = 4
RENAME: Final = 10
LINK: Final = 11
DISPOSITION: Final = 13
END_OF_FILE: Final = 20
DISPOSITION_EX: Final = 64
RENAME_EX: Final = 65

_FSCTL_SET_SPARSE: Final = 0x900C4
_FILE_STANDARD_INFO: Final = 1
_STATUS_DELETE_PENDING: Final = 0xC0000056
_STATUS_IS_A_DIRECTORY: Final = 0xC00000BA
_EPOCH_TICKS: Final = 116_444_736_000_000_000  # From 1601 to 1970, in units of 100 ns.
_PATH_CHARS_MAX: Final = 32_767
# Antivirus programs and the search indexer hold a new file briefly. The callers retry a longer lock themselves.
_RETRY_PAUSES_SECONDS: Final = (0.01, 0.02, 0.04, 0.08)


def declare(library: str, name: str, result: Any, *arguments: Any) -> Callable[..., Any]:
    """Return a function of a system library. It has its own prototype, so that other users of ctypes are unaffected."""
    return ctypes.WINFUNCTYPE(result, *arguments, use_last_error=True)((name, ctypes.WinDLL(library)))


_create = declare(
    "ntdll",
    "NtCreateFile",
    LONG,
    LPVOID,
    DWORD,
    LPVOID,
    LPVOID,
    LPVOID,
    DWORD,
    DWORD,
    DWORD,
    DWORD,
    LPVOID,
    DWORD,
)
_set_information = declare("ntdll", "NtSetInformationFile", LONG, HANDLE, LPVOID, LPVOID, DWORD, DWORD)
_to_win32_error = declare("ntdll", "RtlNtStatusToDosError", DWORD, LONG)
_get_information = declare("kernel32", "GetFileInformationByHandleEx", BOOL, HANDLE, DWORD, LPVOID, DWORD)
_final_path = declare("kernel32", "GetFinalPathNameByHandleW", DWORD, HANDLE, LPWSTR, DWORD, DWORD)
_reopen = declare("kernel32", "ReOpenFile", ctypes.c_ssize_t, HANDLE, DWORD, DWORD, DWORD)
_lock = declare("kernel32", "LockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, DWORD, LPVOID)
_unlock = declare("kernel32", "UnlockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, LPVOID)
_control = declare(
    "kernel32", "DeviceIoControl", BOOL, HANDLE, DWORD, LPVOID, DWORD, LPVOID, DWORD, LPVOID, LPVOID
)
handle_of: Final = msvcrt.get_osfhandle


class _Name(ctypes.Structure):  # UNICODE_STRING
    _fields_ = (("length", USHORT), ("capacity", USHORT), ("text", LPCWSTR))


class _Lookup(ctypes.Structure):  # OBJECT_ATTRIBUTES
    _fields_ = (
        ("size", DWORD),
        ("folder", HANDLE),
        ("name", ctypes.POINTER(_Name)),
        ("flags", DWORD),
        ("security", LPVOID),
        ("quality_of_service", LPVOID),
    )


class _StandardInformation(ctypes.Structure):  # FILE_STANDARD_INFO
    _fields_ = (
        ("allocated_bytes", ctypes.c_int64),
        ("size_bytes", ctypes.c_int64),
        ("link_count", DWORD),
        ("is_delete_pending", ctypes.c_bool),
        ("is_directory", ctypes.c_bool),
    )


class Attributes(NamedTuple):
    flags: int
    reparse_tag: int
    change_time_ns: int


def last_error(name: str | None = None) -> OSError:
    """Return the error of this thread's last failed call."""
    code = ctypes.get_last_error()
    return rules.os_error(code, ctypes.FormatError(code), name)


def _status_error(status: int, name: str | None) -> OSError:
    if status & 0xFFFFFFFF == _STATUS_IS_A_DIRECTORY:
        return OSError(errno.EISDIR, os.strerror(errno.EISDIR), name)
    # The name of a deleted file lingers until every program has closed it.
    if status & 0xFFFFFFFF == _STATUS_DELETE_PENDING:
        return OSError(errno.ETXTBSY, rules.IN_USE, name)
    code = _to_win32_error(status)
    return rules.os_error(code, ctypes.FormatError(code), name)


def _io_status() -> ctypes.Array[ctypes.c_size_t]:
    return (ctypes.c_size_t * 2)()


def at_offset(offset: int) -> ctypes.Array[ctypes.c_uint64]:
    """Return an OVERLAPPED structure with an offset."""
    return (ctypes.c_uint64 * 4)(0, 0, offset, 0)


def encoded_name(name: str) -> bytes:
    """Return one name in UTF-16. Raises `OSError` if Windows could take it for anything but that entry.

    Received names have been checked before. This is the second line of defence.
    """
    if problem := rules.name_problem(name):
        raise OSError(errno.EINVAL, problem, name)
    return name.encode("utf-16-le", "surrogatepass")


def absolute_native_path(path: str | Path) -> str:
    text = os.fspath(path)
    # `abspath` would drop a trailing dot, and turn `nul` into a device.
    return rules.native_path(text if Path(text).is_absolute() else os.path.abspath(text))  # noqa: PTH100


def long_path(path: str | Path) -> str:
    """Return the form of a path in which Python's own functions accept any length."""
    return "\\\\?\\" + absolute_native_path(path)[4:]


def open_entry(
    path: str | Path,
    folder: int | None = None,
    *,
    access: int = 0,
    action: int = OPEN,
    options: int = 0,
    appends: bool = False,
) -> int:
    """Open or create an entry, and return a binary descriptor. With `folder`, `path` is a relative path in it."""
    text = os.fspath(path)
    if folder is None:
        native = absolute_native_path(text)
    else:
        names = [] if text == "." else text.split("/")
        native = "\\".join(encoded_name(name).decode("utf-16-le", "surrogatepass") for name in names)
    size_bytes = len(native.encode("utf-16-le", "surrogatepass"))
    if size_bytes > 2 * _PATH_CHARS_MAX or "\0" in native:
        raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), text)
    name = ctypes.pointer(_Name(size_bytes, size_bytes, native))
    lookup = _Lookup(
        ctypes.sizeof(_Lookup), None if folder is None else handle_of(folder), name, _CASE_INSENSITIVE
    )
    handle = HANDLE()
    status = _create(
        ctypes.byref(handle),
        access | _ALWAYS,
        ctypes.byref(lookup),
        _io_status(),
        None,
        0,
        SHARE_ALL,
        action,
        options | _SYNCHRONOUS,
        None,
        0,
    )
    if status < 0:
        raise _status_error(status, text)
    return msvcrt.open_osfhandle(handle.value or 0, os.O_NOINHERIT | (os.O_APPEND if appends else 0))


@contextmanager
def closing(descriptor: int) -> Iterator[int]:
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def reopen(descriptor: int, access: int, sharing: int = SHARE_ALL) -> int:
    """Open the same file again, through the driver of its reparse point if it has one."""
    if (handle := _reopen(handle_of(descriptor), access | _ALWAYS, sharing, 0)) == -1:
        raise last_error()
    return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)


def unix_ns(filetime: int) -> int:
    return (filetime - _EPOCH_TICKS) * 100


def attributes_of(descriptor: int) -> Attributes:
    basic, tag, handle = (ctypes.c_int64 * 5)(), (DWORD * 2)(), handle_of(descriptor)
    if not _get_information(handle, 0, basic, ctypes.sizeof(basic)):  # FileBasicInfo
        raise last_error()
    flags = basic[4] & 0xFFFFFFFF
    if flags & stat.FILE_ATTRIBUTE_REPARSE_POINT and not _get_information(handle, 9, tag, ctypes.sizeof(tag)):
        raise last_error()
    # FAT has no change time.
    return Attributes(flags, tag[1], unix_ns(basic[3] or basic[2]))


def status_of(descriptor: int) -> os.stat_result:
    """Return what `os.fstat` does, but with the change time instead of the creation time, and a junction as a link."""
    status = os.fstat(descriptor)
    if not (stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode) or stat.S_ISLNK(status.st_mode)):
        return status  # It is a pipe or a console.
    flags, tag, ctime_ns = attributes_of(descriptor)
    mode = stat.S_IFDIR | 0o777 if flags & stat.FILE_ATTRIBUTE_DIRECTORY else stat.S_IFREG | 0o666
    times = {
        "st_mtime": status.st_mtime,
        "st_mtime_ns": status.st_mtime_ns,
        "st_ctime": ctime_ns / 1e9,
        "st_ctime_ns": ctime_ns,
    }
    fields = (stat.S_IFLNK | 0o777 if rules.is_link(flags, tag) else mode, *status[1:9], ctime_ns // 10**9)
    return os.stat_result(fields, times)


def allocated_bytes(descriptor: int) -> int:
    """Return the disk space that an open file takes, without the holes of a sparse file."""
    found = _StandardInformation()
    if not _get_information(
        handle_of(descriptor), _FILE_STANDARD_INFO, ctypes.byref(found), ctypes.sizeof(found)
    ):
        raise last_error()
    return int(found.allocated_bytes)


def set_sparse(descriptor: int, *, is_sparse: bool) -> None:
    """Set or clear the sparse flag of a file that is open for writing; see FSCTL_SET_SPARSE in [MS-FSCC]."""
    flag, returned_bytes = struct.pack("?", is_sparse), ctypes.byref(DWORD())
    if not _control(handle_of(descriptor), _FSCTL_SET_SPARSE, flag, len(flag), None, 0, returned_bytes, None):
        raise last_error()


def path_of(descriptor: int) -> str:
    """Return the current path of an open entry, in the form of `long_path`."""
    buffer = ctypes.create_unicode_buffer(_PATH_CHARS_MAX + 1)
    if not _final_path(handle_of(descriptor), buffer, len(buffer), 0):
        raise last_error()
    return buffer.value


def set_information(descriptor: int, kind: int, data: bytes, name: str | None) -> None:
    if (status := _set_information(handle_of(descriptor), _io_status(), data, len(data), kind)) < 0:
        raise _status_error(status, name)


def new_name(flags: int, folder: int, name: str) -> bytes:
    """Return a FILE_RENAME_INFORMATION or FILE_LINK_INFORMATION structure."""
    encoded = encoded_name(name)
    return struct.pack("IPI", flags, handle_of(folder), len(encoded)) + encoded + bytes(4)


def basic_information(mtime_ns: int | None = None, flags: int = 0) -> bytes:
    """Return a FILE_BASIC_INFORMATION structure, in which a zero leaves a value as it is."""
    ticks = 0 if mtime_ns is None else mtime_ns // 100 + _EPOCH_TICKS
    return struct.pack("4qI4x", 0, ticks, ticks, 0, flags)


def try_lock_range(descriptor: int, start: int, size_bytes: int, *, is_shared: bool) -> bool:
    fails_immediately, exclusive = 1, 2
    flags = fails_immediately | (0 if is_shared else exclusive)
    if _lock(handle_of(descriptor), flags, 0, size_bytes, 0, at_offset(start)):
        return True
    if (error := last_error()).errno != errno.ETXTBSY:
        raise error
    return False


def unlock_range(descriptor: int, start: int, size_bytes: int) -> None:
    _unlock(handle_of(descriptor), 0, size_bytes, 0, at_offset(start))


def retrying[T](operation: Callable[[], T]) -> T:
    """Run an operation, and repeat it for a moment while another program has the entry open."""
    for pause_seconds in _RETRY_PAUSES_SECONDS:
        try:
            return operation()
        except OSError as error:
            if error.errno != errno.ETXTBSY:
                raise
        time.sleep(pause_seconds)
    return operation()
