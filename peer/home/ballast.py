"""A file that holds a little of the home's disk, so that the commands that free space can save their changes on a full one.

The functions block.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

BALLAST: Final = "ballast"
BALLAST_BYTES: Final = 2 << 20


def keep_ballast(home: Path) -> None:
    with suppress(OSError):
        if not (home / BALLAST).exists() and shutil.disk_usage(home).free > 4 * BALLAST_BYTES:
            (home / BALLAST).write_bytes(os.urandom(BALLAST_BYTES))  # A file system may compress zeros.


def drop_ballast_if_full(home: Path) -> None:
    if shutil.disk_usage(home).free < BALLAST_BYTES:
        (home / BALLAST).unlink(missing_ok=True)
