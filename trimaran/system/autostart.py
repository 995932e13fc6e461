"""Starts the daemon at login.

`trimaran start --at-login` installs a service, `trimaran stop` removes it, and the next `start` restores it.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

if sys.platform == "win32":
    from trimaran.system.windows.autostart import *
else:
    from trimaran.system.posix.autostart import *


# A marker in the home, which exists from `suspend_autostart` until the service is enabled or disabled.
SUSPENDED_MARKER = "autostart-suspended"


def enable_autostart(home: Path) -> str:
    """Install the service for this home's daemon, and return where it is."""
    location = install_service(home)
    (home / SUSPENDED_MARKER).unlink(missing_ok=True)
    return location


def disable_autostart(home: Path) -> None:
    """Remove the service of this home, if it is installed."""
    remove_service(home)
    (home / SUSPENDED_MARKER).unlink(missing_ok=True)


def suspend_autostart(home: Path) -> None:
    """Remove the service of this home, if it is installed, and record that it is to be restored."""
    if has_autostart(home):
        disable_autostart(home)
        with suppress(OSError):  # `stop` must work on a full disk, and after the home was deleted.
            (home / SUSPENDED_MARKER).touch()


def is_autostart_suspended(home: Path) -> bool:
    return (home / SUSPENDED_MARKER).exists()
