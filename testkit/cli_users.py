"""Simulated CLI users. Each runs `trimaran` as a subprocess in a separate home, with no inherited settings."""

from __future__ import annotations

import os
import pty
import shlex
import subprocess
import sys
import sysconfig
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import orjson

from testkit.forked_cli import fork_or_spawn, run_captured
from testkit.network_namespaces import LOOPBACK, Host
from testkit.processes import NO_DISCOVERY, Process, wait_until

ROOT = Path(__file__).parents[1]
# Every daemon creates these files.
UNUSED_HOME_FILES = {
    ".gitignore",
    "lock",
    "control.sock",
    "manifests",
    "background.log",
    "peer.log",
    "trimaran-release",
}


def install_startup_code(folder: Path, source: str) -> dict[str, str]:
    """Save Python code below `folder`, and return the variables with which a command and its children run it first.

    A child prefers installed packages to the rest of PYTHONPATH, and Debian installs a `sitecustomize` of its own. The
    code therefore goes into the user's site directory, which counts as installed.
    """
    site = Path(
        sysconfig.get_path("purelib", sysconfig.get_preferred_scheme("user"), {"userbase": str(folder)})
    )
    site.mkdir(parents=True)
    # The entry point moves the directories in PYTHONPATH to the end of `sys.path`, and this one must stay first.
    (site / "sitecustomize.py").write_text(f"{source}\nimport os\nos.environ['PYTHONPATH'] = {str(ROOT)!r}\n")
    return {"PYTHONUSERBASE": str(folder), "PYTHONPATH": f"{site}:{ROOT}"}


@dataclass
class Person:
    """A user of the command line. `variables` are extra environment variables.

    `python` is the interpreter of an installed release, if the user does not run this checkout.
    """

    home: Path
    host: Host = LOOPBACK
    variables: dict[str, str] = field(default_factory=dict)
    python: Path | None = None

    @property
    def _program(self) -> list[str]:
        return [str(self.python or sys.executable), "-m", "trimaran"]

    @property
    def environment(self) -> dict[str, str]:
        clean = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
        defaults = {"PYTHONPATH": "" if self.python else str(ROOT), **NO_DISCOVERY}
        return clean | defaults | self.variables | {"TRIMARAN_HOME": str(self.home)}

    def start(self, *words: str) -> Process:
        """Start a command in the background, with `--json` and a private `$HOME`. The caller must stop the process."""
        return Process(
            [*self._program, *words, "--json"],
            self.home.with_suffix(f".{words[0]}.log"),
            environment=self.environment | {"HOME": str(self.home.with_suffix(".user"))},
            prefix=self.host.prefix,
        )

    def run(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command non-interactively and capture its output. Uses the fork server where possible."""
        command = [*self.host.prefix, *self._program, *words]
        return run_captured(command, self.environment, stdin, 120, self.home.parent)

    def on_terminal(self, *words: str, typed: str = "") -> str:
        """Run a command on a pseudo-terminal with the input `typed`. Return its output, including escape sequences."""
        controller, terminal = pty.openpty()
        with fork_or_spawn(
            [*self._program, *words],
            env=self.environment | {"TERM": "xterm"},
            cwd=self.home.parent,
            stdin=terminal,
            stdout=terminal,
            stderr=terminal,
        ):
            os.close(terminal)
            os.write(controller, typed.encode())
            written = b""
            # Reading fails once the last process has closed the terminal.
            with suppress(OSError):
                while part := os.read(controller, 65536):
                    written += part
        os.close(controller)
        return written.decode()

    def answer(self, *words: str) -> Any:
        """Run a command that must succeed, and return its parsed JSON output."""
        result = self.run(*words, "--json")
        assert result.returncode == 0, f"{words}: exit {result.returncode}\n{result.stderr}"
        return orjson.loads(result.stdout)

    def rejection(self, *words: str) -> tuple[int, str]:
        """Run a command that must fail, and return its exit code and error message."""
        result = self.run(*words, "--json")
        assert result.returncode != 0, f"{words} succeeded: {result.stdout}"
        return result.returncode, orjson.loads(result.stderr.splitlines()[-1])["error"]["message"]


def first_json_output(command: Process) -> Any:
    """Wait for the first JSON document from a command started with `Person.start`, and return the document."""

    def documents() -> list[str]:
        return [line for line in command.output().split("\n")[:-1] if line.startswith("{")]

    wait_until(lambda: bool(documents()), 60, "the command's first JSON output", [command])
    document = orjson.loads(documents()[0])
    assert "error" not in document, document
    return document


def run_as_job(line: str, environment: Mapping[str, str], directory: Path, typed: str = "") -> str:
    """Run a command line as if it were typed into a shell, followed by `typed`. Return its output. It must succeed."""
    controller, terminal = pty.openpty()
    variables = {name: value for name, value in environment.items() if name != "CI"}
    # Opening the terminal makes it the controlling one. With `set -m`, each command then is its foreground job.
    script = f"exec <>{os.ttyname(terminal)} >&0 2>&0; exec bash -mc {shlex.quote(f'{line}; exit')}"
    with subprocess.Popen(
        ["bash", "-c", script], env=variables, cwd=directory, start_new_session=True, pass_fds=[terminal]
    ) as shell:
        os.close(terminal)
        os.write(controller, typed.encode())
        written = b""
        with suppress(OSError):  # Reading fails once the last process has closed the terminal.
            while part := os.read(controller, 65536):
                written += part
    os.close(controller)
    assert shell.returncode == 0, f"{line}: exit {shell.returncode}\n{written.decode()}"
    return written.decode()
