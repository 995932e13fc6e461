"""Starts the daemon from a program whose other threads may fork."""

from __future__ import annotations

import fcntl
import os
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import BinaryIO, Final

assert sys.platform != "win32"

_OUTPUT_BYTES_MAX: Final = 1 << 16


def start_detached(
    command: Sequence[str],
    stdin: bytes,
    stderr: BinaryIO,
    environment: Mapping[str, str],
    timeout_seconds: float,
) -> bytes:
    """Run a command from `detaching`, and return the first write of the process that it starts."""
    # Another thread may fork at any time, and its child then holds all our descriptors for as long as it lives. Nothing
    # here may therefore wait for the end of a pipe, as `subprocess` does. `shutdown` applies to all copies of a socket.
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            theirs.setblocking(True)  # The calling program may have set a default timeout.
            # If the program has closed its standard streams, the sources may have the numbers of the targets.
            sources = [fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, 3) for file in (theirs, theirs, stderr)]
            try:
                streams = [(os.POSIX_SPAWN_DUP2, source, target) for target, source in enumerate(sources)]
                pid = os.posix_spawn(command[0], list(command), environment, file_actions=streams)
            finally:
                for source in sources:
                    os.close(source)
        wait_options = os.WNOHANG
        try:
            ours.settimeout(timeout_seconds)
            ours.sendall(stdin)
            ours.shutdown(socket.SHUT_WR)
            output = ours.recv(_OUTPUT_BYTES_MAX)
            wait_options = 0  # The intermediate process has done its work, so it ends at once.
            return output
        finally:
            with suppress(ChildProcessError):  # Servers such as gunicorn reap all their children.
                os.waitpid(pid, wait_options)
