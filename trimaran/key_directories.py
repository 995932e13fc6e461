from __future__ import annotations

import os
from pathlib import Path

from trimaran.errors import usage_error
from trimaran.system.files import open_for_update
from trimaran.system.ownership import make_private_folder, protect_private_files
from trimaran.system.paths import real_path


def make_key_directory(path: Path) -> None:
    """Create a private directory that Git ignores. An existing directory keeps its mode, but not its ACL on Windows. Blocks.

    Raises UsageError if a `.gitignore` would not protect the keys or would hide a project, and OSError.
    """
    ignore_file = path / ".gitignore"
    patterns = ignore_file.read_bytes().splitlines() if ignore_file.exists() else []
    if b"*" in patterns:
        protect_private_files(path)  # A copy of the directory has the ACL of its new place.
        return
    if patterns or (path / ".git").exists() or _is_in_python_package(path):
        raise usage_error(
            f"{path} is part of a source tree, so keys in it could be published. No keys were written.",
            "Choose a new directory that is not inside a Python package.",
        )
    make_private_folder(path, parents=True)
    protect_private_files(path)
    # Concurrent callers write the same bytes. In a shared directory, another user may have planted a link.
    with open(open_for_update(ignore_file, follows_links=False), "wb") as file:
        file.write(b"# Created by Trimaran. This directory contains secrets.\n*\n")


def _is_in_python_package(path: Path) -> bool:
    """Return whether a path is in a project's package, which build tools copy despite a nested `.gitignore`."""
    path = Path(real_path(path))
    has_package = False
    for directory in (path, *path.parents):
        if has_package and os.path.exists(directory / "pyproject.toml"):
            return True
        has_package |= os.path.exists(directory / "__init__.py")
    return False
