"""Crash injection (failpoints) for a tracker's disk operations.

`KillingDisk` wraps a node's disk, and exits the process without cleanup at one armed kill point. A kill point is
named `<area>.<step>.<before|after>`, or `<area>.append` for a crash after half of the data is written. Chaos tests
arm a kill point through `TRIMARAN_KILL_POINT`. Production code does not depend on this module.
"""

from __future__ import annotations

import os

from cluster.raft.disk import File, FolderDisk

VARIABLE = "TRIMARAN_KILL_POINT"
EXIT_STATUS = 137  # The shell's exit status for SIGKILL.

_STEPS = {
    "journal": ("create", "append", "sync", "truncate", "remove"),
    "head": ("create", "truncate", "append", "sync", "rename"),
    "snapshot": ("create", "truncate", "append", "sync", "rename", "remove"),
    "receive": ("create", "truncate", "append", "sync", "remove"),
    "folder": ("sync",),
}
FOLDER = "folder"


def kill_point_names() -> list[str]:
    """Return the names of all kill points."""
    names = []
    for area, steps in _STEPS.items():
        for step in steps:
            if step == "append":
                names.append(f"{area}.append")
            names += [f"{area}.{step}.before", f"{area}.{step}.after"]
    return names


def area_of(file_name: str) -> str:
    """Return the kill point area to which a file of the Raft directory belongs."""
    if file_name == FOLDER:
        return FOLDER
    if file_name.startswith("stamp-"):
        return "stamp"  # It has no kill points. The simulation crashes at its steps.
    if file_name.startswith("journal.head"):
        return "head"
    if file_name.startswith("snapshot-"):
        return "receive" if file_name.endswith(".part") else "snapshot"
    return "journal"


class KillPoint:
    """An armed kill point, which exits the process the `nth` time that it is reached."""

    def __init__(self, name: str, nth: int = 1) -> None:
        self._name = name
        self._remaining = nth

    @classmethod
    def parse(cls, text: str) -> KillPoint:
        """Parse `name` or `name:nth`. Raises `ValueError` for an unknown name or an invalid count."""
        name, _, nth = text.partition(":")
        if name not in kill_point_names():
            raise ValueError(f"there is no kill point {name!r}; see docs/reference/kill-points.md")
        if nth and not nth.isdecimal():
            raise ValueError(f"invalid count {nth!r} for kill point {name}")
        return cls(name, int(nth or 1))

    def reach(self, name: str) -> None:
        if self.is_due(name):
            self.end()

    def is_due(self, name: str) -> bool:
        """Count one visit of the point `name`, and return whether the process must exit now."""
        if name != self._name:
            return False
        self._remaining -= 1
        return self._remaining == 0

    @staticmethod
    def end() -> None:
        os._exit(EXIT_STATUS)


class KillingFile:
    """A `File` wrapper with kill points before and after each operation, and in the middle of an append."""

    def __init__(self, file: File, area: str, point: KillPoint) -> None:
        self._file = file
        self._area = area
        self._point = point
        self.size = file.size
        self.read_at = file.read_at
        self.close = file.close

    def append(self, data: bytes | bytearray) -> None:
        self._point.reach(f"{self._area}.append.before")
        if self._point.is_due(f"{self._area}.append"):
            self._file.append(data[: len(data) // 2])
            self._point.end()
        self._file.append(data)
        self._point.reach(f"{self._area}.append.after")

    def truncate(self, size: int) -> None:
        self._point.reach(f"{self._area}.truncate.before")
        self._file.truncate(size)
        self._point.reach(f"{self._area}.truncate.after")

    def sync(self) -> None:
        self._point.reach(f"{self._area}.sync.before")
        self._file.sync()
        self._point.reach(f"{self._area}.sync.after")


class KillingDisk:
    """A `Disk` wrapper with kill points before and after each operation. Its writable files are wrapped too."""

    def __init__(self, disk: FolderDisk, point: KillPoint) -> None:
        self._disk = disk
        self._point = point
        self.list = disk.list
        self.open_read = disk.open_read
        self.origin = disk.origin
        self.was_rewritten = disk.was_rewritten

    def open_append(self, name: str) -> File:
        area = area_of(name)
        self._point.reach(f"{area}.create.before")
        file = self._disk.open_append(name)
        self._point.reach(f"{area}.create.after")
        return KillingFile(file, area, self._point)

    def remove(self, name: str) -> None:
        area = area_of(name)
        self._point.reach(f"{area}.remove.before")
        self._disk.remove(name)
        self._point.reach(f"{area}.remove.after")

    def rename(self, old: str, new: str) -> None:
        area = area_of(new)
        self._point.reach(f"{area}.rename.before")
        self._disk.rename(old, new)
        self._point.reach(f"{area}.rename.after")

    def sync_folder(self) -> None:
        self._point.reach(f"{FOLDER}.sync.before")
        self._disk.sync_folder()
        self._point.reach(f"{FOLDER}.sync.after")

    def close(self) -> None:
        self._disk.close()
