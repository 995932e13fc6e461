"""Measures directories as `du -x` does."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from trimaran.system.entries import link_status
from trimaran.system.files import disk_usage_bytes


class DiskUsage:
    """Counts each file once, however many hard links it has. No directory includes another of the `roots`."""

    def __init__(self, roots: Iterable[Path]) -> None:
        self._roots = set(map(str, roots))
        self._linked: set[tuple[int, int]] = set()

    def of(self, root: Path) -> int:
        """Return the bytes that a file or directory takes. What is missing or unreadable takes none."""
        pending, device, size_bytes = [str(root)], None, 0
        while pending:
            with suppress(OSError):
                status = link_status(path := pending.pop())
                device = status.st_dev if device is None else device
                if status.st_dev != device or (device, status.st_ino) in self._linked:
                    continue
                size_bytes += disk_usage_bytes(path)
                if stat.S_ISDIR(status.st_mode):
                    pending += (entry.path for entry in os.scandir(path) if entry.path not in self._roots)
                elif status.st_nlink > 1:
                    self._linked.add((device, status.st_ino))
        return size_bytes
