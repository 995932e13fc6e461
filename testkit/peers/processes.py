"""Runs peers as real processes: a daemon on its own home, driven through the `trimaran` command."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import orjson

from testkit.processes import NO_DISCOVERY, ROOT, Process, kill_daemon
from testkit.waiting import until

PROGRAM = ("-m", "trimaran")
PASSWORD = "correct horse battery staple"
START_SECONDS = 60.0
START_ATTEMPTS = 5


class CommandFailed(RuntimeError):
    """A command exited with a nonzero `code`, or timed out (`code` is -1)."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.code = code


class Peer:
    """A user's home and its daemon.

    `program` holds the Python arguments that run the daemon. `prefix` wraps every command, as in `ip netns exec
    NAME`.
    """

    def __init__(
        self,
        name: str,
        home: Path,
        trackers: Sequence[str],
        ca: Path,
        *,
        log: Path | None = None,
        program: Sequence[str] = PROGRAM,
        prefix: Sequence[str] = (),
    ) -> None:
        self.name, self.home = name, home
        self.log = log or home.with_name(f"{home.name}.log")
        self.process: Process | None = None
        self.peer_id = ""
        self.address = ""
        self.commands: set[subprocess.Popen[bytes]] = set()  # CLI commands that are still running.
        self._program, self._prefix = program, prefix
        self._common = ["--home", str(home), "--trackers", ",".join(trackers), "--ca", str(ca), "--json"]
        home.mkdir(parents=True, exist_ok=True)

    @property
    def is_alive(self) -> bool:
        return self.process is not None and self.process.is_alive

    async def run(self, *words: str, seconds: float = 60.0) -> Any:
        """Run a `trimaran` command in this home, and return its parsed JSON output. Raises `CommandFailed`."""
        command = [*self._prefix, sys.executable, *PROGRAM, *words, *self._common]
        description = f"{self.name}: trimaran {' '.join(words)}"
        with tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
            process = Process.spawn(
                command, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, cwd=ROOT, env=_environment()
            )
            self.commands.add(process)
            try:
                await until(lambda: process.poll() is not None, seconds, poll_seconds=0.01)
            except TimeoutError:
                raise CommandFailed(f"{description}: timed out after {seconds:.0f} s", -1) from None
            finally:
                self.commands.discard(process)
                process.kill()
                process.wait()
            stdout.seek(0)
            stderr.seek(0)
            out, err = stdout.read(), stderr.read()
        if process.returncode:
            raise CommandFailed(
                f"{description}: exit {process.returncode}: {err.decode().strip()}", process.returncode
            )
        return orjson.loads(out.splitlines()[-1]) if out.strip() else None

    async def start(self, *options: str, environment: Mapping[str, str] | None = None) -> None:
        """Start a foreground daemon with these options, and return when it is serving.

        Running commands are killed first, because they may use an on-demand daemon that this daemon replaces.
        """
        for _ in range(START_ATTEMPTS):
            for command in self.commands:
                command.kill()
                command.wait()
            if await self._start_once(options, environment or {}):
                return
        raise RuntimeError(f"{self.name} failed to start: {self.log.read_text(errors='replace')[-500:]}")

    async def _start_once(self, options: Sequence[str], environment: Mapping[str, str]) -> bool:
        listen = () if "--listen" in options else ("--listen", "127.0.0.1:0")
        command = [sys.executable, *self._program, "start", "--foreground", *self._common, *listen, *options]
        process = self.process = Process(
            command, self.log, environment={**_environment(), **environment}, prefix=self._prefix
        )
        await until(
            lambda: not process.is_alive or '"peer_id"' in process.output(),
            START_SECONDS,
            f"{self.name} serves",
        )
        line = next((line for line in process.output().splitlines() if '"peer_id"' in line), None)
        if line is None:
            return False
        ready = orjson.loads(line)
        self.peer_id, self.address = ready["peer_id"], ready["listen"]
        return True

    async def stop(self) -> int:
        """Stop the daemon with SIGINT, and return its exit code."""
        assert self.process is not None
        return await asyncio.to_thread(self.process.stop, 20.0, signal.SIGINT)

    def kill(self) -> None:
        """Kill the daemon and all running commands with SIGKILL."""
        for command in self.commands:
            command.kill()
        if self.process is not None:
            self.process.kill()
        kill_daemon(self.home)  # A command may have started an on-demand daemon.


def _environment() -> dict[str, str]:
    """Return this process's environment, with the test password as the only `TRIMARAN_` variable."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
    clean |= NO_DISCOVERY
    return clean | {"TRIMARAN_PASSWORD": PASSWORD}
