"""The mount table. Only Linux has bind mounts, which have the device number of the directory around them."""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from trimaran.system.file_systems import file_system_id
from trimaran.system.paths import real_path

OWN_SOURCE: Final = "trimaran"  # What the table shows as the source of the file systems of `trimaran mount`.


class _Mount(NamedTuple):
    """A line of the table; see proc_pid_mountinfo(5)."""

    id: str
    root: str  # The directory of the file system that is mounted.
    point: str
    source: str


def mount_points(folder: str) -> set[str]:
    """Return the outermost files and directories below a folder at which Linux has mounted something."""
    _, inner = _mount_of(folder)
    return {mount.point for mount in inner if _is_within(mount.point, folder)}


def own_mount_names() -> set[str]:
    """Return the last names of the directories of `trimaran mount`, as a cheap test before `own_mount_point`."""
    mounts = chain.from_iterable(_children_by_id(_table()).values())
    return {PurePosixPath(mount.point).name for mount in mounts if mount.source == OWN_SOURCE}


def mount_point_of(path: Path) -> Path:
    return next(filter(os.path.ismount, (path, *path.parents)), path)


def storage_id(path: str) -> str:
    """Return a text that changes when a mount makes a path lead to other files. The path need not exist.

    It usually stays the same after a restart, and in a container that mounts the same directory. Raises OSError.
    """
    mount, _ = _mount_of(path)
    if mount is None:
        point = mount_point_of(Path(path))
        return file_system_id(point) if sys.platform == "win32" else str(point)
    disk = mount.source
    if disk.startswith("/dev/"):  # Such names depend on the order of detection.
        disk = file_system_id(Path(mount.point))
    return f"{disk}:{PurePosixPath(mount.root, os.path.relpath(path, mount.point))}"


def own_mount_point(path: Path) -> str | None:
    """Return the directory of the `trimaran mount` into which a path leads, if any. The path need not exist."""
    if f" {OWN_SOURCE} ".encode() not in _table():
        return None
    mount, _ = _mount_of(real_path(path))
    return mount.point if mount is not None and mount.source == OWN_SOURCE else None


def _table() -> bytes:
    with suppress(FileNotFoundError):
        return Path("/proc/self/mountinfo").read_bytes() if sys.platform == "linux" else b""
    return b""


def _mount_of(path: str) -> tuple[_Mount | None, list[_Mount]]:
    """Return the mount to which a path leads, and those that are mounted directly on it."""
    children, mount = _children_by_id(_table()), None
    while True:
        inner = children.get(mount.id if mount else "", [])
        # A mount hides the earlier ones below its mount point.
        along = [child for child in inner if _is_within(path, child.point)]
        if not along:
            return mount, inner
        mount = min(along, key=lambda child: len(child.point))


@lru_cache(maxsize=1)
def _children_by_id(table: bytes) -> dict[str, list[_Mount]]:
    """Parse the table. The mounts whose parent it does not list are the children of ""."""
    lines = [list(map(_unescape, line.split(b" "))) for line in table.split(b"\n") if line]
    ids = {fields[0] for fields in lines}
    children: dict[str, list[_Mount]] = {}
    for mount_id, parent, _, root, point, *rest in lines:
        source = rest[rest.index("-") + 2]
        is_top = parent == mount_id or parent not in ids
        children.setdefault("" if is_top else parent, []).append(_Mount(mount_id, root, point, source))
    return children


def _unescape(field: bytes) -> str:
    return os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda match: bytes([int(match[1], 8)]), field))


def _is_within(path: str, folder: str) -> bool:
    return f"{path}/".startswith(f"{folder.rstrip('/')}/")
