"""The limits on this process's memory and sockets."""

from __future__ import annotations

import ctypes
import sys
from functools import cache
from pathlib import Path

assert sys.platform == "win32"

from ctypes.wintypes import BOOL, LPVOID

from trimaran.system.windows import native

_memory_status = native.declare("kernel32", "GlobalMemoryStatusEx", BOOL, LPVOID)


@cache
def memory_limit_bytes(root: Path = Path("/")) -> int:
    # MEMORYSTATUSEX starts with its size, and then has the physical memory.
    status = (ctypes.c_uint64 * 8)(64)
    if not _memory_status(status):
        raise native.last_error()
    return int(status[1])


def keep_freed_buffers(size_bytes_max: int, total_bytes_max: int) -> None:
    """Do nothing."""


def descriptor_limit() -> int:
    """Windows has no such limit for sockets, but `select` gets slower with each one."""
    return 2048


def raise_descriptor_limit(wanted: int) -> None:
    """Do nothing."""
