"""Run a tracker whose disk a test can slow down or freeze.

    SLOW_DISK_FILE=PATH python -m testkit.trackers.slow_disk MODULE [ARGUMENT...]

This works like `python -m MODULE`. Every sync of the process, in any thread, first waits for the seconds in the
control file. The file is read again during the wait, so lowering the number releases a sync that hangs.
"""

from __future__ import annotations

import math
import os
import runpy
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from trimaran.system.posix import durable_files

VARIABLE: Final = "SLOW_DISK_FILE"
FROZEN: Final = math.inf
WITH_SLOW_DISK: Final = ("-m", "testkit.trackers.slow_disk")
"""Interpreter arguments to use in place of `-m`."""


@dataclass(frozen=True)
class SlowDisk:
    """The control file of one process. Without the file, syncs are not delayed."""

    path: Path

    @property
    def environment(self) -> dict[str, str]:
        return {VARIABLE: str(self.path)}

    def delay(self, seconds: float) -> None:
        """Make each sync take `seconds`. `FROZEN` blocks all syncs, and 0 heals the disk."""
        if not seconds:
            self.path.unlink(missing_ok=True)
            return
        temporary = self.path.with_suffix(".new")
        temporary.write_text(str(seconds))
        temporary.replace(self.path)

    def delay_seconds(self) -> float:
        try:
            return float(self.path.read_text())
        except OSError:  # The file is missing, or another fault has used up the file descriptors.
            return 0.0

    def install(self) -> None:
        """Delay the syncs of the calling process as the control file says."""
        # Every sync of the product tries this function first, on all systems.
        full_fsync = durable_files._full_fsync

        def delayed_full_fsync(descriptor: int) -> bool:
            started_at = time.monotonic()
            while time.monotonic() - started_at < self.delay_seconds():
                time.sleep(0.05)
            return full_fsync(descriptor)

        durable_files._full_fsync = delayed_full_fsync


if __name__ == "__main__":
    SlowDisk(Path(os.environ[VARIABLE])).install()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
