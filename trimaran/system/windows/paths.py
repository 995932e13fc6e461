"""The rules for names and absolute paths."""

from __future__ import annotations

import ctypes
import os
import re
import stat
import sys
from pathlib import Path
from string import ascii_uppercase
from typing import Final

assert sys.platform == "win32"

from ctypes.wintypes import DWORD, HANDLE, INT, LONG, LPWSTR, MAX_PATH

from trimaran.system.windows import native, rules
from trimaran.system.windows.entries import ListedEntry
from trimaran.system.windows.rules import name_problem as name_problem
from trimaran.system.windows.rules import name_problems as name_problems

# PowerShell runs the profile in such a directory, the Command Prompt looks for a command in the current directory
# first, and File Explorer fetches the icon of an Internet shortcut from any host.
LOADED_NAMES: Final[tuple[str, ...]] = (
    r"(windows)?powershell",
    r"trimaran\.(bat|cmd|com|exe|jse?|vb[se]|ws[fh]|msc)",
    r".*\.url",
)


def has_links() -> bool:
    return False  # Creating one needs a privilege, and whether it leads to a directory must be known.


def real_path(path: str | Path) -> str:
    """The result also has the case and the long names that are on disk."""
    return Path(os.path.realpath(path)).as_posix()


def location_problem(path: Path) -> str | None:
    return rules.location_problem(str(path))


def is_on_other_host(path: str) -> bool:
    return Path(path).as_posix().startswith(("//", "/??/"))


def program_directories() -> list[Path]:
    variables = ("SystemRoot", "ProgramFiles", "ProgramFiles(x86)", "ProgramData", "APPDATA", "LOCALAPPDATA")
    directories = [
        *filter(None, map(os.environ.get, variables)),
        *os.environ.get("PSMODULEPATH", "").split(";"),
    ]
    # PowerShell runs the profile that it finds in Documents, which the user may have moved.
    directories += [f"{_documents()}/{name}" for name in ("PowerShell", "WindowsPowerShell")]
    return [Path(directory) for directory in directories if Path(directory).is_absolute()]


def _documents() -> str:
    personal, path = 0x5, ctypes.create_unicode_buffer(MAX_PATH)  # CSIDL_PERSONAL
    find = native.declare("shell32", "SHGetFolderPathW", LONG, HANDLE, INT, HANDLE, DWORD, LPWSTR)
    find(None, personal, None, 0, path)
    return path.value or str(Path.home() / "Documents")


def other_roots(folder: Path) -> list[Path]:
    if folder != folder.parent:
        return []
    mask = native.declare("kernel32", "GetLogicalDrives", ctypes.c_uint32)()
    roots = (Path(f"{letter}:/") for bit, letter in enumerate(ascii_uppercase) if mask >> bit & 1)
    return [root for root in roots if root != folder]


def is_hidden(entry: ListedEntry) -> bool:
    flags = entry.listed.stat(follow_symlinks=False).st_file_attributes
    return entry.name.startswith(".") or bool(flags & stat.FILE_ATTRIBUTE_HIDDEN)


def pattern_with_slashes(pattern: str) -> str:
    """A backslash stays an escape before the special characters that a name can have."""
    return re.sub(r"\\(?![\s\[\]#!])", "/", pattern)
