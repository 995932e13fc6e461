"""Free ports of this machine, for the peer and the tracker of a home, and for the demo."""

from __future__ import annotations

import socket

from trimaran.errors import TrimaranError


def free_base_port(first: int) -> int:
    """A port for `tracker local --nodes 3`: this port, the next two, and those 100 above are free on all interfaces."""
    for base in range(first, first + 10_000, 10):
        if all(_is_free(base + node + offset) for node in range(3) for offset in (0, 100)):
            return base
    raise TrimaranError("No free ports were found.", code="no-ports")


def free_port(first: int, *, also_above: int = 0) -> int:
    """The first port from this one on that is free on all interfaces, and so is the port `also_above` higher."""
    for port in range(first, first + 100):
        if _is_free(port) and _is_free(port + also_above):
            return port
    raise TrimaranError("No free port was found.", code="no-ports")


def _is_free(port: int) -> bool:
    for host in ("127.0.0.1", ""):  # on macOS, a program on one of the two does not hinder binding the other
        with socket.socket() as attempt:
            attempt.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                attempt.bind((host, port))
            except OSError:
                return False
    return True
