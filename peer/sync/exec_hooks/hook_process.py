"""The process of one run of a hook: its environment, its start and its outcome. All functions block.

Each synced folder has a state file in the daemon's home, which `hook_supervisor` locks and writes.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from trimaran.errors import usage_error
from trimaran.formatting import format_period, printable
from trimaran.system import locks, processes
from trimaran.system.child_processes import start_hook
from trimaran.system.files import open_for_update
from trimaran.system.ownership import make_private_folder
from trimaran.system.paths import real_path
from trimaran.system.processes import has_open_file

COMMAND_SECONDS_MAX: Final = 3600
COMMAND_CHARS_MAX: Final = 10_000
LINE_CHARS_MAX: Final = 150
_RECORD_BYTES_MAX: Final = 1 << 16
_SERVICE_VARIABLES: Final = ("CREDENTIALS_DIRECTORY", "NOTIFY_SOCKET")  # systemd sets these for the daemon.


class Run(Struct, frozen=True):
    """The content of a state file: what the supervisor has recorded about the latest run."""

    mark: str = ""  # Identifies the command and the version. It is "" for a check.
    pid: int = 0  # The supervisor's process id, which is also the id of the process group. 0 if unknown.
    started_at: float = 0.0  # Unix time.
    # Negative for a signal. None if the command is running, or no exit was recorded.
    exit_code: int | None = None
    is_overdue: bool = False  # The command was killed because it exceeded `COMMAND_SECONDS_MAX`.
    last_line: str = ""  # The last line of the command's output.

    @property
    def failure(self) -> str:
        """Why the run failed, or "" if it succeeded."""
        if self.exit_code == 0:
            return ""
        if self.is_overdue:
            what = f"timed out after {format_period(COMMAND_SECONDS_MAX)}"
        elif self.exit_code is None:
            what = "was killed, or could not start"
        elif self.exit_code < 0:
            what = f"was killed by signal {-self.exit_code}"
        else:
            what = f"failed with exit code {self.exit_code}"
        line = printable(self.last_line)[:LINE_CHARS_MAX]
        return f"the command {what}: {line}" if line else f"the command {what}"


def without_output(message: str) -> str:
    """Cut a message that contains a `Run.failure` before the command's output. Returns "" for any other message."""
    match = re.match(r".*?the command [^:]*", message)
    return match[0] if match else ""


def check_command(command: str, folder: Path) -> None:
    """Reject a command that cannot run, or whose program the members of the group could replace."""
    if "\0" in command or len(command) > COMMAND_CHARS_MAX:
        raise usage_error("The command is too long or contains a null byte.", "Put it in a script.")
    with suppress(ValueError):  # The shell will report the syntax error.
        for program in shlex.split(command)[:1]:
            if "/" in program and _is_inside(os.path.join("/", os.path.expanduser(program)), folder):  # noqa: PTH111
                raise usage_error(
                    f"{program} is in the synced folder, so members could replace it. Nothing was changed.",
                    "Keep the script outside that folder.",
                )


def _is_inside(path: str, folder: Path) -> bool:
    return Path(real_path(path)).is_relative_to(real_path(folder))


def _environment(variables: Mapping[str, str], folder: Path) -> dict[str, str]:
    """Return the environment for a command: the daemon's own, plus `variables`.

    Trimaran's variables and `_SERVICE_VARIABLES` are removed, because they may hold or locate secrets. So are
    the entries of PATH that are relative or inside `folder`, where members could plant a program.
    """
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("TRIMARAN_") and name not in _SERVICE_VARIABLES
    }
    safe_path = [
        directory
        for directory in os.get_exec_path()
        if directory.startswith("/") and not _is_inside(directory, folder)
    ]
    return {**inherited, "PATH": os.pathsep.join(safe_path) or os.defpath, **variables}


def start(
    file: Path, mark: str, command: str, variables: Mapping[str, str], folder: Path
) -> subprocess.Popen[bytes]:
    """Start a run. The previous one must have ended. Raises OSError.

    The supervisor inherits the lock on `file`, so the file stays locked after this function closes it.
    """
    make_private_folder(file.parent)
    lock = open_for_update(file)
    try:
        locks.lock(lock)  # Only `read_state` can hold the lock now, and only briefly.
        os.ftruncate(lock, 0)
        return start_hook(lock, mark, COMMAND_SECONDS_MAX, command, _environment(variables, folder))
    finally:
        os.close(lock)


def read_state(file: Path) -> tuple[Run, bool]:
    """Return the latest run, and whether it is still running."""
    run, is_locked = Run(), False
    with suppress(OSError, msgspec.DecodeError), file.open("rb") as opened:
        try:
            locks.lock(opened.fileno(), is_shared=True, waits=False)
        except BlockingIOError:
            is_locked = True
        run = msgspec.json.decode(opened.read(_RECORD_BYTES_MAX), type=Run)
    return run, is_locked or _has_lost_its_supervisor(run)


def _has_lost_its_supervisor(run: Run) -> bool:
    """Whether a run's process group has outlived its leader."""
    is_open = run.pid > 1 and run.exit_code is None and not run.is_overdue
    is_recent = 0 <= time.time() - run.started_at < COMMAND_SECONDS_MAX
    return is_open and is_recent and processes.has_outlived_leader(run.pid)


def end(file: Path, grace_seconds: float = 5.0) -> None:
    """Terminate the current run and its children, if there is one.

    The process group gets SIGTERM once, and SIGKILL if it is still running after `grace_seconds`. A run on
    another host or in another container gets no signal.
    """
    deadline, pid = time.monotonic() + grace_seconds, 0
    while True:
        run, is_running = read_state(file)
        # `pid` is 0 until a signal has been sent. A different pid after that belongs to a new run, which is
        # spared.
        if not is_running or pid not in (0, run.pid):
            return
        is_late = time.monotonic() > deadline
        is_signal_due = run.pid > 1 and (is_late or not pid)
        if is_signal_due and (has_open_file(run.pid, file) or _has_lost_its_supervisor(run)):
            pid = run.pid
            with suppress(OSError):
                processes.stop_group(pid, kills=is_late)
        if is_late:
            return
        time.sleep(0.02)
