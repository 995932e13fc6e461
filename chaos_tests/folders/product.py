"""The product as a user sees it: commands that print JSON, and the HTTP API of the web UI.

Every request enforces the check that every command answers. An error is an answer, unless it is an internal one.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from chaos_tests.folders.violation import Violation

ANSWER_SECONDS: Final = 30.0
GET_SECONDS: Final = 4.0
ANSWERS: Final = "answers"  # The name of the check.
_UNFINISHED: Final = 7  # An exit code.
_TRACKER: Final = "127.0.0.1:7000"  # Each run has its own network namespace.


class Rejected(Exception):
    """The product answered with an error document."""

    def __init__(self, error: Mapping[str, str]) -> None:
        super().__init__(f"{error['code']}: {error['message']}")
        self.code = error["code"]


class Process:
    """A child of this process, with the files that receive its output."""

    def __init__(self, pid: int, stdout: Path, stderr: Path) -> None:
        self.pid, self.stdout, self.stderr = pid, stdout, stderr
        self._exit_code: int | None = None

    def wait(self, seconds: float) -> int | None:
        """Return the exit code, or None if the process still runs after `seconds`."""
        deadline = time.monotonic() + seconds
        while self._exit_code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self._exit_code = os.waitstatus_to_exitcode(status)
            elif time.monotonic() >= deadline:
                break
            else:
                time.sleep(0.01)
        return self._exit_code

    def wait_until_ready(self, what: str) -> None:
        """Wait for the line that a server prints when it is ready. Raises `Violation`."""
        deadline = time.monotonic() + ANSWER_SECONDS
        while not (self.stdout.exists() and self.stdout.read_bytes().endswith(b"\n")):
            if self.wait(0.02) is not None or time.monotonic() > deadline:
                raise Violation(ANSWERS, f"{what} did not become ready: {self.stderr.read_text()[-500:]}")


class Product:
    """Starts the processes of one release. They have no capabilities, so file permissions apply to them."""

    def __init__(self, python: Path, folder: Path, history_size: str = "auto") -> None:
        self._output = folder / "output"
        self._output.mkdir()
        self.tracker = folder / "tracker"
        self._started = 0
        self._launcher = subprocess.Popen(
            [
                "setpriv",
                "--bounding-set=-all",
                python,
                "-I",
                "-X",
                "utf8",
                Path(__file__).with_name("launcher.py"),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={
                "PATH": os.defpath,
                "HOME": str(folder),
                "TRIMARAN_HISTORY_SIZE": history_size,
                "TRIMARAN_LAN_DISCOVERY": "false",
                "TRIMARAN_DHT_DISCOVERY": "false",
                "TRIMARAN_NOTIFICATIONS": "false",
                "TRIMARAN_PASSWORD": "correct horse battery staple",
            },
        )

    @property
    def cluster_variables(self) -> dict[str, str]:
        return {"TRIMARAN_TRACKERS": _TRACKER, "TRIMARAN_CA": str(self.tracker / "ca.pem")}

    def start_tracker(self) -> None:
        data = ("--data-dir", str(self.tracker))
        self.run(
            ("tracker", "init", *data, "--node-id", "n1", "--http", _TRACKER, "--raft", "127.0.0.1:7100"), {}
        )
        self.spawn(("tracker", "run", *data), {}).wait_until_ready("the tracker")
        self.run(("cluster", "config", "registration", "open", "--operator", str(self.tracker)), {})

    def spawn(self, words: Sequence[str], environment: Mapping[str, str]) -> Process:
        assert self._launcher.stdin and self._launcher.stdout
        self._started += 1
        stdout, stderr = (self._output / f"{self._started}-{words[0]}.{stream}" for stream in ("out", "err"))
        request = {
            "arguments": [*words, "--json"],
            "environment": environment,
            "stdout": str(stdout),
            "stderr": str(stderr),
        }
        print(json.dumps(request), file=self._launcher.stdin, flush=True)
        return Process(int(self._launcher.stdout.readline()), stdout, stderr)

    def run(self, words: Sequence[str], environment: Mapping[str, str]) -> Any:
        """Run a command, and return the last document that it prints. Raises `Rejected` or `Violation`."""
        process = self.spawn(words, environment)
        command = f"{environment.get('TRIMARAN_MACHINE', 'operator')}: `trimaran {' '.join(words)}`"
        # By design, `get` waits until a device with the content is online. It must then answer an interruption.
        if words[0] == "get" and process.wait(GET_SECONDS) is None:
            os.kill(process.pid, signal.SIGTERM)
        exit_code = process.wait(ANSWER_SECONDS)
        if exit_code is None:
            raise Violation(ANSWERS, f"{command} did not end within {ANSWER_SECONDS:.0f} s")
        # A purge has taken effect even if it could not search every version.
        if exit_code == 0 or (
            "--purge" in words and exit_code == _UNFINISHED and process.stdout.stat().st_size
        ):
            lines = process.stdout.read_bytes().splitlines()
            return json.loads(lines[-1]) if lines else None
        errors = [line for line in process.stderr.read_bytes().splitlines() if line.startswith(b'{"error"')]
        if exit_code == 1 or not errors:
            raise Violation(
                ANSWERS, f"{command} exited with {exit_code}: {process.stderr.read_text()[-500:]}"
            )
        raise Rejected(json.loads(errors[-1])["error"])


class Installation:
    """A home with its own account and daemon. Commands need the daemon to be running."""

    def __init__(self, product: Product, name: str, folder: Path) -> None:
        self.name, self.home = name, folder / f"home-{name}"
        self._product = product
        self._environment = {
            "TRIMARAN_HOME": str(self.home),
            "TRIMARAN_MACHINE": name,
            **product.cluster_variables,
        }
        self._daemon: Process | None = None
        self._port, self._token = 0, ""  # Those of the web UI, once it is open.

    @property
    def is_running(self) -> bool:
        """Whether the daemon has been started, and not stopped. Raises `Violation` if it has exited by itself."""
        if self._daemon and (exit_code := self._daemon.wait(0)) is not None:
            log = self._daemon.stderr.read_text()[-500:]
            raise Violation(ANSWERS, f"{self.name}'s daemon exited with {exit_code}: {log}")
        return self._daemon is not None

    def run(self, *words: str, cwd: Path | None = None) -> Any:
        return self._product.run(words, self._environment | ({"PWD": str(cwd)} if cwd else {}))

    def start(self) -> None:
        words = ("start", "--foreground", "--listen", "127.0.0.1:0")
        self._daemon, self._token = self._product.spawn(words, self._environment), ""
        self._daemon.wait_until_ready(f"{self.name}'s daemon")

    def stop(self, number: signal.Signals) -> None:
        assert self._daemon
        os.kill(self._daemon.pid, number)
        if self._daemon.wait(ANSWER_SECONDS) is None:
            raise Violation(ANSWERS, f"{self.name}'s daemon did not exit after {number.name}")
        self._daemon = None

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Suspend the daemon wherever it is, so that each change to the disk within the block is the user's."""
        daemon = self._daemon if self.is_running else None
        if daemon:
            os.kill(daemon.pid, signal.SIGSTOP)
            os.waitid(os.P_PID, daemon.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        try:
            yield
        finally:
            if daemon:
                os.kill(daemon.pid, signal.SIGCONT)

    def click(self, action: str, **arguments: object) -> Any:
        """Execute an action of the web UI, and return its result. Raises `Rejected` or `Violation`."""
        if not self._token:
            address = urlsplit(self.run("ui", "--print")["address"])
            self._port = address.port
            self._token = self._post("/api/enter", {"code": address.fragment})["token"]
        return self._post(f"/api/do/{action}", arguments)["result"]

    def _post(self, path: str, body: Mapping[str, object]) -> Any:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        try:
            with closing(HTTPConnection("127.0.0.1", self._port, timeout=ANSWER_SECONDS)) as connection:
                connection.request("POST", path, json.dumps(body), headers)
                document = json.load(connection.getresponse())
        except (OSError, ValueError) as error:
            raise Violation(ANSWERS, f"{self.name}: POST {path} {body}: {error!r}") from None
        if "error" not in document:
            return document
        if document["error"]["code"] == "internal":
            raise Violation(ANSWERS, f"{self.name}: POST {path} {body}: {document}")
        raise Rejected(document["error"])
