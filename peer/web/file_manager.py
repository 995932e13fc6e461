"""Reveals a file in the desktop's file manager, for the web UI's "Show in folder" action.

Group members control the names and contents of shares, and opening `x.app` or `x.desktop` would execute
it. So no path inside a share is ever opened. The file manager is asked to select the path (`open -R` on
macOS, the FileManager1 D-Bus interface on Linux). The fallback opens the folder that contains the share.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Final

from msgspec import Struct

from peer.paths import storable_name
from trimaran.errors import NotFoundError
from trimaran.system import desktop
from trimaran.system.child_processes import ChildOptions, child_options
from trimaran.system.entries import is_link

COMMAND_SECONDS_MAX: Final = 5


class Shown(Struct, frozen=True):
    path: str
    is_shown: bool  # If no file manager could be opened, the web UI displays the path instead.


def is_below(folder: Path, path: str) -> bool:
    """Return whether the relative `path` exists in `folder`, without symbolic links or `..`. Blocks."""
    for part in path.split("/"):
        folder /= part
        if (
            part in ("", ".", "..")
            or part != storable_name(part)
            or is_link(folder)
            or not os.path.lexists(folder)
        ):
            return False
    return True


def reveal(folder: Path, path: str) -> Shown:
    """Reveal the relative `path` in `folder`. Blocks. Raises NotFoundError.

    `folder` itself may be opened, so it must not be part of a share.
    """
    if not is_below(folder, path):
        raise not_on_device_error()
    options = child_options(desktop.session_variables())
    commands = desktop.reveal_commands(folder, folder / path, COMMAND_SECONDS_MAX - 1)
    is_shown = desktop.has_screen(options["env"]) and any(_succeeds(command, options) for command in commands)
    return Shown((folder / path).as_posix(), is_shown)


def open_url(url: str) -> None:
    """Open an address of the web UI in the user's browser. Blocks."""
    _succeeds(desktop.open_url_command(url), child_options(desktop.session_variables()))


def not_on_device_error() -> NotFoundError:
    return NotFoundError("This file is not on this device, or is a symbolic link.", code="not-here")


def _succeeds(command: list[str], options: ChildOptions) -> bool:
    devnull = subprocess.DEVNULL
    try:
        child = subprocess.Popen(command, stdin=devnull, stdout=devnull, stderr=devnull, **options)  # noqa: S603
        return child.wait(COMMAND_SECONDS_MAX) == 0
    except OSError:
        return False
    except subprocess.TimeoutExpired:
        return True  # Some file managers stay in the foreground until their window is closed.
