"""Starting the daemon when the user signs in to the machine: a systemd user unit, or a launchd agent on macOS.

`trimaran start --at-login` writes the file, and `trimaran stop` removes it. Both services read such files at the next
login, so no command of theirs is called here.
"""

from __future__ import annotations

import hashlib
import os
import plistlib
import sys
from pathlib import Path

# A service starts in the user's folder, where downloads may be. With -E and -P, Python imports only what is installed.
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


def start_at_login(home: Path) -> Path:
    """Write the service file for the peer of this home. Returns the file."""
    file = _file(home)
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
    wanted = _wanted(file)  # what `systemctl --user enable` creates
    wanted.parent.mkdir(exist_ok=True)
    wanted.unlink(missing_ok=True)
    wanted.symlink_to(file)
    return file


def do_not_start_at_login(home: Path) -> None:
    file = _file(home)
    _wanted(file).unlink(missing_ok=True)
    file.unlink(missing_ok=True)


def _file(home: Path) -> Path:
    """Each home has a file of its own."""
    return _folder() / f"trimaran-{hashlib.sha256(os.fsencode(home)).hexdigest()[:8]}{_suffix()}"


def _folder() -> Path:
    if sys.platform == "darwin":
        return Path.home() / "Library" / "LaunchAgents"
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "systemd" / "user"


def _suffix() -> str:
    return ".plist" if sys.platform == "darwin" else ".service"


def _wanted(file: Path) -> Path:
    return file.parent / "default.target.wants" / file.name


def _escaped(text: str) -> str:
    """A text between quotes in a unit file, where `%` begins a specifier and `$` a variable."""
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
