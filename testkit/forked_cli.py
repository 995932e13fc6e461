"""Runs commands, daemons and trackers in processes forked from a server that has already imported the modules.

A test run starts thousands of processes, and imports take most of their time. Each is still a new process with its
own arguments, environment and standard streams, and uses the program's entry point. A daemon that a command starts
is forked too, and so are the trackers of `start`, `join` and `tracker local`.

Set `TRIMARAN_INSTALLED` or `TRIMARAN_FULL` to start a new interpreter for every process instead.
"""

from __future__ import annotations

import ctypes
import fcntl
import importlib
import io
import os
import subprocess
import sys
import tempfile
import termios
import threading
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, BinaryIO

from testkit.fork_server import FORK_SERVER
from testkit.forked_trackers import fork_trackers
from trimaran.daemon import lifecycle
from trimaran.daemon.lifecycle import _launch
from trimaran.system.child_processes import child_options

INSTALLED = bool(os.environ.get("TRIMARAN_INSTALLED") or os.environ.get("TRIMARAN_FULL"))
_CLI = "trimaran_cli.cli.main"
# The command lines that can be forked, and the module whose `main` each of them runs.
_PROGRAMS: dict[tuple[str, ...], str] = {
    (str(Path(sys.executable).with_name("trimaran")),): _CLI,
    (sys.executable, "-m", "trimaran"): _CLI,
    **{
        (sys.executable, "-m", module): module
        for module in ("cluster.node.node", "chaos_tests.trackers.node_entry", "chaos_tests.peers.peer_entry")
    },
}
# The loader or the interpreter reads these variables only when a program starts, so a fork would ignore them.
_STARTUP_VARIABLES = ("LD_", "MALLOC_", "LC_", "LANG", "LOCPATH", "TZ", "PYTHON", "SSL_")
_HARMLESS_VARIABLES = {
    ("PYTHONPATH", str(Path(__file__).parents[1])),
    ("PYTHONUNBUFFERED", "1"),
    ("SSL_CERT_FILE", os.devnull),
}
_CLONE_NEWNET = 0x4000_0000
# An exit code can be read only once, and `multiprocessing` reads those of all processes whenever it starts one.
_exit_code_lock = threading.Lock()
# Keeps the old streams alive, because garbage collection would close their descriptors.
_replaced_streams: list[object] = []


def _startup_variables(environment: Mapping[str, str]) -> set[tuple[str, str]]:
    return {
        item for item in environment.items() if item[0].startswith(_STARTUP_VARIABLES)
    } - _HARMLESS_VARIABLES


_SERVER_VARIABLES = _startup_variables(os.environ)


def fork_or_spawn(
    command: Sequence[str], *, env: Mapping[str, str] | None = None, is_client: bool = False, **options: Any
) -> subprocess.Popen[Any]:
    """Start a command like `subprocess.Popen`. Fork it if it is one of our programs and needs no new interpreter.

    The command may start with `ip netns exec NAME`. A forked process always gets its own session, and of the
    `options` only the standard streams, `text` and `cwd` apply to it. With `is_client`, a preloaded library such as
    a fake clock applies only to the daemon that the command starts.
    """
    environment = dict(os.environ if env is None else env)
    words, namespace = tuple(command), ""
    if words[:3] == ("ip", "netns", "exec"):
        words, namespace = words[4:], words[3]
    changed = {name for name, _ in _startup_variables(environment) - _SERVER_VARIABLES}
    if not INSTALLED and changed <= ({"LD_PRELOAD"} if is_client else set()):
        for start, module in _PROGRAMS.items():
            if words[: len(start)] == start:
                cwd = Path(options.get("cwd") or Path.cwd())
                program = _Program(module, words[len(start) :], environment, cwd, namespace)
                return _ForkedProcess(program, command, **options)
    return subprocess.Popen(command, env=env, **options)


def fork_on_terminal(
    arguments: Sequence[str], environment: Mapping[str, str], terminal: int
) -> subprocess.Popen[Any]:
    """Fork a `trimaran` command with this controlling terminal, so that Ctrl-C and a hangup send it signals."""
    program = _Program(_CLI, tuple(arguments), dict(environment), Path.cwd(), "", controls_terminal=True)
    return _ForkedProcess(program, arguments, stdin=terminal, stdout=terminal, stderr=terminal)


def run_captured(
    command: Sequence[str], environment: Mapping[str, str], stdin: str, timeout_seconds: float, cwd: Path
) -> subprocess.CompletedProcess[str]:
    """Run a command with `fork_or_spawn`, and capture its output. Raises `subprocess.TimeoutExpired`."""
    with tempfile.TemporaryDirectory() as name:
        source, out, err = (Path(name, stream) for stream in ("in", "out", "err"))
        source.write_text(stdin)
        with source.open("rb") as input_file, out.open("wb") as out_file, err.open("wb") as err_file:
            process = fork_or_spawn(
                command,
                env=environment,
                is_client=True,
                cwd=cwd,
                stdin=input_file,
                stdout=out_file,
                stderr=err_file,
            )
        try:
            exit_code = process.wait(timeout_seconds)
        finally:
            process.kill()
            process.wait()
        return subprocess.CompletedProcess(command, exit_code, out.read_text(), err.read_text())


