"""The connection between a client and its daemon, over loopback TCP, because Python has no Unix sockets on Windows.

Any local program can connect to the port, and can take it after the daemon has died. The file in the home therefore
has a secret beside the port. Each side proves that it knows the secret.
"""

from __future__ import annotations

import secrets
import select
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

assert sys.platform == "win32"

from trimaran.system.windows.files import create_file, open_regular_file, read_at
from trimaran.system.windows.handshake import Listener as Listener
from trimaran.system.windows.handshake import authenticate_daemon

_ADDRESS: Final = struct.Struct(">H32s")  # The port and the secret.
_LOOPBACK: Final = "127.0.0.1"
# A listening socket accepts at once. Windows would try a closed port for two seconds.
_CONNECT_SECONDS: Final = 0.5
_HANDSHAKE_SECONDS: Final = 10.0
_INTERRUPT_SECONDS: Final = 0.1


def bind(path: Path) -> Listener:
    listener = Listener(socket.socket(), secrets.token_bytes(32))
    try:
        # Otherwise another user could bind the same port, and relay the handshake.
        listener.socket.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
        listener.socket.bind((_LOOPBACK, 0))
        listener.socket.listen()
        path.unlink(missing_ok=True)  # An existing file was left by a killed process.
        with create_file(path) as file:
            file.write(_ADDRESS.pack(listener.socket.getsockname()[1], listener.secret))
    except BaseException:
        listener.socket.close()
        raise
    return listener


def connect(path: Path) -> socket.socket | None:
    """The result is also None if the other side does not prove that it is the daemon."""
    connection = socket.socket()
    with suppress(OSError, struct.error):
        with open_regular_file(str(path)) as file:
            port, secret = _ADDRESS.unpack(read_at(file, _ADDRESS.size, 0))
        connection.settimeout(_CONNECT_SECONDS)
        connection.connect((_LOOPBACK, port))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(_HANDSHAKE_SECONDS)
        if authenticate_daemon(connection, secret):
            connection.settimeout(None)
            return connection
    connection.close()
    return None


def receive(connection: socket.socket, size_bytes: int) -> bytes:
    # Ctrl-C does not interrupt a wait for a socket, and Python handles it only between two calls.
    if connection.gettimeout() is None:
        while not select.select([connection], [], [], _INTERRUPT_SECONDS)[0]:
            pass
    return connection.recv(size_bytes)
