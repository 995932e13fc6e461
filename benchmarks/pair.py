"""A publisher and a receiver as real processes, driven through the CLI, for the version and read benchmarks.

Each peer has its own network namespace, and the trackers run on the bridge between them. All measurements come from
the kernel, not from the peers' own statistics.
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from testkit import network_namespaces
from testkit.cli_users import Person, first_json_output
from testkit.network_namespaces import Host
from testkit.peers.processes import PASSWORD
from testkit.processes import Process, wait_until
from testkit.trackers.processes import Trackers

GROUP = "bench"
WAIT_SECONDS_MAX = 1800
# The peers are idle once they use less than IDLE_BYTES and IDLE_CPU_SECONDS in IDLE_SECONDS.
IDLE_SECONDS = 1.0
IDLE_BYTES = 50_000
IDLE_CPU_SECONDS = 0.1


class Refused(RuntimeError):
    """A command reported an error. `code` is the error's code."""

    def __init__(self, message: str, code: str) -> None:
        super().__init__(message)
        self.code = code


class Counters(NamedTuple):
    """The CPU time of both peers together, and byte counters.

    `wire` is the traffic between the two hosts in both directions, with headers, without trackers.
    """

    cpu_seconds: float
    wire: float
    sharer_read: float
    sharer_written: float
    receiver_read: float
    receiver_written: float

    def since(self, before: Counters) -> Counters:
        return Counters(*(now - then for now, then in zip(self, before, strict=True)))


@dataclass
class Pair:
    sharer: Person
    receiver: Person
    bridge: Host
    tracker: Process
    peers: list[Process]  # The publisher's daemon, then the receiver's.
    arrivals: Path  # The receiver's download directory.

    def start_peers(self) -> None:
        """Start both daemons, after killing the ones that are running."""
        self.kill_peers()
        self.peers[:] = [
            person.start("start", "--foreground", "--listen", f"{person.host.address}:0")
            for person in (self.sharer, self.receiver)
        ]
        for peer in self.peers:
            first_json_output(peer)

    def kill_peers(self) -> None:
        for peer in self.peers:
            peer.kill()

    def share(self, source: Path, *options: str) -> None:
        run(self.sharer, "share", str(source), "--group", GROUP, *options)

    def watch(self, source: Path) -> None:
        shared = f"{GROUP}/{source.name}"
        run(self.sharer, "sync", "add", shared, str(source), "--mode", "send-only")

    def get(self, name: str, *options: str) -> None:
        run(self.receiver, "get", f"{GROUP}/{name}", "--output", str(self.arrivals), *options)

    def follow(self) -> None:
        run(self.receiver, "sync", "add", GROUP, str(self.arrivals), "--mode", "receive-only")

    def run_on_receiver(self, *command: str) -> bytes:
        """Run a program on the receiver's host, and return its output. Raises if the program fails."""
        person = self.receiver
        return subprocess.check_output(
            [*person.host.prefix, *command], env=person.environment, timeout=WAIT_SECONDS_MAX
        )

    def counters(self) -> Counters:
        """Wait until the peers are idle, and return the counters. Work after a transfer counts towards its cost."""
        deadline, before = time.monotonic() + WAIT_SECONDS_MAX, self._counters_now()
        while time.monotonic() < deadline:
            time.sleep(IDLE_SECONDS)
            now = self._counters_now()
            cpu_seconds, *byte_counts = now.since(before)
            if cpu_seconds < IDLE_CPU_SECONDS and sum(byte_counts) < IDLE_BYTES:
                return now
            before = now
        raise TimeoutError("the peers did not become idle")

    def _counters_now(self) -> Counters:
        sharer, receiver = self.peers
        cpu_seconds = sharer.cpu_seconds() + receiver.cpu_seconds()
        return Counters(
            cpu_seconds, self._wire_bytes(), *read_and_written(sharer.pid), *read_and_written(receiver.pid)
        )

    def _wire_bytes(self) -> int:
        """Return the bytes that the bridge delivered to both hosts, minus those that the trackers sent."""
        lines = Path(f"/proc/{self.tracker.pid}/net/dev").read_text().splitlines()[2:]
        sent = {name.strip(): int(row.split()[8]) for name, row in (line.split(":") for line in lines)}
        return sent["v1"] + sent["v2"] - sent["br0"]


def read_and_written(pid: int) -> tuple[int, int]:
    """Return the bytes that a process has read and written.

    Each is the larger of two counts, because system call counts miss mapped files, and disk counts miss the page
    cache.
    """
    lines = Path(f"/proc/{pid}/io").read_text().splitlines()
    counts = {name: int(count) for name, count in (line.split(":") for line in lines)}
    return max(counts["rchar"], counts["read_bytes"]), max(counts["wchar"], counts["write_bytes"])


def run(person: Person, *words: str) -> None:
    """Run a command that must succeed, with a longer timeout than `Person.run`."""
    command = person.start(*words)
    try:
        wait_until(lambda: not command.is_alive, WAIT_SECONDS_MAX, f"trimaran {words[0]}")
    finally:
        command.kill()
    if command.exit_code:
        message = f"trimaran {' '.join(words)}: exit {command.exit_code}: {command.output()[-2000:]}"
        error = re.search(r'"error":{"code":"(.+?)"', command.output())
        raise Refused(message, error[1]) if error else RuntimeError(message)


def check(source: Path, copy: Path) -> None:
    """Raise `RuntimeError` unless the two files or directories have identical content."""
    result = subprocess.run(
        ["diff", "-rq", "-x", ".trimaran", source, copy], capture_output=True, text=True, check=False
    )
    if result.returncode:
        raise RuntimeError(f"the download differs from the source: {(result.stdout + result.stderr)[:2000]}")


@contextmanager
def started(
    folder: Path, variables: Mapping[str, str] | None = None, link_bytes_per_second: int = 0
) -> Iterator[Pair]:
    """Run three trackers and two peers with TLS. `variables` are environment variables for all of them.

    `link_bytes_per_second` shapes the upload of each peer's host. 0 is unlimited.
    """
    variables = dict(variables or {})
    with ExitStack() as stack:
        hosts, bridge = stack.enter_context(network_namespaces.limited([link_bytes_per_second] * 2))
        trackers = Trackers(folder / "trackers", host=bridge.address, prefix=bridge.prefix)
        stack.callback(trackers.kill)
        nodes = trackers.nodes.values()
        for node in nodes:
            node.start(os.environ | variables)
        processes = [node.process for node in nodes if node.process is not None]
        wait_until(lambda: all(node.is_serving for node in nodes), 60, "the trackers serve", processes)

        variables["TRIMARAN_TRACKERS"] = ",".join(trackers.urls)
        variables["TRIMARAN_CA"] = str(trackers.ca)
        variables["TRIMARAN_PASSWORD"] = PASSWORD
        sharer = Person(folder / "sharer", hosts[0], variables)
        receiver = Person(folder / "receiver", hosts[1], variables | {"TRIMARAN_MACHINE": "receiver"})
        run(sharer, "register", "bench")
        run(sharer, "group", "create", GROUP)
        run(receiver, "login", "bench")
        pair = Pair(sharer, receiver, bridge, processes[0], [], folder / "arrivals")
        stack.callback(pair.kill_peers)
        pair.start_peers()
        yield pair
