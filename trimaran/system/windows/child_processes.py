"""Starts processes that have no window, and that outlive their parent and its console."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import BinaryIO, Final

assert sys.platform == "win32"

SYSTEM_ROOT: Final = os.environ.get("SYSTEMROOT", "C:\\Windows")
CREATION_FLAGS: Final = subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP
_OUTPUT_BYTES_MAX: Final = 1 << 16


def start_detached(
    command: Sequence[str],
    stdin: bytes,
    stderr: BinaryIO,
    environment: Mapping[str, str],
    timeout_seconds: float,
) -> bytes:
    """Return the process's first write. The pipe may never end, because the launcher of a virtual environment holds it."""

    def start(flags: int) -> subprocess.Popen[bytes]:
        pipe = subprocess.PIPE
        return subprocess.Popen(  # noqa: S603 - the caller's own module
            command,
            bufsize=0,
            stdin=pipe,
            stdout=pipe,
            stderr=stderr,
            cwd=SYSTEM_ROOT,
            env=environment,
            creationflags=flags,
        )

    stderr.seek(0, os.SEEK_END)  # The child does not know that the file was opened for appending.
    try:
        # A terminal or an SSH session ends all processes of its job when it is closed.
        process = start(CREATION_FLAGS | subprocess.CREATE_BREAKAWAY_FROM_JOB)
    except PermissionError:  # The job does not allow that.
        process = start(CREATION_FLAGS)
    output: list[bytes] = []

    def communicate() -> None:
        assert process.stdin is not None and process.stdout is not None
        with process.stdout:
            with suppress(OSError), process.stdin:
                process.stdin.write(stdin)
            output.append(process.stdout.read(_OUTPUT_BYTES_MAX))

    thread = threading.Thread(target=communicate, daemon=True)
    thread.start()
    thread.join(timeout_seconds)
    process.returncode = 0  # This process will not wait for it.
    if not output:
        raise TimeoutError("the process has written nothing")
    return output[0]
