"""Reads the umask without `os.umask`, which would briefly change it for all threads of the calling program."""

from __future__ import annotations

import re
import stat
import tempfile
from contextlib import suppress
from pathlib import Path


def reported_umask() -> int | None:
    """Return the process's umask if the system reports it, as Linux does."""
    with suppress(OSError):
        if found := re.search(rb"^Umask:\s*([0-7]+)$", Path("/proc/self/status").read_bytes(), re.MULTILINE):
            return int(found[1], 8)
    return None


def own_umask() -> int | None:
    """Return the process's umask, or None if it is unknown. Unless it is reported, this creates a temporary file."""
    if (umask := reported_umask()) is not None:
        return umask
    with suppress(OSError), tempfile.TemporaryDirectory() as folder:
        probe = Path(folder, "probe")
        probe.touch(0o777)
        return 0o777 & ~stat.S_IMODE(probe.stat().st_mode)
    return None
