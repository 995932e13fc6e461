"""Commands that run in the background of the menu and of the demo: trackers and peers.

`menu/background.py` and `demo/network.py` start and stop them. The methods block. Callers on an event loop call
`wait_until_ready` and `stop` in a thread.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import orjson

from cluster.api.child_processes import child_options, module_command
from peer.api import Exit, TrimaranError
from state_machine.hints import shell_line

READY_SECONDS_MAX = 30.0
STOP_SECONDS_MAX = 5.0


class BackgroundCommand:
    """A process that runs `trimaran ARGUMENTS --json`, and prints one JSON document when it is ready.

    Paths in `arguments` and `environment` must be absolute (`child_options`). Its stderr goes to the file `log`.
    """

    def __init__(self, *arguments: str, log: Path, environment: Mapping[str, str] | None = None) -> None:
        self._arguments = arguments
        self._log = log
        self.ready: dict[str, Any] = {}  # the document
        with log.open("ab") as stderr:
            os.fchmod(stderr.fileno(), 0o600)
            self._process = subprocess.Popen(  # noqa: S603 - our own command
                module_command("trimaran", *arguments, "--json"),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=stderr,
                **child_options(environment),
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def is_alive(self) -> bool:
        return self._process.poll() is None

    def wait_until_ready(self) -> dict[str, Any]:
        """The document that the command prints when it is ready.

        Raises `TrimaranError` if the command ends or takes too long. It is stopped then.
        """
        try:
            self.ready = orjson.loads(self._first_line())
        except orjson.JSONDecodeError:
            self.stop()
            raise TrimaranError(
                f"`{shell_line('trimaran', *self._arguments[:2])}` did not start: {self._last_error()}",
                exit_code=Exit.UNEXPECTED,
                code="not-started",
                hint=f"Its log is {self._log}.",
            ) from None
        return self.ready

    def kill(self) -> None:
        """End the process at once, like `kill -9`."""
        self._process.kill()
        self._process.wait()

    def stop(self) -> None:
        """Ask the process to end. If it does not, kill it and all processes that it started."""
        if not self.is_alive:
            return
        self._process.terminate()
        try:
            self._process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            self._process.wait()

    def _first_line(self) -> bytes:
        assert self._process.stdout is not None
        deadline = time.monotonic() + READY_SECONDS_MAX
        line = b""
        while not line.endswith(b"\n"):
            seconds_left = max(0.0, deadline - time.monotonic())
            readable, _, _ = select.select([self._process.stdout], [], [], seconds_left)
            part = os.read(self._process.stdout.fileno(), 65536) if readable else b""
            if not part:
                break
            line += part
        return line.partition(b"\n")[0]

    def _last_error(self) -> str:
        """The message of the last error in the log, else the log's last line."""
        lines = self._log.read_text(errors="replace").strip().splitlines()
        for line in reversed(lines):
            with suppress(orjson.JSONDecodeError, KeyError, TypeError):
                return str(orjson.loads(line)["error"]["message"])
        return lines[-1] if lines else "it printed no error."


def free_base_port(first: int) -> int:
    """A port for `tracker local --nodes 3`: this port, the next two, and those 100 above are free on all interfaces."""
    for base in range(first, first + 10_000, 10):
        if all(_is_free(base + node + offset) for node in range(3) for offset in (0, 100)):
            return base
    raise TrimaranError("No free ports were found.", exit_code=Exit.UNEXPECTED, code="no-ports")


def free_port(first: int, *, also_above: int = 0) -> int:
    """The first port from this one on that is free on all interfaces, and so is the port `also_above` higher."""
    for port in range(first, first + 100):
        if _is_free(port) and _is_free(port + also_above):
            return port
    raise TrimaranError("No free port was found.", exit_code=Exit.UNEXPECTED, code="no-ports")


def _is_free(port: int) -> bool:
    for host in ("127.0.0.1", ""):  # on macOS, a program on one of the two does not hinder binding the other
        with socket.socket() as attempt:
            attempt.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                attempt.bind((host, port))
            except OSError:
                return False
    return True
