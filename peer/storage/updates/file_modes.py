"""The executable bit of the files that an update writes. All functions block."""

from __future__ import annotations

import os
import stat
from functools import lru_cache
from pathlib import Path

from peer.paths import temporary_name
from peer.storage.disk_errors import unless_unsupported
from trimaran.system.entries import DirEntryRef, link_status
from trimaran.system.files import file_status, open_regular_file, set_mode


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


def regular_file_status(path: Path | str) -> os.stat_result | None:
    try:
        status = link_status(path)
    except OSError:
        return None
    return status if stat.S_ISREG(status.st_mode) else None


def with_executable_bit(mode: int, *, executable: bool) -> int:
    """Return `mode` with the bit set for all users who may read, or cleared for all, unless the owner's bit is right."""
    if executable == bool(mode & stat.S_IXUSR):
        return mode
    return mode | (mode & 0o444) >> 2 if executable else mode & ~0o111


def set_executable(at: DirEntryRef, *, executable: bool) -> None:
    with open_regular_file(at.name, folder=at.folder, follows_links=False) as file, unless_unsupported():
        mode = stat.S_IMODE(file_status(file).st_mode)
        new_mode = with_executable_bit(mode, executable=executable)
        if new_mode != mode:
            set_mode(file, new_mode)
