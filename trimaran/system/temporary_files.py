"""Finds the system's directory for temporary files. A container with a read-only root file system has none."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Final

_VARIABLES: Final = ("TMPDIR", "TEMP", "TMP")
_USUAL_DIRECTORIES: Final = ("/tmp", "/var/tmp")  # noqa: S108


def temporary_directory() -> Path | None:
    """Return the directory for temporary files, or None if there is no writable one."""
    try:
        directory = Path(tempfile.gettempdir())
    except FileNotFoundError:
        return None
    # The last resort of `gettempdir` is the current directory, which may be a synced folder.
    names = [*filter(None, map(os.environ.get, _VARIABLES)), *_USUAL_DIRECTORIES]
    is_last_resort = _is_current_directory(directory) and not any(map(_is_current_directory, names))
    return None if is_last_resort else directory


def _is_current_directory(path: Path | str) -> bool:
    try:
        return Path.cwd().samefile(path)
    except OSError:
        return False
