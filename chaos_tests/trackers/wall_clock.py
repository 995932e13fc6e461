"""Shifts the wall clock of a running process with an LD_PRELOAD shim.

libfaketime is not used, because it can break `time.sleep`.
"""

from __future__ import annotations

import mmap
import shutil
import struct
import subprocess
from pathlib import Path

SOURCE = Path(__file__).parent / "shim" / "wall_clock.c"


class Unavailable(Exception):
    """The shim cannot be compiled. Clock faults are then skipped, and the report says so."""


def build(folder: Path) -> Path:
    """Compile the shim into `folder`. Raises `Unavailable`."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        raise Unavailable("no C compiler (cc): wall clock steps are skipped")
    target = folder / "wall_clock.so"
    if not target.exists():
        command = [compiler, "-shared", "-fPIC", "-O2", "-o", str(target), str(SOURCE), "-ldl"]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise Unavailable(f"the clock shim does not compile: {result.stderr.strip()[:200]}")
    return target


class WallClock:
    """The offset of one process's wall clock, shared with it through a mapped file."""

    def __init__(self, shim: Path, file: Path) -> None:
        file.write_bytes(bytes(mmap.PAGESIZE))
        self._handle = file.open("r+b")
        self._page = mmap.mmap(self._handle.fileno(), mmap.PAGESIZE)
        # The variable has no TRIMARAN_ prefix, so that background daemons inherit it.
        self.environment = {"LD_PRELOAD": str(shim), "RIG_WALL_CLOCK": str(file)}

    def step(self, seconds: float) -> None:
        """Set the clock's offset from the real time."""
        self._page[:8] = struct.pack("<q", int(seconds * 1e9))

    def close(self) -> None:
        self._page.close()
        self._handle.close()
