"""The user's graphical session: the browser, the file manager and notifications."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from trimaran.system.child_processes import module_command

_ALWAYS_HAS_DESKTOP: Final = sys.platform in ("darwin", "win32")
_DARWIN_OF_MACOS_26: Final = 25
_SYSTEMCTL_SECONDS_MAX: Final = 2.0
BUS_VARIABLE: Final = "DBUS_SESSION_BUS_ADDRESS"


def session_variables() -> dict[str, str]:
    """Return the environment of the current desktop session, for a program that opens a window. Never raises.

    A systemd user service may start before the desktop, or outlive it. The desktop exports variables such as `DISPLAY`
    to the service manager, so they are read from there. Any other process has inherited them, and gets an empty result.
    """
    if not _is_user_service():
        return {}
    command = ["systemctl", "--user", "show-environment"]
    try:
        shown = subprocess.run(command, capture_output=True, timeout=_SYSTEMCTL_SECONDS_MAX, check=True)  # noqa: S603
    except OSError, subprocess.SubprocessError:
        return {}
    assignments = (os.fsdecode(line).partition("=") for line in shown.stdout.splitlines())
    # A value with special characters is quoted as $'...'. The variables that locate the desktop have none.
    return {name: value for name, _, value in assignments if not value.startswith("$'")}


def _is_user_service() -> bool:
    """Return whether a user's systemd has started this process. A system service has no runtime directory."""
    return "INVOCATION_ID" in os.environ and "XDG_RUNTIME_DIR" in os.environ


def has_screen(environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether a process with this environment has a graphical display."""
    return _ALWAYS_HAS_DESKTOP or any(environment.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))


def can_notify() -> bool:
    """Return whether there is a session that may show notifications, now or after the user's login."""
    return _ALWAYS_HAS_DESKTOP or bool(os.environ.get(BUS_VARIABLE)) or _is_user_service()


def notifications_have_markup() -> bool:
    """Return whether the body of a notification may contain markup (Desktop Notifications Specification, 4)."""
    return not _ALWAYS_HAS_DESKTOP


def resolves_localhost_names() -> bool:
    """Return whether every browser resolves `NAME.localhost` without asking the network (RFC 6761, section 6.3)."""
    return sys.platform != "darwin" or int(platform.release().partition(".")[0]) >= _DARWIN_OF_MACOS_26


def open_url_command(url: str) -> list[str]:
    """Return the command that opens a URL in the user's browser."""
    if sys.platform == "win32":
        return module_command("trimaran.system.windows.explorer", "open", url)
    return ["/usr/bin/open" if sys.platform == "darwin" else "xdg-open", url]


def reveal_commands(folder: Path, path: Path, timeout_seconds: int) -> list[list[str]]:
    """Return the commands that show `path` in the file manager, or at least its ancestor `folder`.

    Try them in order, and only if there is a screen.
    """
    if sys.platform == "win32":
        return [module_command("trimaran.system.windows.explorer", "select", str(path))]
    if sys.platform == "darwin":
        return [["/usr/bin/open", "-R", str(path)]]
    service = "org.freedesktop.FileManager1"
    select = [
        *("dbus-send", "--session", "--print-reply", f"--reply-timeout={timeout_seconds * 1000}"),
        *(f"--dest={service}", "/org/freedesktop/FileManager1", f"{service}.ShowItems"),
        *(f"array:string:{path.as_uri()}", "string:"),  # The URI escapes commas, which separate array items.
    ]
    # Do not open the path's own parent: a new version could replace it with a program at any moment.
    return [select, ["xdg-open", f"{folder}/"]]
