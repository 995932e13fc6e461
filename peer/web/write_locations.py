"""The policy for where the web UI may write.

The holder of a web UI token can also publish files to a group. If the token could direct those files to `~/.ssh`,
`~/bin` or an autostart directory, it would give code execution. So every action that writes to the disk checks its
destination here. The command line and the library are not restricted.

Here, "home" is the OS user's home directory. The policy is a denylist, so it cannot cover every program. Names are
compared in their `canonical_name` form, which is lowercase.
"""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from peer.paths import canonical_name
from peer.storage.unsafe_paths import first_unsafe_path
from trimaran.errors import DeniedError
from trimaran.system import paths as system_paths
from trimaran.system.entries import is_link
from trimaran.system.ownership import resolve_trusted_links
from trimaran.system.paths import real_path
from trimaran.system.temporary_files import temporary_directory

# These directories in the user's home directory hold programs or their settings, although they are not hidden.
_PROGRAM_DIRECTORIES: Final = ("Applications", "bin", "lib", "Library", "public_html", "sbin", "snap")
# Windows has its autostart directory in AppData, also on a mounted disk.
_APP_DATA: Final = "appdata"
# Top-level directories of Linux, macOS and Windows, including those with the home directories of other users.
_SYSTEM_DIRECTORIES: Final = frozenset(
    {
        "bin",
        "boot",
        "dev",
        "etc",
        "home",
        "lib",
        "lib32",
        "lib64",
        "libx32",
        "nix",
        "opt",
        "proc",
        "root",
        "run",
    }
    | {"sbin", "snap", "sys", "usr", "var", "applications", "library", "private", "system", "users"}
    | {"$recycle.bin", "program files", "program files (x86)", "programdata", "windows"}
)
_REMOVABLE_MEDIA: Final = Path("/run/media")


async def check_directory(directory: str | Path) -> Path:
    """Check a directory in which files with any name may be created, and return its resolved path.

    The directory need not exist. Raises DeniedError with the code `unsafe-location`.
    """
    if reason := system_paths.location_problem(Path(directory)):
        raise _rejection(directory, reason)
    try:
        resolved = await asyncio.to_thread(resolve_trusted_links, Path(directory))
    except OSError, RuntimeError, ValueError:
        raise _rejection(directory, "it is not a valid path") from None
    if reason := await asyncio.to_thread(_why_unsafe, resolved):
        raise _rejection(resolved, reason)
    return resolved


async def check_share_path(path: Path) -> None:
    """Check the path of one shared file or folder. Raises DeniedError with the code `unsafe-location`.

    Any name is allowed in a safe directory. Elsewhere the path itself must be safe, as `~/notes.txt` is.
    """
    try:
        await check_directory(path.parent)
    except DeniedError:
        await check_directory(path)


def _why_unsafe(resolved: Path) -> str | None:
    """Return why the web UI may not write at or below a path without symbolic links, or None. Blocks."""
    path, home = _canonical(resolved), _canonical(Path("~"))
    if home.is_relative_to(path):
        return "it is or contains your home directory"
    for directory in map(_canonical, _program_directories()):
        overlaps = path.is_relative_to(directory) or directory.is_relative_to(path)
        # An entry such as the home directory on PATH must not rule out every location.
        if overlaps and not home.is_relative_to(directory):
            return "programs or their settings are loaded from there"
    names = path.parts[1:]
    temporary = temporary_directory()
    for root in filter(None, (home, temporary and _canonical(temporary), _REMOVABLE_MEDIA)):
        if root in path.parents and root != root.parent:
            names = path.relative_to(root).parts
            break
    else:
        if not names or names[0] in _SYSTEM_DIRECTORIES:
            return "it is a system directory"
    if any(name == _APP_DATA or first_unsafe_path(name) for name in names):
        return "it is hidden, or other programs read their settings from there"
    return None


def _program_directories() -> list[Path]:
    """Return the directories from which programs are known to load code or settings. Blocks."""
    directories = [Path("~", name) for name in _PROGRAM_DIRECTORIES]
    directories.append(Path(sys.prefix))
    directories += [Path(entry) for entry in os.get_exec_path() if Path(entry).is_absolute()]
    directories += system_paths.program_directories()
    # Dotfile managers link `~/.config` and the like to directories that are not hidden.
    with suppress(OSError, RuntimeError):
        directories += [entry for entry in Path.home().glob(".*") if is_link(entry)]
    return directories


def _canonical(path: Path) -> Path:
    """Resolve symbolic links, and normalize the names so that case-insensitive file systems compare correctly."""
    resolved = real_path(os.path.expanduser(path))  # noqa: PTH111 - tolerates a missing home directory
    anchor, *names = Path(resolved).parts
    return Path(anchor, *map(canonical_name, names))


def _rejection(path: str | Path, reason: str) -> DeniedError:
    return DeniedError(
        f"The web UI does not write to {str(path)!r}: {reason}. Nothing was changed.",
        code="unsafe-location",
        hint="Choose another folder, or use the command line.",
    )
