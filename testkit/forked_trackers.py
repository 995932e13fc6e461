"""Lets a forked daemon or `tracker local` fork its trackers too, instead of starting an interpreter for each.

By the time such a process needs a tracker, it has threads, which make a fork unsafe. So it first forks a
single-threaded copy of itself, the zygote, which forks the trackers on request.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection, Pipe
from multiprocessing.reduction import recv_handle, send_handle
from typing import Any, BinaryIO, NoReturn

_MODULE = "cluster.node.node"
# Turns the calling process into a tracker. It takes the arguments, the environment and the three standard streams.
RunTracker = Callable[[Sequence[str], Mapping[str, str], list[Connection]], object]


def fork_trackers(run_tracker: RunTracker) -> None:
    """Fork the zygote, and let `asyncio.create_subprocess_exec` use it for trackers. Call it before any thread."""
    zygote, requests = Pipe()
    if os.fork() == 0:
        zygote.close()
        _run_and_exit(lambda: _serve(requests, run_tracker))
    requests.close()
    spawn = asyncio.create_subprocess_exec

    async def fork_or_spawn(*command: str, **options: Any) -> Any:
        if _MODULE not in command:
            return await spawn(*command, **options)
        tracker = _ForkedTracker()
        await tracker.start(zygote, command[command.index(_MODULE) + 1 :], options["env"], options["stderr"])
        return tracker

    asyncio.create_subprocess_exec = fork_or_spawn  # type: ignore[assignment]


def _run_and_exit(work: Callable[[], object]) -> NoReturn:
    """Run the work of a forked process, and exit without the cleanup that belongs to its parent."""
    code = 0
    try:
        work()
    except SystemExit as stop:
        code = int(stop.code or 0)
    except BaseException:
        traceback.print_exc()
        code = 1
    finally:
        try:
            sys.stderr.flush()
        finally:
            os._exit(code)


def _serve(requests: Connection, run_tracker: RunTracker) -> None:
    """Fork a tracker for each request, until the parent exits."""
    # The zygote must not keep its parent's pipes open. No inherited object may close a reused descriptor later.
    gc.freeze()
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in (0, 1, 2):
        os.dup2(nothing, number)
    os.closerange(3, requests.fileno())
    os.closerange(requests.fileno() + 1, 1024)
    os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel reaps the monitors.
    while True:
        try:
            arguments, environment = requests.recv()
        except EOFError:
            return
        status, *streams = (Connection(recv_handle(requests)) for _ in range(4))
        if os.fork() == 0:
            requests.close()
            _run_and_exit(partial(_monitor, partial(run_tracker, arguments, environment), streams, status))
        for connection in (status, *streams):
            connection.close()


def _monitor(
    run: Callable[[list[Connection]], object], streams: list[Connection], status: Connection
) -> None:
    """Fork a tracker. Write its process id to `status`, and later its exit code."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if (pid := os.fork()) == 0:
        status.close()
        _run_and_exit(lambda: run(streams))
    for stream in streams:
        stream.close()
    with suppress(BrokenPipeError):  # The process that asked for the tracker has been killed.
        os.write(status.fileno(), b"%d\n" % pid)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with suppress(BrokenPipeError):
        os.write(status.fileno(), b"%d\n" % code)


class _ForkedTracker:
    """The part of `asyncio.subprocess.Process` that `LocalCluster` uses."""

    returncode: int | None = None

    async def start(
        self, zygote: Connection, arguments: Sequence[str], environment: Mapping[str, str], log: BinaryIO
    ) -> None:
        (its_stdin, self._stdin), (stdout, its_stdout), (status, its_status) = os.pipe(), os.pipe(), os.pipe()
        zygote.send((arguments, environment))
        for descriptor in (its_status, its_stdin, its_stdout, os.dup(log.fileno())):
            send_handle(zygote, descriptor, None)
            os.close(descriptor)
        self.stdout, self._status = await _reader(stdout), await _reader(status)
        self.pid = int(await self._status.readline())
        self._exit = asyncio.create_task(self._read_exit_code())

    async def _read_exit_code(self) -> int:
        self.returncode = code = int(await self._status.readline())
        os.close(self._stdin)
        return code

    async def wait(self) -> int:
        return await asyncio.shield(self._exit)

    def terminate(self) -> None:
        os.kill(self.pid, signal.SIGTERM)

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)


async def _reader(descriptor: int) -> asyncio.StreamReader:
    reader, pipe = asyncio.StreamReader(), os.fdopen(descriptor, "rb", buffering=0)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), pipe)
    return reader
