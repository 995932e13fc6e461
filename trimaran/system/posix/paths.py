"""The rules for names and absolute paths. Every valid name can be stored."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

assert sys.platform != "win32"

from trimaran.system.posix.entries import ListedEntry

LOADED_NAMES: Final[tuple[str, ...]] = ()


def name_problem(name: str) -> str | None:
    return None


def name_problems(paths: Iterable[str]) -> dict[str, str]:
    return {}


def has_links() -> bool:
    return True


def real_path(path: str | Path) -> str:
    return os.path.realpath(path)


def location_problem(path: Path) -> str | None:
    return None


def is_on_other_host(path: str) -> bool:
    return False


def program_directories() -> list[Path]:
    return []


def other_roots(folder: Path) -> list[Path]:
    return []


def is_hidden(entry: ListedEntry) -> bool:
    return entry.name.startswith(".")


def pattern_with_slashes(pattern: str) -> str:
    return pattern
