"""The id and display name of this machine. Its homes share the id, so their copies do not count as redundant."""

from __future__ import annotations

import hashlib
import os
import re
import socket
from typing import Final

from state_machine.limits import DEVICE_NAME_CHARS_MAX
from state_machine.schema.names import name_error
from trimaran.system.machine import system_id

VARIABLE: Final = "TRIMARAN_MACHINE"


def machine_id() -> str:
    """Return the machine id as 32 hex digits, which is the same for all homes on this machine.

    `TRIMARAN_MACHINE` overrides the system's machine id. The system id is confidential (see machine-id(5)),
    so only a hash of it is returned. Clones of a disk image have the same id and count as one machine.
    """
    source = os.environ.get(VARIABLE) or system_id()
    return hashlib.sha256(b"trimaran machine " + os.fsencode(source)).hexdigest()[:32]


def device_name() -> str:
    """Return the name shown by `device list`: `TRIMARAN_MACHINE` or the short host name, sanitized."""
    raw_name = os.environ.get(VARIABLE) or socket.gethostname().partition(".")[0]
    name = re.sub(r"[^\w.]+", "-", raw_name).strip("-")[:DEVICE_NAME_CHARS_MAX]
    return "device" if name_error(name, "name") else name
