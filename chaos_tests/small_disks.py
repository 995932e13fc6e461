"""Small tmpfs mounts for disk-full faults. Mounting needs root."""

from __future__ import annotations

import contextlib
import os
import subprocess
from pathlib import Path


class SmallDisks:
    """The tmpfs mounts of one run."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._folders: list[Path] = []
        self.missing = ""  # The reason why mounting failed, if it did.

    @property
    def are_mounted(self) -> bool:
        return bool(self._folders)

    def mount(self, folder: Path) -> None:
        """Create a directory and try to mount a tmpfs on it. A failure sets `missing` instead of raising."""
        folder.mkdir(parents=True, exist_ok=True)
        if os.geteuid() != 0:
            self.missing = "full disks: a small file system needs root"
            return
        result = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", f"size={self._size_bytes}", "tmpfs", str(folder)],
            capture_output=True, text=True, check=False,
        )  # fmt: skip
        if result.returncode:
            self.missing = f"full disks: {result.stderr.strip()}"
        else:
            self._folders.append(folder)

    def resize(self, size_bytes: int) -> None:
        for folder in self._folders:
            subprocess.run(["mount", "-o", f"remount,size={size_bytes}", str(folder)], check=True)

    def unmount(self) -> None:
        for folder in self._folders:
            subprocess.run(["umount", "-l", str(folder)], capture_output=True, check=False)


def fill(path: Path) -> None:
    """Append to a file until its file system is full."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        for size in (1 << 20, 512):
            with contextlib.suppress(OSError):
                while os.write(descriptor, bytes(size)):
                    pass
    finally:
        os.close(descriptor)
