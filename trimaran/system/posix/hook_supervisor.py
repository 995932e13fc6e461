"""The process that runs a hook once. `start_hook` starts it as the leader of a process group.

It survives a killed daemon. It holds the lock on a state file until the command ends, and then writes the
outcome into that file, so the next daemon knows whether a hook is still running and how it ended. It keeps
only the end of the command's output, and kills a command that takes too long.

It imports only the standard library, because it starts for every version.
"""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import time

assert sys.platform != "win32"

TAIL_BYTES = 4096
GRACE_SECONDS = 5.0  # The time between SIGTERM and SIGKILL.
_LOOK_SECONDS = 0.02  # The interval at which the command is polled.


class _Output:
    """The end of what the command and its children write."""

    def __init__(self) -> None:
        self._pipe, self.their_end = os.pipe()
        self._tail = b""
        self.is_open = True  # False after the end of the file.

    def read(self, seconds: float) -> None:
        """Wait up to `seconds` for output, and keep its tail.

        `is_open` becomes false at the end of the output.
        """
        if select.select([self._pipe] if self.is_open else [], [], [], seconds)[0]:
            part = os.read(self._pipe, 1 << 20)  # This is enough to empty the pipe.
            self._tail, self.is_open = (self._tail + part)[-TAIL_BYTES:], bool(part)

    def last_line(self) -> str:
        lines = self._tail.decode(errors="replace").strip().splitlines()
        return lines[-1].strip() if lines else ""


def _wait(process: subprocess.Popen[bytes], output: _Output, seconds: float) -> bool:
    """Collect output for up to `seconds`, and return whether the command has ended.

    The process is polled, because its children may keep the pipe open after it has exited.
    """
    deadline = time.monotonic() + seconds
    while process.poll() is None and time.monotonic() < deadline:
        output.read(_LOOK_SECONDS)
    output.read(0)
    return process.poll() is not None


def supervise(lock: int, mark: str, seconds_max: float, command: str) -> None:
    """Run `command` in a shell for at most `seconds_max`, and record the outcome under `mark`.

    `lock` is the file descriptor of the state file, which the daemon has already locked.
    """

    def note(**outcome: object) -> None:
        record = {"mark": mark, "pid": os.getpid(), "started_at": started_at, **outcome}
        # The second record is longer than the first, so the file needs no truncation.
        os.pwrite(lock, json.dumps(record).encode(), 0)

    # Survive a SIGTERM to the process group, from any process, in order to record the outcome. Unlike
    # SIG_IGN, a handler is not inherited by the command.
    signal.signal(signal.SIGTERM, lambda *_: None)
    started_at, output = time.time(), _Output()
    note()
    process = subprocess.Popen(["/bin/sh", "-c", command], stdout=output.their_end, stderr=output.their_end)  # noqa: S603
    os.close(output.their_end)
    if not _wait(process, output, seconds_max):
        os.killpg(0, signal.SIGTERM)
        _wait(process, output, GRACE_SECONDS)
        try:
            note(is_overdue=True, last_line=output.last_line())
        finally:
            os.killpg(0, signal.SIGKILL)
    note(exit_code=process.returncode, last_line=output.last_line())
    os.close(lock)
    output.read(0)
    # A background service that the command has started would get SIGPIPE if the pipe were closed, so a child
    # process keeps draining it.
    if output.is_open and os.fork() == 0:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        while output.is_open:
            output.read(3600)


if __name__ == "__main__":
    supervise(int(sys.argv[1]), sys.argv[2], float(sys.argv[3]), sys.argv[4])
