"""Showing a copy in the file manager of this computer's desktop. `local_files.py` says which copy.

Members choose the names and the content, and to open `x.app` or `x.desktop` would run it. So nothing of a share is ever
opened. The file manager is asked to select it, or else to open the folder in which the share lies.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from msgspec import Struct

from trimaran.child_processes import child_options
from trimaran.errors import NotFoundError

ANSWER_SECONDS_MAX: Final = 5


class Shown(Struct, frozen=True):
    path: str
    is_shown: bool  # False without a desktop; the page then says the path


def is_below(folder: Path, path: str) -> bool:
    """Whether a path exists below a folder, and has no link in it. Blocks."""
    for part in path.split("/"):
        folder /= part
        if part in ("", ".", "..") or os.path.islink(folder) or not os.path.lexists(folder):  # noqa: PTH114 - never raises
            return False
    return True


def show(folder: Path, path: str) -> Shown:
    """Show a path below a folder that no member controls. Blocks. Raises TrimaranError."""
    if not is_below(folder, path):
        raise not_here()
    return Shown(str(folder / path), any(map(_succeeds, _commands(folder, folder / path))))


def not_here() -> NotFoundError:
    return NotFoundError("This computer has no such file, or it is only a link.", code="not-here")


def _commands(folder: Path, path: Path) -> list[list[str]]:
    if sys.platform == "darwin":
        return [["/usr/bin/open", "-R", str(path)]]
    if not any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY")):
        return []
    service = "org.freedesktop.FileManager1"
    select = [
        *("dbus-send", "--session", "--print-reply", f"--reply-timeout={(ANSWER_SECONDS_MAX - 1) * 1000}"),
        *(f"--dest={service}", "/org/freedesktop/FileManager1", f"{service}.ShowItems"),
        *(f"array:string:{path.as_uri()}", "string:"),  # the URI has no commas, which would begin another one
    ]
    # Not the folder of the path itself: a new version could turn that into a program at this moment.
    return [select, ["xdg-open", f"{folder}/"]]


def _succeeds(command: list[str]) -> bool:
    options, nothing = child_options(), subprocess.DEVNULL
    try:
        child = subprocess.Popen(command, stdin=nothing, stdout=nothing, stderr=nothing, **options)  # noqa: S603
        return child.wait(ANSWER_SECONDS_MAX) == 0
    except OSError:
        return False
    except subprocess.TimeoutExpired:
        return True  # some file managers stay in the foreground until their window is closed
