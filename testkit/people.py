"""People who type commands in homes of their own, as processes. They inherit no setting of Trimaran."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import orjson

from testkit.network_namespaces import LOOPBACK, Host
from testkit.processes import Process, wait_until
from testkit.warm import INSTALLED, run_warm

ROOT = Path(__file__).parents[1]
FILES_OF_AN_UNUSED_HOME = {"lock", "manifests", "background.log", "peer.log"}  # Every daemon creates them.


@dataclass
class Person:
    home: Path
    python_path: str = str(ROOT)  # where Python looks for modules first
    host: Host = LOOPBACK
    variables: dict[str, str] = field(default_factory=dict)

    @property
    def environment(self) -> dict[str, str]:
        clean = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
        return clean | self.variables | {"TRIMARAN_HOME": str(self.home), "PYTHONPATH": self.python_path}

    def start(self, *words: str) -> Process:
        """Start a command with `--json`, and with a user's folder of its own. The caller ends it."""
        return Process(
            [sys.executable, "-m", "trimaran", *words, "--json"],
            self.home.with_suffix(f".{words[0]}.log"),
            environment=self.environment | {"HOME": str(self.home.with_suffix(".user"))},
            prefix=self.host.prefix,
        )

    def run(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command as a script would: stdin is no terminal."""
        if not (INSTALLED or self.host.prefix) and self.python_path == str(ROOT):
            return run_warm(list(words), self.environment, stdin, 120, self.home.parent)
        return subprocess.run(
            [*self.host.prefix, sys.executable, "-m", "trimaran", *words],
            input=stdin,
            env=self.environment,
            cwd=self.home.parent,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )

    def on_terminal(self, *words: str, typed: str = "") -> str:
        """All that a command writes to a terminal, with its control sequences. `typed` answers its questions."""
        ours, theirs = pty.openpty()
        with subprocess.Popen(
            [sys.executable, "-m", "trimaran", *words],
            env=self.environment | {"TERM": "xterm"},
            cwd=self.home.parent,
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
        ):
            os.close(theirs)
            os.write(ours, typed.encode())
            written = b""
            with suppress(OSError):  # the last process has closed the terminal
                while part := os.read(ours, 65536):
                    written += part
        os.close(ours)
        return written.decode()

    def answer(self, *words: str) -> Any:
        """The JSON answer of a command that must succeed."""
        done = self.run(*words, "--json")
        assert done.returncode == 0, f"{words}: exit {done.returncode}\n{done.stderr}"
        return orjson.loads(done.stdout)

    def refusal(self, *words: str) -> tuple[int, str]:
        """The exit code and the message of a command that must fail."""
        done = self.run(*words, "--json")
        assert done.returncode != 0, f"{words} succeeded: {done.stdout}"
        return done.returncode, orjson.loads(done.stderr.splitlines()[-1])["error"]["message"]


def first_answer(command: Process) -> Any:
    """Wait for the first JSON document of a command that `Person.start` began."""

    def documents() -> list[str]:
        return [line for line in command.output().split("\n")[:-1] if line.startswith("{")]

    wait_until(lambda: bool(documents()), 60, "its answer", [command])
    document = orjson.loads(documents()[0])
    assert "error" not in document, document
    return document
