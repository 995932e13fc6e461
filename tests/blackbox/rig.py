"""The harness for black-box tests, which run the command in real processes (see `testkit.forked_cli`).

These tests should rely only on the documented interface.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from testkit.forked_cli import fork_or_spawn, run_captured
from testkit.network.ports import free_base_port
from testkit.processes import NO_DISCOVERY

COMMAND = str(Path(sys.executable).with_name("trimaran"))
PASSWORD = "correct horse battery"
CLEAN = {
    name: value
    for name, value in os.environ.items()
    if (name in NO_DISCOVERY or not name.startswith("TRIMARAN_"))
    and name not in ("COLUMNS", "LINES", "PYTHONUNBUFFERED")  # A test runner may set these.
}
# Most tests register several users, so trackers use the cheapest parameters that Argon2 accepts.
CLEAN |= {"TRIMARAN_SERVICE_HASH_MEMORY_KIB": "8", "TRIMARAN_SERVICE_HASH_PASSES": "1"}


@dataclass(frozen=True)
class Done:
    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The single JSON document on stdout."""
        lines = self.out.splitlines()
        assert len(lines) == 1, (self.out, self.err)
        return json.loads(lines[0])

    @property
    def error(self) -> dict[str, str]:
        assert self.out == "", self.out
        error = json.loads(self.err.splitlines()[-1])["error"]
        assert error.keys() >= {"code", "message", "outcome", "hint"}
        assert error["outcome"] in ("definite", "indefinite")
        return error


class Process:
    """A long-running command that prints one JSON line when it is ready."""

    def __init__(self, argv: list[str], environment: dict[str, str]) -> None:
        self.process = fork_or_spawn(
            [COMMAND, *argv, "--json"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=CLEAN | environment,
            text=True,
        )
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line:
            raise AssertionError(f"{argv} did not become ready: {self.process.communicate()}")
        self.ready: dict[str, Any] = json.loads(line)

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()

    def stop(self) -> int:
        """Send SIGINT, and return the exit code."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
        try:
            self.process.communicate(timeout=20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.communicate()
            raise
        return self.process.returncode


@dataclass
class Cluster:
    data_dir: Path
    base_port: int
    process: Process = field(init=False)

    def start(self) -> None:
        argv = ["tracker", "local", "--nodes", "3", "--data-dir", str(self.data_dir)]
        home = str(self.data_dir.with_name("operator-home"))
        self.process = Process([*argv, "--base-port", str(self.base_port)], {"TRIMARAN_HOME": home})

    @property
    def nodes(self) -> list[dict[str, Any]]:
        return self.process.ready["nodes"]  # type: ignore[no-any-return]

    @property
    def options(self) -> dict[str, str]:
        return {
            "TRIMARAN_TRACKERS": ",".join(node["http"] for node in self.nodes),
            "TRIMARAN_CA": self.process.ready["ca"],
        }

    def status(self) -> dict[str, Any]:
        """Return the status once the cluster has a leader. On a busy machine, an election can start at any time."""

        def status_with_leader() -> dict[str, Any] | None:
            status = self.run("cluster", "status").json
            roles = {node["id"]: node["role"] for node in status["nodes"]}
            return status if roles.get(status["leader"]) == "leader" else None

        return wait_for(status_with_leader, "a leader")  # type: ignore[no-any-return]

    def run(self, *argv: str) -> Done:
        return run(*argv, environment=self.options)

    def kill_leader(self) -> str:
        leader = self.status()["leader"]
        (pid,) = [node["pid"] for node in self.nodes if node["id"] == leader]
        os.kill(pid, signal.SIGKILL)
        return str(leader)


def run(
    *argv: str,
    environment: dict[str, str],
    stdin: str = "",
    timeout_seconds: float = 120.0,
    as_json: bool = True,
) -> Done:
    whole = [*argv, *(["--json"] if as_json else [])]
    done = run_captured([COMMAND, *whole], CLEAN | environment, stdin, timeout_seconds, Path.cwd())
    assert "Traceback" not in done.stdout + done.stderr, done.stderr
    return Done(done.returncode, done.stdout, done.stderr)


class Person:
    """A user with a home on this machine."""

    def __init__(self, options: dict[str, str], home: Path, name: str) -> None:
        self.name = name
        self.home = home
        self.environment = options | {"TRIMARAN_HOME": str(home), "TRIMARAN_PASSWORD": PASSWORD}
        self.peer: Process | None = None

    def run(self, *argv: str, **more: Any) -> Done:
        return run(*argv, environment=self.environment | more.pop("environment", {}), **more)

    def ok(self, *argv: str, **more: Any) -> Any:
        done = self.run(*argv, **more)
        assert done.code == 0, (argv, done)
        return done.json

    def rejected(self, code: int, *argv: str, **more: Any) -> dict[str, str]:
        done = self.run(*argv, **more)
        assert done.code == code, (argv, done)
        return done.error

    def start_peer(self, *argv: str) -> dict[str, Any]:
        self.peer = Process(["start", "--foreground", "--listen", "127.0.0.1:0", *argv], self.environment)
        return self.peer.ready

    def stop_peer(self) -> None:
        if self.peer is not None:
            peer, self.peer = self.peer, None
            assert peer.stop() == 0

    def has_daemon(self) -> bool:
        """Whether a process holds the lock of the home."""
        with (self.home / "lock").open() as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def row(self, group: str, name: str) -> dict[str, Any] | None:
        """Return the share's row in `transfer list`, or None."""
        rows = [row for row in self.ok("transfer", "list") if (row["group"], row["name"]) == (group, name)]
        return rows[0] if rows else None


def wait_for(condition: Callable[[], Any], what: str, seconds: float = 30.0) -> Any:
    """Poll until the condition returns a true value, and return that value."""
    started_at = time.monotonic()
    while True:
        if found := condition():
            return found
        waited = time.monotonic() - started_at
        assert waited < seconds, f"waited {seconds} s for {what}"
        # Most conditions run a command, which takes the CPU from what the test is waiting for.
        time.sleep(min(0.1 + waited / 10, 0.5))


def staged_bytes(output: Path, source: Path) -> int:
    """Return how many bytes of `source` an unfinished download has written below `output`, rounded down.

    A seeder's upload count cannot tell this, because it includes the bytes that are still in socket buffers.
    """
    block_bytes = 1 << 16
    matching_bytes = 0
    for staged in output.glob(".*/*"):
        with suppress(FileNotFoundError), staged.open("rb") as copy, source.open("rb") as original:
            while block := original.read(block_bytes):
                if copy.read(block_bytes) == block:
                    matching_bytes += len(block)
    return matching_bytes


def move_leader(node_id: str, environment: dict[str, str]) -> Done:
    """Make a node the leader, and return the result of the `cluster move-leader` that did so.

    A leadership transfer is best effort: the node may be reconnecting, or may lose its election. As an operator
    would, this asks again in these cases. Any other error fails the test.
    """

    def transfer() -> Done | None:
        done = run("cluster", "move-leader", node_id, environment=environment)
        if done.code != 0:
            assert done.error["code"] in ("conflict", "outcome-unknown"), done
            return None
        return done if run("cluster", "status", environment=environment).json["leader"] == node_id else None

    return wait_for(transfer, f"{node_id} as the leader", 60)  # type: ignore[no-any-return]


@contextmanager
def running_cluster(folder: Path) -> Iterator[Cluster]:
    cluster = Cluster(folder / "trackers", free_base_port(3))
    cluster.start()
    try:
        yield cluster
    finally:
        cluster.process.stop()
