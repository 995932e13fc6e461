"""Autostart of the daemon at login, with a systemd user unit or, on macOS, a launchd agent.

`trimaran start --at-login` writes the service file, and `trimaran stop` removes it. Both service managers discover
the file at the next login, so this module never runs `systemctl` or `launchctl`.

A home is the directory with a device's keys, settings and state, not the user's home directory. Each home has
its own daemon, and so its own service.
"""

from __future__ import annotations

import hashlib
import os
import plistlib
import sys
from pathlib import Path

# A service starts in the user's home directory, which may contain downloads. With -E and -P, Python imports only
# installed modules.
_ARGUMENTS = ("-E", "-P", "-m", "trimaran", "start", "--foreground")
_UNIT = """\
[Unit]
Description=Trimaran daemon of {home}

[Service]
ExecStart={python} {arguments}
Environment="TRIMARAN_HOME={home}"
Restart=on-failure
RestartSec=2s
# Another foreground daemon is running.
RestartPreventExitStatus=5

[Install]
WantedBy=default.target
"""


def enable_autostart(home: Path) -> Path:
    """Install and enable the service for this home's daemon, and return the path of the service file."""
    file = _service_file(home)
    file.parent.mkdir(parents=True, exist_ok=True)
    if sys.platform == "darwin":
        agent = {
            "Label": file.stem,
            "ProgramArguments": [sys.executable, *_ARGUMENTS],
            "EnvironmentVariables": {"TRIMARAN_HOME": str(home)},
            "RunAtLoad": True,
        }
        file.write_bytes(plistlib.dumps(agent))
        return file
    home_text, python = (_escaped(text) for text in (str(home), sys.executable))
    file.write_text(
        _UNIT.format(home=home_text, python=f'"{python}"', arguments=" ".join(_ARGUMENTS)), encoding="utf-8"
    )
    link = _enable_link(file)  # `systemctl --user enable` creates the same link.
    link.parent.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(file)
    return file


def disable_autostart(home: Path) -> None:
    """Remove the service of this home, if it is installed."""
    file = _service_file(home)
    _enable_link(file).unlink(missing_ok=True)
    file.unlink(missing_ok=True)


def _service_file(home: Path) -> Path:
    """Return the path of the service file. A hash in its name lets several homes coexist."""
    return _service_directory() / f"trimaran-{hashlib.sha256(os.fsencode(home)).hexdigest()[:8]}{_suffix()}"


def _service_directory() -> Path:
    if sys.platform == "darwin":
        return Path.home() / "Library" / "LaunchAgents"
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "systemd" / "user"


def _suffix() -> str:
    return ".plist" if sys.platform == "darwin" else ".service"


def _enable_link(file: Path) -> Path:
    return file.parent / "default.target.wants" / file.name


def _escaped(text: str) -> str:
    """Escape a quoted value of a systemd unit, in which `%` starts a specifier and `$` a variable."""
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
