from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path


@cache
def memory_limit_bytes(root: Path = Path("/")) -> int:
    """Return the lowest of the physical memory, the address space limit and the cgroup limits.

    Containers and systemd's `MemoryMax` set cgroup limits. `root` is the directory that contains `proc` and `sys`.
    The result is cached, because callers run on the event loop. A changed limit applies after a restart.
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
