"""The work that a Unix shell does on a typed path, and that the shells of Windows leave to the program."""

from __future__ import annotations

import glob
import sys
from pathlib import Path


def expand_wildcards(path: Path) -> list[Path]:
    """Return the paths that a typed one stands for, or the path itself if it matches nothing."""
    if sys.platform != "win32" or not {"*", "?"} & set(str(path)):
        return [path]
    pattern = str(path.expanduser()).replace("[", "[[]")  # Brackets are ordinary characters in a name.
    return [Path(match) for match in sorted(glob.glob(pattern))] or [path]  # noqa: PTH207 - it may be absolute


def typed_path_problem(text: str) -> str | None:
    """Return a sentence about a typed path that has evidently been mangled, or None."""
    if sys.platform == "win32" and '"' in text:
        return "It contains a quote. Omit the backslash at the end of a quoted path, because it escapes the quote."
    return None
