"""Emulate the system call interface of macOS on Linux.

Python imports this module at startup if its folder is on PYTHONPATH. It removes Linux-only calls and emulates their
macOS equivalents. Each process records its first use of an emulated call in the file named by `TEST_MACOS_CALLS`.
"""

import builtins
import ctypes
import errno
import fcntl
import io
import mmap
import os
import select
import socket

MISSING = {
    os: "fdatasync posix_fadvise posix_fallocate copy_file_range splice memfd_create eventfd pidfd_open getrandom "
    "sched_getaffinity sched_setaffinity O_DIRECT O_PATH O_TMPFILE O_NOATIME "
    "POSIX_FADV_DONTNEED POSIX_FADV_WILLNEED POSIX_FADV_SEQUENTIAL POSIX_FADV_RANDOM POSIX_FADV_NORMAL",
    socket: "TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_QUICKACK TCP_CORK SO_BINDTODEVICE SOCK_CLOEXEC SOCK_NONBLOCK MSG_MORE",
    select: "epoll EPOLLEXCLUSIVE",
    mmap: "MADV_HUGEPAGE MADV_NOHUGEPAGE MAP_POPULATE",
}
MISSING_IN_LIBC = {"fallocate", "renameat2", "syncfs", "sync_file_range"}
SOCKET_PATH_BYTES_MAX = 103
F_FULLFSYNC = 51
RENAME_FLAGS = {2: ("RENAME_SWAP", 2), 4: ("RENAME_EXCL", 1)}

_used = set()


def _record_use(call):
    if call not in _used:
        _used.add(call)
        with _open_file(os.environ["TEST_MACOS_CALLS"], "a") as file:
            file.write(f"{call}\n")


socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
if hasattr(os, "process_cpu_count"):  # Its Linux version calls sched_getaffinity.
    os.process_cpu_count = os.cpu_count
for module, names in MISSING.items():
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)


class Libc(ctypes.CDLL):
    def __getattr__(self, name):
        if name in MISSING_IN_LIBC:
            raise AttributeError(name)
        if name == "renameatx_np":
            return self._renameatx_np
        return super().__getattr__(name)

    def _renameatx_np(self, old_folder, old, new_folder, new, flags):
        name, linux_flags = RENAME_FLAGS[flags]
        _record_use(name)
        return self["renameat2"](old_folder, old, new_folder, new, linux_flags)


ctypes.CDLL = Libc

_fcntl = fcntl.fcntl


def _macos_fcntl(descriptor, command, argument=0):
    if command != F_FULLFSYNC:
        return _fcntl(descriptor, command, argument)
    _record_use("F_FULLFSYNC")
    os.fsync(descriptor)
    return 0


fcntl.F_FULLFSYNC = F_FULLFSYNC
fcntl.fcntl = _macos_fcntl


def _without_proc(function):
    def call(path, *arguments, **options):
        if isinstance(path, str | os.PathLike) and os.fspath(path).startswith("/proc"):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return function(path, *arguments, **options)

    return call


_open_file = open
os.open, os.stat, os.listdir, os.scandir = map(_without_proc, (os.open, os.stat, os.listdir, os.scandir))
builtins.open = io.open = _without_proc(open)


def _with_short_paths(function):
    def call(self, address):
        if self.family == socket.AF_UNIX:
            path = os.fsencode(address)
            if len(path) > SOCKET_PATH_BYTES_MAX:
                raise OSError("AF_UNIX path too long")
            if path.startswith(b"\0"):
                raise FileNotFoundError(errno.ENOENT, "macOS has no abstract sockets")
        return function(self, address)

    return call


socket.socket.bind = _with_short_paths(socket.socket.bind)
socket.socket.connect = _with_short_paths(socket.socket.connect)
