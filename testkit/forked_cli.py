"""Runs CLI commands in processes forked from a server that has already imported the modules.

A test run executes hundreds of short commands, and imports take three quarters of their time. Each command is still
a new process with its own arguments, environment and standard streams, and uses the installed command's entry
point. A daemon that the command starts is forked too.

Set `TRIMARAN_INSTALLED` or `TRIMARAN_FULL` to start a new interpreter for every command instead.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Mapping
from pathlib import Path
from typing import BinaryIO

from testkit.fork_server import FORK_SERVER
from trimaran.child_processes import child_options
from trimaran.daemon import lifecycle
from trimaran.daemon.lifecycle import _launch

INSTALLED = bool(os.environ.get("TRIMARAN_INSTALLED") or os.environ.get("TRIMARAN_FULL"))
# Keeps the old streams alive, because garbage collection would close their descriptors.
_replaced_streams: list[object] = []


def run_forked(
    argv: list[str], environment: Mapping[str, str], stdin: str, timeout_seconds: float, cwd: Path
) -> subprocess.CompletedProcess[str]:
    """Run `trimaran` with these arguments, and capture its output. Raises `TimeoutError`."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "in").write_text(stdin)
        process = FORK_SERVER.Process(
            target=_run_in_child, args=(argv, dict(environment), str(folder), str(cwd))
        )
        process.start()
        process.join(timeout_seconds)
        if process.exitcode is None:
            process.kill()
            process.join()
            raise TimeoutError(f"{argv} took longer than {timeout_seconds} s")
        return subprocess.CompletedProcess(
            argv, process.exitcode, (folder / "out").read_text(), (folder / "err").read_text()
        )


def _run_in_child(argv: list[str], environment: dict[str, str], folder: str, working_folder: str) -> None:
    for number, (name, flags) in enumerate(
        [("in", os.O_RDONLY), ("out", os.O_WRONLY | os.O_CREAT), ("err", os.O_WRONLY | os.O_CREAT)]
    ):
        descriptor = os.open(f"{folder}/{name}", flags, 0o600)
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin, sys.stdout, sys.stderr = os.fdopen(0, "r"), os.fdopen(1, "w"), os.fdopen(2, "w")
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(working_folder)
    sys.argv = ["trimaran", *argv]
    from trimaran_cli.cli.main import main

    if "LD_PRELOAD" not in environment:  # A preloaded library, such as a fake clock, needs a new program.
        lifecycle._launch = _fork_daemon
    main()


def _fork_daemon(options: bytes, log: BinaryIO, environment: Mapping[str, str] | None) -> bytes:
    """Replace `trimaran.daemon.lifecycle._launch` with a fork, which avoids starting a new interpreter."""
    from peer.daemon.on_demand import main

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
        main()
    except BaseException:
        traceback.print_exc()
    os._exit(1)
