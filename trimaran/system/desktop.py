"""The user's graphical session: the browser, the file manager and notifications."""

from __future__ import annotations

import os
import platform
import sys
from pathlib import Path
from typing import Final

_DARWIN_OF_MACOS_26: Final = 25


def has_screen() -> bool:
    """Return whether a graphical display is available."""
    return sys.platform == "darwin" or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))


def can_notify() -> bool:
    """Return whether there is a session that may show notifications."""
    return sys.platform == "darwin" or bool(os.environ.get("DBUS_SESSION_BUS_ADDRESS"))


def notifications_have_markup() -> bool:
    """Return whether the body of a notification may contain markup (Desktop Notifications Specification, 4)."""
    return sys.platform != "darwin"


def resolves_localhost_names() -> bool:
    """Return whether every browser resolves `NAME.localhost` without asking the network (RFC 6761, section 6.3)."""
    return platform.system() != "Darwin" or int(platform.release().partition(".")[0]) >= _DARWIN_OF_MACOS_26


def open_url_command(url: str) -> list[str]:
    """Return the command that opens a URL in the user's browser."""
    return ["/usr/bin/open" if sys.platform == "darwin" else "xdg-open", url]


def reveal_commands(folder: Path, path: Path, timeout_seconds: int) -> list[list[str]]:
    """Return the commands that show `path` in the file manager, or at least its ancestor `folder`.

    Try them in order. The list is empty without a screen.
    """
    if sys.platform == "darwin":
        return [["/usr/bin/open", "-R", str(path)]]
    if not has_screen():
        return []
    service = "org.freedesktop.FileManager1"
    select = [
        *("dbus-send", "--session", "--print-reply", f"--reply-timeout={timeout_seconds * 1000}"),
        *(f"--dest={service}", "/org/freedesktop/FileManager1", f"{service}.ShowItems"),
        *(f"array:string:{path.as_uri()}", "string:"),  # The URI escapes commas, which separate array items.
    ]
    # Do not open the path's own parent: a new version could replace it with a program at any moment.
    return [select, ["xdg-open", f"{folder}/"]]
