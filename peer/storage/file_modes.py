"""The permissions and the group of the files that an update writes. All functions block."""

from __future__ import annotations

import stat
from functools import lru_cache
from pathlib import Path

from peer.paths import temporary_name


@lru_cache(maxsize=1024)
def stores_executable_bit(folder: Path) -> bool:
    """Probe whether the file system of a folder stores the executable bit, as Git does for `core.fileMode`.

    exFAT and many SMB mounts show one fixed mode for all files. A folder that cannot be written counts as storing it.
    """
    probe = folder / temporary_name()
    try:
        probe.touch(exist_ok=False)
    except OSError:
        return True
    try:
        toggled = (probe.stat().st_mode ^ stat.S_IXUSR) & 0o777
        probe.chmod(toggled)
        return probe.stat().st_mode & stat.S_IXUSR == toggled & stat.S_IXUSR
    except OSError:
        return False
    finally:
        probe.unlink(missing_ok=True)