@dataclass(frozen=True)
class _Program:
    module: str
    arguments: tuple[str, ...]
    environment: dict[str, str]
    cwd: Path
    namespace: str  # The name of a network namespace, or "".
    controls_terminal: bool = False  # Whether stdin becomes the controlling terminal.

    def run(self, streams: list[Connection], starting: Connection | None = None) -> None:
        """Turn the forked process into this program. Closes `starting` once the process has its own session."""
        os.setsid()
        if starting is not None:
            starting.close()
        for number, stream in enumerate(streams):
            os.dup2(stream.fileno(), number)
            stream.close()
        if self.controls_terminal:
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        _replaced_streams.extend((sys.stdin, sys.stdout, sys.stderr))
        buffering = 1 if self.environment.get("PYTHONUNBUFFERED") else -1
        sys.stdin, sys.stdout = os.fdopen(0, "r"), os.fdopen(1, "w", buffering)
        sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace")
        if self.namespace:
            with Path("/run/netns", self.namespace).open("rb") as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET):
                    raise OSError(ctypes.get_errno(), f"cannot enter the namespace {self.namespace}")
        os.environ.clear()
        os.environ.update(self.environment)
        os.chdir(self.cwd)
        sys.argv = ["trimaran", *self.arguments]
        # A daemon has threads, which make a fork unsafe. A preloaded library needs a new program.
        if "--foreground" not in self.arguments and "LD_PRELOAD" not in self.environment:
            lifecycle._launch = _fork_daemon
            if self.arguments[:2] == ("tracker", "local"):
                fork_trackers(_run_tracker)
        sys.exit(importlib.import_module(self.module).main())


class _ForkedProcess(subprocess.Popen[Any]):
    """A child of the fork server. The base class provides the pipes, `communicate` and the signals."""

    def __init__(self, program: _Program, command: Sequence[str], **options: Any) -> None:
        self._program = program
        super().__init__(command, **options)

    def _execute_child(self, *arguments: Any) -> None:
        # These are the read and write ends for stdin, stdout and stderr. -1 means that the stream is inherited.
        ends = arguments[10:16]
        child_ends = (ends[0], ends[3], ends[5])
        streams = [Connection(os.dup(number if end == -1 else end)) for number, end in enumerate(child_ends)]
        started, starting = FORK_SERVER.Pipe(duplex=False)
        self._process = FORK_SERVER.Process(target=self._program.run, args=(streams, starting), daemon=True)
        with started:
            try:
                with _exit_code_lock:
                    self._process.start()
            finally:
                for connection in (*streams, starting):
                    connection.close()
            wait([started])
        assert self._process.pid is not None
        self.pid = self._process.pid
        self._close_pipe_fds(*ends)  # type: ignore[attr-defined]

    def poll(self) -> int | None:
        with _exit_code_lock:
            exit_code = self.returncode = self._process.exitcode
        return exit_code

    def wait(self, timeout: float | None = None) -> int:
        wait([self._process.sentinel], timeout)
        if (exit_code := self.poll()) is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return exit_code


def launch_from_fork_server(options: bytes, log: BinaryIO, environment: Mapping[str, str] | None) -> bytes:
    """Replace `trimaran.daemon.lifecycle._launch` for a client that runs in the test process."""
    program = _Program("testkit.detached_daemon", (), child_options(environment)["env"], Path("/"), "")
    pipe = subprocess.PIPE
    output: bytes = _ForkedProcess(program, [], stdin=pipe, stdout=pipe, stderr=log).communicate(options)[0]
    return output


def _run_tracker(arguments: Sequence[str], environment: Mapping[str, str], streams: list[Connection]) -> None:
    _Program("cluster.node.node", tuple(arguments), dict(environment), Path("/"), "").run(streams)


def _fork_daemon(options: bytes, log: BinaryIO, environment: Mapping[str, str] | None) -> bytes:
    """Replace `trimaran.daemon.lifecycle._launch` with a fork, which avoids starting a new interpreter."""
    from testkit.detached_daemon import main

    # A command that works in several threads could leave one of their locks held in the child.
    if threading.current_thread() is not threading.main_thread():
        return _launch(options, log, environment)
    reading, writing = os.pipe()
    if child := os.fork():
        os.close(writing)
        with open(reading, "rb") as output:
            os.waitpid(child, 0)
            return output.read()
    try:
        lifecycle._launch = _launch
        variables = child_options(environment)["env"]
        os.environ.clear()
        os.environ.update(variables)
        os.setsid()
        os.chdir("/")
        for descriptor, number in ((os.open(os.devnull, os.O_RDONLY), 0), (writing, 1), (log.fileno(), 2)):
            os.dup2(descriptor, number)
        os.closerange(3, 1024)
        _replaced_streams.extend((sys.stdin, sys.stderr))
        sys.stdin, sys.stderr = (
            io.TextIOWrapper(io.BytesIO(options)),
            os.fdopen(2, "w", buffering=1, closefd=False),
        )
        # Few other commands start a tracker, and the zygote would cost each of them a fork.
        if {"start", "join"} & set(sys.argv):
            fork_trackers(_run_tracker)
        main()
    except BaseException:
        traceback.print_exc()
    os._exit(1)
