"""Autostart of the daemon at login, with a systemd user unit or, on macOS, a launchd agent; and the
desktop launcher that opens the web UI.

Both service managers discover the file at the next login, so this module never runs `systemctl` or `launchctl`.
"""

from __future__ import annotations

import hashlib
import os
import plistlib
import re
import shlex
import socket
import sys
from contextlib import suppress
from pathlib import Path

assert sys.platform != "win32"

# A service starts in the user's home directory, which may contain downloads. With -E and -P, Python imports only
# installed modules.
_PROGRAM = ("-E", "-P", "-m", "trimaran")
_ARGUMENTS = (*_PROGRAM, "start", "--foreground")
_PROXY_VARIABLES = ("HTTPS_PROXY", "ALL_PROXY", "NO_PROXY")
_BUNDLE_ID = "local.trimaran.Trimaran"
_INFO_PLIST = {
    "CFBundleIdentifier": _BUNDLE_ID,
    "CFBundleName": "Trimaran",
    "CFBundleExecutable": "Trimaran",
    "CFBundlePackageType": "APPL",
    # macOS takes a script for an Intel program otherwise, and asks for Rosetta.
    "LSArchitecturePriority": ["arm64", "x86_64"],
    "NSLocalNetworkUsageDescription": "Trimaran exchanges files with your team's devices on this network.",
}
_UNIT = """\
[Unit]
Description=Trimaran daemon of {home}

[Service]
ExecStart={python} {arguments}
Environment={variables}
Restart=on-failure
RestartSec=2s
# Another foreground daemon is running.
RestartPreventExitStatus=5

[Install]
WantedBy=default.target
"""
_DESKTOP_ENTRY = """\
[Desktop Entry]
Type=Application
Name=Trimaran
Comment=Share and sync files with your groups
Exec={command}
Icon=folder-remote
Categories=Network;FileTransfer;
"""


def install_service(home: Path) -> str:
    """The result is the path of the service file."""
    file = _service_file(home)
    file.parent.mkdir(parents=True, exist_ok=True)
    # A service does not get the variables of the user's shell, and a proxy's URL may contain a password.
    variables = {"TRIMARAN_HOME": str(home)}
    variables |= {name: value for name, value in os.environ.items() if name.upper() in _PROXY_VARIABLES}
    file.unlink(missing_ok=True)
    file.touch(mode=0o600)
    if sys.platform == "darwin":
        agent = {
            "Label": file.stem,
            "ProgramArguments": [sys.executable, *_ARGUMENTS],
            "EnvironmentVariables": variables,
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ProcessType": "Interactive",  # launchd throttles the CPU and the disk of every other type.
            "AssociatedBundleIdentifiers": [_BUNDLE_ID],  # Permissions are requested in the bundle's name.
        }
        file.write_bytes(plistlib.dumps(agent))
        return str(file)
    home_text, python = (_escaped(text) for text in (str(home), sys.executable))
    assignments = " ".join(f'"{name}={_escaped(value)}"' for name, value in variables.items())
    file.write_text(
        _UNIT.format(
            home=home_text, variables=assignments, python=f'"{python}"', arguments=" ".join(_ARGUMENTS)
        ),
        encoding="utf-8",
    )
    link = _enable_link(file)  # `systemctl --user enable` creates the same link.
    link.parent.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(file)
    return str(file)


def remove_service(home: Path) -> None:
    file = _service_file(home)
    _enable_link(file).unlink(missing_ok=True)
    file.unlink(missing_ok=True)


def has_autostart(home: Path) -> bool:
    return _service_file(home).exists()


def is_restarted_after_any_error(home: Path) -> bool:
    """launchd puts the label of a job into this variable."""
    return os.environ.get("XPC_SERVICE_NAME") == _service_file(home).stem


def boot_command(user: str) -> list[str]:
    return ["loginctl", "enable-linger", user] if sys.platform == "linux" else []


def notify_service_manager(state: str) -> None:
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address.startswith(("/", "@")):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifier, suppress(OSError):
            notifier.sendto(state.encode(), address.replace("@", "\0", 1))


def install_launcher(home: Path) -> Path | None:
    """The entry is a desktop entry (freedesktop.org) or, on macOS, an application bundle with a shell script."""
    command = [sys.executable, *_PROGRAM, "ui", "--home", str(home)]
    if sys.platform == "darwin":
        contents = Path.home() / "Applications/Trimaran.app/Contents"
        contents.mkdir(parents=True, exist_ok=True)
        (contents / "Info.plist").write_bytes(plistlib.dumps(_INFO_PLIST))
        file = contents / "MacOS/Trimaran"
        text = f"#!/bin/sh\nexec {shlex.join(command)}\n"
    else:
        data = Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share")
        file = data / "applications" / f"{_service_file(home).stem}.desktop"
        text = _DESKTOP_ENTRY.format(command=" ".join(map(_desktop_argument, command)))
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, encoding="utf-8")
    file.chmod(0o755)
    return file


def _desktop_argument(text: str) -> str:
    """Quote an argument of the Exec key, and then escape it as a string value (Desktop Entry Specification, 7)."""
    quoted = '"' + re.sub(r'(["`$\\])', r"\\\1", text) + '"'
    return quoted.replace("\\", "\\\\").replace("\n", "\\n").replace("%", "%%")


def _service_file(home: Path) -> Path:
    """Return the path of the service file. A hash in its name lets several homes coexist."""
    name = f"trimaran-{hashlib.sha256(os.fsencode(home)).hexdigest()[:8]}"
    if sys.platform == "darwin":
        return Path.home() / f"Library/LaunchAgents/{name}.plist"
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / f"systemd/user/{name}.service"


def _enable_link(file: Path) -> Path:
    return file.parent / "default.target.wants" / file.name


def _escaped(text: str) -> str:
    """Escape a quoted value of a systemd unit, in which `%` starts a specifier.

    systemd expands `$` only in a command's arguments, and neither in its program nor in `Environment=`.
    """
    return (
        text.replace("\\", "\\\\")
        .replace('"', '\\"')
        .replace("%", "%%")
        .replace("\n", "\\n")
        .replace("\r", "\\r")
    )
