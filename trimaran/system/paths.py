"""The rules for names and absolute paths.

Where the product keeps an absolute path as text, it is separated by "/" on every system, as in `C:/Users/ana`. Such
text comes from `real_path` or `Path.as_posix`, never from `str`.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from trimaran.system.entries import ListedEntry

    # Expressions for the lowercase names that are unsafe only on this system, because it loads such an entry by itself.
    LOADED_NAMES: tuple[str, ...]

    def name_problem(name: str) -> str | None:
        """Return why this system would not treat a valid name as one ordinary entry with exactly that name, or None.

        The result is a phrase that follows the name in a message.
        """

    def name_problems(paths: Iterable[str]) -> dict[str, str]:
        """Return the `name_problem` of each "/"-separated path whose last name has one. This is faster for many paths."""

    def has_links() -> bool:
        """Return whether symbolic links are created and shared."""

    def real_path(path: str | Path) -> str:
        """Return an absolute path without links, separated by "/". It need not exist."""

    def location_problem(path: Path) -> str | None:
        """Return why a path that the web UI has received must not even be looked up, or None."""

    def is_on_other_host(path: str) -> bool:
        """Return whether merely looking up a path may connect to a host, or open a device, that the path names."""

    def program_directories() -> list[Path]:
        """Return the directories outside PATH from which this system loads programs, if their names do not show it."""

    def other_roots(folder: Path) -> list[Path]:
        """Return the roots of the other drives, if `folder` is a root."""

    def is_hidden(entry: ListedEntry) -> bool:
        """Return whether a file manager hides an entry."""

    def pattern_with_slashes(pattern: str) -> str:
        """Return a pattern that a user of this system has written, with "/" between its names."""

elif sys.platform == "win32":
    from trimaran.system.windows.paths import *
else:
    from trimaran.system.posix.paths import *


def existing_ancestor(path: Path) -> Path:
    """Return a path if it is a directory, and otherwise the nearest one above it."""
    return next(filter(Path.is_dir, (path, *path.parents)), path)
