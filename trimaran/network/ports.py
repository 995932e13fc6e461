"""Finds free TCP ports for a home's peer and embedded tracker, and for the demo.

A port is only probed, not reserved, so another process may take it before the caller binds it.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence

from trimaran.errors import TrimaranError
from trimaran.system.sockets import allow_rebinding


def free_port(first: int, *, also_above: Sequence[int] = ()) -> int:
    """Return the lowest free port among the 1,000 from `first`. Raises `TrimaranError` if there is none.

    For each offset in `also_above`, the port plus that offset must be free too.
    """
    for port in range(first, first + 1000):
        if all(_is_free(port + offset) for offset in (0, *also_above)):
            return port
    raise TrimaranError("No free port was found.", code="no-ports")


def _is_free(port: int) -> bool:
    for host in ("127.0.0.1", ""):  # On macOS, a listener on one of these does not block binding the other.
        with socket.socket() as attempt:
            allow_rebinding(attempt)
            try:
                attempt.bind((host, port))
            except OSError, OverflowError:
                return False
    return True
