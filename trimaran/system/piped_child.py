"""Runs a child process from an event loop. The child must stop at the end of its standard input.

Unlike the rest of this package, this module imports `asyncio`.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import BinaryIO, Self

from trimaran.system.child_processes import ChildOptions


class PipedChild:
    """A child with pipes as its standard input and output. Create it with `start`.

    It waits in threads, because on Windows the event loop that Trimaran needs cannot wait for a process or a pipe.
    """

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        self._loop = asyncio.get_running_loop()
        self._has_ended = asyncio.Event()
        self._first_line: asyncio.Future[bytes] = self._loop.create_future()
        threading.Thread(target=self._follow, name=f"child {process.pid}", daemon=True).start()

    @classmethod
    def start(cls, command: Sequence[str], stderr: BinaryIO, options: ChildOptions) -> Self:
        pipe = subprocess.PIPE
        return cls(subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=stderr, **options))  # noqa: S603

    @property
    def exit_code(self) -> int | None:
        """None while the child runs."""
        return self._process.returncode

    async def first_line(self) -> bytes:
        """Return the first line of the output, or b"" if the child has ended without one."""
        return await asyncio.shield(self._first_line)

    async def wait(self) -> int:
        await self._has_ended.wait()
        return self._process.returncode

    def request_stop(self) -> None:
        if sys.platform == "win32":  # There, `terminate` kills.
            assert self._process.stdin is not None
            self._process.stdin.close()
        else:
            self._process.terminate()

    def kill(self) -> None:
        self._process.kill()

    def _follow(self) -> None:
        process = self._process
        assert process.stdin is not None and process.stdout is not None
        with process.stdin, process.stdout, suppress(RuntimeError):  # The event loop may have been closed.
            self._loop.call_soon_threadsafe(self._first_line.set_result, process.stdout.readline())
            process.wait()
            self._loop.call_soon_threadsafe(self._has_ended.set)
