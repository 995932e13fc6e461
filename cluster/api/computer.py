"""Tells one computer from another, and names it. Copies of a file count only if they are on different computers."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import socket
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Final

from state_machine.limits import COMPUTER_NAME_CHARS_MAX
from state_machine.names import name_fault

VARIABLE: Final = "TRIMARAN_MACHINE"
_ID_FILES: Final = (Path("/etc/machine-id"), Path("/var/lib/dbus/machine-id"))


def machine_id() -> str:
    """Return 32 hex digits that all homes on this computer share. `TRIMARAN_MACHINE` names another computer.

    The system's id is a secret, so only a hash of it leaves the computer (machine-id(5)). Clones of one disk image
    have the same id, and count as one computer.
    """
    source = os.environ.get(VARIABLE) or _system_id()
    return hashlib.sha256(b"trimaran machine " + os.fsencode(source)).hexdigest()[:32]


def computer_name() -> str:
    """Return the name that `device list` shows for this computer: `TRIMARAN_MACHINE`, or the host name."""
    given = os.environ.get(VARIABLE) or socket.gethostname().partition(".")[0]
    name = re.sub(r"[^\w.]+", "-", given).strip("-")[:COMPUTER_NAME_CHARS_MAX]
    return "computer" if name_fault(name, "name") else name


@cache
def _system_id() -> str:
    for path in _ID_FILES:
        with contextlib.suppress(OSError):
            if text := path.read_text(errors="replace").strip():
                return text
    if sys.platform == "darwin":
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            command = ["/usr/sbin/ioreg", "-rd1", "-c", "IOPlatformExpertDevice"]
            listing = subprocess.run(command, capture_output=True, text=True, check=True).stdout  # noqa: S603
            if found := re.search(r'"IOPlatformUUID" = "([^"]+)"', listing):
                return found[1]
    return socket.gethostname()
