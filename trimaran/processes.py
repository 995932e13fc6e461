"""Processes of Trimaran that a client starts: the background peer, a helper for one call, and the processes of the menu
and the demo. All functions block.
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from trimaran.child_processes import child_options, module_command
from trimaran.errors import ErrorDocument, Exit, TrimaranError, usage_error
from trimaran.hints import option_words, shell_line
from trimaran.home import BACKGROUND_LOG, is_kept_running, lock_holder
from trimaran.settings import HomeOptions

READY_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 5.0


class BackgroundCommand:
    """A process that runs `trimaran ARGUMENTS --json`, and prints one JSON document when it is ready.

    Paths in `arguments` and `environment` must be absolute (`child_options`). Its stderr goes to the file `log`.
    """

    def __init__(self, *arguments: str, log: Path, environment: Mapping[str, str] | None = None) -> None:
        self._arguments = arguments
        self._log = log
        self.ready: dict[str, Any] = {}  # the document
        try:
            with log.open("ab") as stderr:
                os.fchmod(stderr.fileno(), 0o600)
                self._log_start = stderr.tell()
                self._process = _start(
                    [*arguments, "--json"], environment, subprocess.DEVNULL, subprocess.PIPE, stderr
                )
        except OSError as error:
            raise _unusable(log, error) from error

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def is_alive(self) -> bool:
        return self._process.poll() is None

    def wait_until_ready(self, *, leaves: bool = False) -> dict[str, Any]:
        """The document that the command prints when it is ready. One that `leaves` goes on in another process.

        Raises the command's own `TrimaranError` if it ends, and another if it takes too long. It is stopped then.
        """
        assert self._process.stdout is not None
        try:
            self.ready = msgspec.json.decode(self._first_line(self._process.stdout.fileno()))
        except msgspec.DecodeError:
            self.stop()
            raise self._last_error() from None
        finally:
            if leaves:
                self._process.stdout.close()
                self._process.wait()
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

    def _first_line(self, stdout: int) -> bytes:
        deadline = time.monotonic() + READY_SECONDS_MAX
        readable = select.poll()  # `select.select` fails in a program that has many files open
        readable.register(stdout, select.POLLIN)
        line = b""
        while b"\n" not in line and readable.poll(max(0.0, deadline - time.monotonic()) * 1000):
            if not (part := os.read(stdout, 65536)):
                break
            line += part
        return line.partition(b"\n")[0]

    def _last_error(self) -> TrimaranError:
        with suppress(OSError), self._log.open("rb") as log:
            log.seek(self._log_start)
            if error := _error_in(log.read(), self._process.returncode):
                return error
        return TrimaranError(
            f"`{shell_line('trimaran', *self._arguments[:2])}` did not start.",
            code="not-started",
            hint=f"Its log is {self._log}.",
        )


def start_peer(options: HomeOptions, listen: str | None = None) -> None:
    """Start the background peer of a home unless a process has locked it, and wait until it serves. Raises TrimaranError.

    It is no child of this process. It ends when it has nothing to do, unless `start` has marked the home.
    """
    home = options.home_folder
    if lock_holder(home) is not None:
        return
    with _one_at_a_time(home):
        if lock_holder(home) is None:
            BackgroundCommand(
                *("peer", "run", "--on-demand", *option_words(listen=listen)),
                log=home / BACKGROUND_LOG,
                environment=options.environment(),
            ).wait_until_ready(leaves=True)


def restart_peer(options: HomeOptions) -> None:
    """Start the background peer again if the user wants one, and it has ended."""
    if is_kept_running(options.home_folder):
        start_peer(options)


@contextmanager
def _one_at_a_time(home: Path) -> Iterator[None]:
    """Keep other threads and processes out, so that a hundred workers do not start a hundred peers."""
    try:
        home.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(home / "starting", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise _unusable(home, error) from error
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)  # closing is not enough if another thread has forked meanwhile
        os.close(descriptor)


def _unusable(path: Path, error: OSError) -> TrimaranError:
    return usage_error(
        f"{path} cannot be written: {error.strerror}.",
        "Choose a home that you may write to.",
        code="home-unusable",
    )


def _error_in(stderr: bytes, exit_code: int) -> TrimaranError | None:
    """The last error that a command with `--json` has printed."""
    for line in reversed(stderr.splitlines()):
        with suppress(ValueError, KeyError):
            return msgspec.json.decode(line, type=dict[str, ErrorDocument])["error"].to_error(Exit(exit_code))
    return None


@contextmanager
def helper_process(options: HomeOptions) -> Iterator[socket.socket]:
    """Run a process that performs one call. Yields the socket to it. Raises TrimaranError."""
    ours, theirs = socket.socketpair()
    ours.settimeout(None)
    with ours:
        with theirs:
            process = _start(
                ["peer", "answer", "--json"],
                options.environment(),
                theirs,
                subprocess.DEVNULL,
                subprocess.PIPE,
            )
        try:
            yield ours
        finally:
            ours.close()
            _, stderr = process.communicate()  # it may have locked the home
            if process.returncode == Exit.USAGE and (error := _error_in(stderr, Exit.USAGE)):
                raise error from None  # it could not read its settings


def _start(
    arguments: Sequence[str], environment: Mapping[str, str] | None, stdin: Any, stdout: Any, stderr: Any
) -> subprocess.Popen[bytes]:
    try:
        return subprocess.Popen(  # noqa: S603 - our own command
            module_command("trimaran", *arguments),
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            **child_options(environment),
        )
    except OSError as error:
        raise TrimaranError(
            f"No process could be started: {error}. Nothing was done.", code="not-started"
        ) from error
