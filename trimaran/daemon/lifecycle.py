"""Starting and stopping the daemon's process. All functions block."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from trimaran.daemon.deadline import check_deadline
from trimaran.errors import ConflictError, TrimaranError, UnfinishedError, usage_error
from trimaran.home import (
    BACKGROUND_LOG,
    CONTROL_SOCKET,
    HOME_FORMAT,
    KEEP_RUNNING,
    LOCK_FILE,
    RESUME,
    is_started,
    lock_holder,
    reject_daemon_of_root,
)
from trimaran.key_directories import make_key_directory
from trimaran.protocol import Failure, Result
from trimaran.reports import OnNote
from trimaran.settings import HomeOptions
from trimaran.system import control_socket, locks, processes
from trimaran.system.child_processes import module_command, start_detached
from trimaran.system.files import open_for_update
from trimaran.system.processes import has_open_file

READY_SECONDS_MAX: Final = 60.0
STOP_SECONDS_MAX: Final = 20.0
PUBLISH_SECONDS_MAX: Final = (
    10.0  # Before it is stopped, a daemon gets this long to publish the latest saves.
)
NOTE_SECONDS: Final = 5.0  # A command then says what it is waiting for.
# The time that a starting daemon gets to write its pid, and an exiting daemon to release the lock.
LOCK_SETTLE_SECONDS: Final = 0.5
POLL_SECONDS: Final = 0.005
START_POLL_SECONDS: Final = 0.02


def start_daemon(
    options: HomeOptions, environment: Mapping[str, str] | None = None, *, on_wait: OnNote = lambda _: None
) -> None:
    """Start an on-demand daemon unless the home is locked, and wait until it accepts calls. Raises `TrimaranError`.

    The daemon is not a child of this process. Of the `TRIMARAN_` variables, it gets only those in `environment`.
    """
    home = options.home_folder
    if lock_holder(home) is None:
        reject_daemon_of_root(home)
        HOME_FORMAT.check(home)
    with _noted_if_slow("Waiting for the daemon to start...", on_wait), _starting(home) as log:
        if lock_holder(home) is not None:
            return
        try:
            output = _launch(msgspec.json.encode(options), log, environment)
            outcome = msgspec.json.decode(output, type=Result | Failure)
        except (OSError, msgspec.DecodeError) as error:
            check_deadline()
            is_migrating = lock_holder(home) is not None and HOME_FORMAT.check(home) < HOME_FORMAT.current
            state = "is still migrating the home, so try again later" if is_migrating else "did not start"
            raise TrimaranError(
                f"The daemon {state}. Nothing was done.",
                code="not-started",
                hint=f"Its log is {home / BACKGROUND_LOG}.",
            ) from error
    if isinstance(outcome, Failure):
        raise outcome.to_error(outcome.exit_code)


@contextmanager
def _noted_if_slow(note: str, on_wait: OnNote) -> Iterator[None]:
    """Call `on_wait` in another thread if the block takes long."""
    timer = threading.Timer(NOTE_SECONDS, on_wait, [note])
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def _launch(options: bytes, log: BinaryIO, environment: Mapping[str, str] | None) -> bytes:
    """Run the daemon's entry point, and return the outcome that it reports."""
    python, *arguments = module_command("trimaran", "--on-demand-daemon")
    command = [python, "-X", "utf8", *arguments]  # File names are UTF-8 in every locale.
    seconds_max = min(READY_SECONDS_MAX, check_deadline() or READY_SECONDS_MAX)
    return start_detached(command, options, log, environment, seconds_max)


@contextmanager
def _starting(home: Path) -> Iterator[BinaryIO]:
    """Open and lock the daemon's log, so that a hundred workers do not start a hundred daemons.

    If a client dies inside the block, its daemon and its forks keep the lock. The wait for it therefore also ends when
    a daemon accepts calls, or after `READY_SECONDS_MAX`. The home's own lock still admits only one daemon.
    """
    try:
        make_key_directory(home)
        descriptor = open_for_update(home / BACKGROUND_LOG, appends=True)
    except OSError as error:
        raise usage_error(
            f"The home {home} cannot be written: {error.strerror}.",
            "Choose a directory that you may write to, with --home or TRIMARAN_HOME.",
            code="home-unusable",
        ) from error
    with open(descriptor, "ab") as log:
        deadline = time.monotonic() + READY_SECONDS_MAX
        while not (is_locked := locks.try_lock(descriptor)):
            if has_daemon(home) or time.monotonic() > deadline:
                break
            check_deadline()
            time.sleep(START_POLL_SECONDS)
        try:
            yield log
        finally:
            # Closing would not release the lock, because the daemon has the file open too.
            if is_locked:
                locks.unlock(descriptor)


def connect_to_daemon(home: Path) -> socket.socket | None:
    """Connect to a home's control socket. Return None if nothing listens there, or if another user owns the socket."""
    return control_socket.connect(home / CONTROL_SOCKET)


def has_daemon(home: Path) -> bool:
    """Return whether a daemon accepts calls in this home, without starting one."""
    if sock := connect_to_daemon(home):
        sock.close()
    return sock is not None


def restart_daemon(options: HomeOptions) -> None:
    """Start the daemon if `start` asked for it and it has died. For commands that need only the home's tracker."""
    if is_started(options.home_folder):
        start_daemon(options)


def require_local_daemon(home: Path) -> int | None:
    """Return the pid of the home's daemon, or None if none runs. Raises `ConflictError` if it runs elsewhere."""
    while daemon := lock_holder(home):
        if has_open_file(daemon.pid, home / LOCK_FILE):
            return daemon.pid
        time.sleep(LOCK_SETTLE_SECONDS)
        if lock_holder(home) == daemon:
            raise ConflictError(
                f"The daemon of {home} runs on another host, in another container, or as another user or group. Nothing was done.",
                code="home-in-use",
                hint="Run this command where the daemon was started. A home belongs to one machine, so give each its own "
                "with TRIMARAN_HOME. They can share a cache, with TRIMARAN_CACHE_DIR.",
            )
    return None


def stop_daemon(home: Path, on_wait: OnNote = lambda _: None) -> bool:
    """Stop the daemon of any build, so that the next one resumes nothing. Return whether a daemon was running.

    Raises `ConflictError`, and changes nothing, if the daemon runs elsewhere.
    """
    pid = require_local_daemon(home)
    for marker in (KEEP_RUNNING, RESUME):
        (home / marker).unlink(missing_ok=True)
    if pid is not None:
        processes.request_stop(pid)
        with _noted_if_slow(
            f"Waiting up to {STOP_SECONDS_MAX:.0f} seconds for the daemon to stop...", on_wait
        ):
            wait_for_exit(pid)
    return pid is not None


def wait_for_exit(pid: int, *, is_lingering: Callable[[], bool] = lambda: False) -> None:
    """Wait until a daemon that is shutting down has exited or lingers. Kill it after `STOP_SECONDS_MAX`.

    Raises `UnfinishedError` if it outlives that too.
    """
    kill_at = time.monotonic() + STOP_SECONDS_MAX
    while processes.is_running(pid) and not is_lingering():
        if time.monotonic() >= kill_at + STOP_SECONDS_MAX:
            raise UnfinishedError(
                f"The daemon was killed, but its process {pid} has not ended.",
                code="not-responding",
                hint="It is probably waiting for a disk that does not respond. Reconnect that disk, or restart this device.",
            )
        if time.monotonic() >= kill_at:
            processes.kill(pid)
        time.sleep(POLL_SECONDS)
