"""Free ports of this machine, for the peer and the tracker of a home, and for the demo."""

from __future__ import annotations

import socket
from collections.abc import Sequence

from trimaran.errors import TrimaranError


def free_port(first: int, *, also_above: Sequence[int] = ()) -> int:
    """The first port from this one on that is free on all interfaces, as are those that are `also_above` higher."""
    for port in range(first, first + 1000):
        if all(_is_free(port + offset) for offset in (0, *also_above)):
            return port
    raise TrimaranError("No free port was found.", code="no-ports")


def _is_free(port: int) -> bool:
    for host in ("127.0.0.1", ""):  # on macOS, a program on one of the two does not hinder binding the other
        with socket.socket() as attempt:
            attempt.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                attempt.bind((host, port))
            except (OSError, OverflowError):
                return False
    return True
