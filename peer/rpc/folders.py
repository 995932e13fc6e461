"""Checks of a folder that the user has chosen as a destination."""

from __future__ import annotations

from pathlib import Path

from trimaran.errors import usage_error


def require_folder(path: Path) -> None:
    """Raise `UsageError` unless `path` is a directory or could be created as one. Blocks."""
    existing = next(candidate for candidate in (path, *path.absolute().parents) if candidate.exists())
    if not existing.is_dir():
        raise usage_error(
            f"{existing} is a file, not a folder. Nothing was changed.", "Choose another folder."
        )
