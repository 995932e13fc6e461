"""The limits of getrlimit(2) and cgroups(7)."""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

assert sys.platform != "win32"

from trimaran.system.posix._libc import libc

_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


@cache
def memory_limit_bytes(root: Path = Path("/")) -> int:
    """This is the lowest of the physical memory, the address space limit and the cgroup limits.

    Containers and systemd's `MemoryMax` set cgroup limits.
    """
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    address_space, _ = resource.getrlimit(resource.RLIMIT_AS)
    if address_space != resource.RLIM_INFINITY:
        limits.append(address_space)
    for path in _cgroup_limit_files(root):
        with suppress(OSError, ValueError):  # Without a limit, the file is missing or contains "max".
            limits.append(int(path.read_text()))
    return min(limits)


def _cgroup_limit_files(root: Path) -> Iterator[Path]:
    """Yield the limit files of this process's cgroup and its ancestors, for both versions in cgroups(7)."""
    try:
        memberships = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:  # Only Linux has cgroups.
        return
    for membership in memberships:
        _, controllers, name = membership.split(":", 2)
        cgroup = Path(name.lstrip("/"))
        for ancestor in (cgroup, *cgroup.parents):
            if not controllers:
                yield root / "sys/fs/cgroup" / ancestor / "memory.max"
            elif "memory" in controllers.split(","):
                yield root / "sys/fs/cgroup/memory" / ancestor / "memory.limit_in_bytes"


def keep_freed_buffers(size_bytes_max: int, total_bytes_max: int) -> None:
    """This uses mallopt(3).

    By default, glibc returns large buffers to the kernel at once, so every new buffer costs a page fault per page.
    """
    if (mallopt := getattr(libc, "mallopt", None)) is not None:
        mallopt(_M_MMAP_THRESHOLD, size_bytes_max)
        mallopt(_M_TRIM_THRESHOLD, total_bytes_max)


def descriptor_limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def raise_descriptor_limit(wanted: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(wanted, hard)
    while soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except OSError, ValueError:  # On macOS, the real maximum is below the reported hard limit.
            wanted //= 2
        else:
            return
