"""Makes `--exclude` do what its user means if the shell has completed or expanded its value."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from trimaran.errors import usage_error
from trimaran.system.paths import real_path
from trimaran.values import exact_pattern

_COMMON_START_CHARS: Final = 3


def exclusions_for(folder: Path, values: Sequence[str]) -> tuple[str, ...]:
    """Return the patterns for a folder. A value that names an existing path in it, and would not match that, gives its own."""
    root, patterns = Path(real_path(folder.expanduser())), []
    for value in values:
        from peer.patterns import Patterns  # noqa: PLC0415 - Slow to import, and most commands exclude nothing.

        named = (_path_in(root, start, value) for start in (Path.cwd(), root) if not value.startswith("!"))
        paths = dict.fromkeys(filter(None, named))
        if "." in paths and value.rstrip("/") not in (root.name, ""):
            raise usage_error(f"--exclude {value} names the whole folder. Nothing was changed.")
        paths.pop(".", None)
        matched = [path for path in paths if Patterns([value]).match(path, is_folder=(root / path).is_dir())]
        patterns += [value] if matched or not paths else []
        patterns += [exact_pattern(path) for path in paths if path not in matched]
    return tuple(patterns)


def _path_in(root: Path, start: Path, value: str) -> str | None:
    """Return the path relative to `root` of the existing entry that a value names from `start`, or None."""
    path = Path(os.path.normpath(start / os.path.expanduser(value)))  # noqa: PTH111 - raises nothing
    # A link inside the folder is excluded itself, and not its target.
    for candidate in (Path(real_path(path.parent), path.name), path):
        if value and os.path.lexists(candidate) and candidate.is_relative_to(root):
            return candidate.relative_to(root).as_posix()
    return None


def reject_expanded_wildcard(paths: Sequence[Path], values: Sequence[str]) -> None:
    """Reject `--exclude *.csv` without quotes, for which the shell passes every match but the first as a path."""
    for excluded in (Path(value) for value in values if os.path.lexists(value)):
        for path in paths:
            is_inside = not path.is_absolute() and any(
                path.absolute().is_relative_to(other.absolute()) for other in paths if other != path
            )
            has_suffix = bool(path.suffix) and path.suffix == excluded.suffix
            has_start = path.name[:_COMMON_START_CHARS] == excluded.name[:_COMMON_START_CHARS]
            is_beside = path.name and path != excluded and path.parent == excluded.parent
            if is_inside or (is_beside and (has_suffix or has_start)):
                raise usage_error(
                    f"The shell seems to have expanded a wildcard after --exclude, so {path} would be shared. "
                    "Nothing was changed.",
                    "Put the pattern in quotes, as in --exclude '*.csv'. If you do mean that path, give it as an absolute one.",
                )
