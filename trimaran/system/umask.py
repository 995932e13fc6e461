"""Reads the umask without `os.umask`, which would briefly change it for all threads of the calling program."""

from __future__ import annotations

import re
import stat
import tempfile
from contextlib import suppress
from pathlib import Path


def own_umask() -> int | None:
    """Return the process's umask, or None if it is unknown.

    Linux reports it. Other systems need a writable directory for temporary files, in which a probe is created.
    """
    with suppress(OSError):
        if found := re.search(rb"^Umask:\s*([0-7]+)$", Path("/proc/self/status").read_bytes(), re.MULTILINE):
            return int(found[1], 8)
    with suppress(OSError), tempfile.TemporaryDirectory() as folder:
        probe = Path(folder, "probe")
        probe.touch(0o777)
        return 0o777 & ~stat.S_IMODE(probe.stat().st_mode)
    return None
