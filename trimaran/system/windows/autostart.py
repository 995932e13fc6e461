"""Starts the daemon at login, with a value of the user's Run key. The installer adds the entry in the Start menu."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

assert sys.platform == "win32"

import winreg

RUN_KEY: Final = r"Software\Microsoft\Windows\CurrentVersion\Run"


def _value_name(home: Path) -> str:
    return f"trimaran-{hashlib.sha256(os.fsencode(home)).hexdigest()[:8]}"


def install_service(home: Path) -> str:
    """The command gets the user's variables, so the proxy need not be saved."""
    without_console = Path(sys.executable).with_name("pythonw.exe")
    command = [str(without_console), "-E", "-P", "-m", "trimaran", "start", "--home", str(home)]
    with winreg.CreateKey(winreg.HKEY_CURRENT_USER, RUN_KEY) as key:
        winreg.SetValueEx(key, _value_name(home), 0, winreg.REG_SZ, subprocess.list2cmdline(command))
    return f"HKEY_CURRENT_USER\\{RUN_KEY}\\{_value_name(home)}"


def remove_service(home: Path) -> None:
    with (
        suppress(FileNotFoundError),
        winreg.OpenKey(winreg.HKEY_CURRENT_USER, RUN_KEY, access=winreg.KEY_SET_VALUE) as key,
    ):
        winreg.DeleteValue(key, _value_name(home))


def has_autostart(home: Path) -> bool:
    with suppress(FileNotFoundError), winreg.OpenKey(winreg.HKEY_CURRENT_USER, RUN_KEY) as key:
        return bool(winreg.QueryValueEx(key, _value_name(home)))
    return False


def is_restarted_after_any_error(home: Path) -> bool:
    return False


def boot_command(user: str) -> list[str]:
    return []


def notify_service_manager(state: str) -> None:
    """Do nothing."""


def install_launcher(home: Path) -> Path | None:
    return None
