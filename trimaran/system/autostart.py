"""Starts the daemon at login.

`trimaran start --at-login` installs a service, `trimaran stop` removes it, and the next `start` restores it.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:

    def install_service(home: Path) -> str:
        """Install and enable the service for this home's daemon, and return where it is."""

    def remove_service(home: Path) -> None:
        """Remove the service of this home, if it is installed."""

    def has_autostart(home: Path) -> bool:
        """Return whether the service of this home is installed."""

    def is_restarted_after_any_error(home: Path) -> bool:
        """Return whether this process is the home's service, and its manager restarts it after every exit code but 0.

        Such a manager goes on until the user's session ends, even if the service is removed.
        """

    def boot_command(user: str) -> list[str]:
        """Return the command that makes a user's services start at boot, without a login. It is empty if there is none."""

    def notify_service_manager(state: str) -> None:
        """Report a state, in the format of sd_notify(3), if a service manager has started this process."""

    def install_launcher(home: Path) -> Path | None:
        """Add an entry to the applications menu that runs `trimaran ui` for this home, and return its path.

        The result is None on a system whose installer adds that entry.
        """

elif sys.platform == "win32":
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
