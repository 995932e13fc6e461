"""A sharer and a receiver for `versions.py` and `reading.py`: real processes of any build, which are driven through the command line.

Each peer has a network namespace of its own, and the trackers are on the bridge between them. All figures are the
kernel's, so they depend on nothing that a peer says about itself.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from testkit import network_namespaces
from testkit.network_namespaces import Host
from testkit.peers.processes import PASSWORD
from testkit.people import Person, first_answer
from testkit.processes import ROOT, Process, wait_until
from testkit.trackers.processes import Trackers

GROUP = "bench"
WAIT_SECONDS_MAX = 1800
CALM_SECONDS = 1.0  # peers whose counters grow by less than CALM_BYTES in this time have ended their work
CALM_BYTES = 50_000


class Counters(NamedTuple):
    """Bytes. `wire` is what passed between the two hosts, both ways, with headers and without the trackers' part."""

    wire: int
    sharer_read: int
    sharer_written: int
    receiver_read: int
    receiver_written: int

    def since(self, before: Counters) -> Counters:
        return Counters(*(now - then for now, then in zip(self, before, strict=True)))


@dataclass
class Pair:
    sharer: Person
    receiver: Person
    bridge: Host
    tracker: Process
    peers: list[Process]  # the sharer's, and the receiver's
    arrivals: Path  # the folder into which the receiver downloads

    def share(self, source: Path, *options: str) -> None:
        run(self.sharer, "share", str(source), "--group", GROUP, "--allow-secret=*", *options)

    def watch(self, source: Path) -> None:
        shared = f"{GROUP}/{source.name}"
        run(self.sharer, "sync", "add", shared, str(source), "--mode", "send-only", "--allow-secret=*")

    def get(self, name: str, *options: str) -> None:
        run(self.receiver, "get", f"{GROUP}/{name}", "--output", str(self.arrivals), *options)

    def follow(self) -> None:
        run(self.receiver, "sync", "add", GROUP, str(self.arrivals))

    def counters(self) -> Counters:
        """Read them once the peers are calm: what they do after a file has arrived is part of its cost."""
        deadline, before = time.monotonic() + WAIT_SECONDS_MAX, self._counters_now()
        while time.monotonic() < deadline:
            time.sleep(CALM_SECONDS)
            now = self._counters_now()
            if sum(now.since(before)) < CALM_BYTES:
                return now
            before = now
        raise TimeoutError("the peers do not end their work")

    def _counters_now(self) -> Counters:
        sharer, receiver = self.peers
        return Counters(self._wire_bytes(), *_read_and_written(sharer), *_read_and_written(receiver))

    def _wire_bytes(self) -> int:
        """What the bridge passed to the two hosts, less what came from the trackers on it."""
        lines = Path(f"/proc/{self.tracker.pid}/net/dev").read_text().splitlines()[2:]
        sent = {name.strip(): int(row.split()[8]) for name, row in (line.split(":") for line in lines)}
        return sent["v1"] + sent["v2"] - sent["br0"]


def _read_and_written(process: Process) -> tuple[int, int]:
    """The larger of two counts: that of system calls misses mapped files, and that of the disk misses the cache."""
    lines = Path(f"/proc/{process.pid}/io").read_text().splitlines()
    counts = {name: int(count) for name, count in (line.split(":") for line in lines)}
    return max(counts["rchar"], counts["read_bytes"]), max(counts["wchar"], counts["write_bytes"])


def run(person: Person, *words: str) -> None:
    """Run a command that must succeed. It may take longer than `Person.run` allows."""
    command = person.start(*words)
    try:
        wait_until(lambda: not command.is_alive, WAIT_SECONDS_MAX, f"trimaran {words[0]}")
    finally:
        command.kill()
    if command.exit_code:
        raise RuntimeError(
            f"trimaran {' '.join(words)}: exit {command.exit_code}: {command.output()[-2000:]}"
        )


def check(source: Path, copy: Path) -> None:
    """Raise `RuntimeError` unless both folders have the same files with the same bytes."""
    done = subprocess.run(["diff", "-rq", source, copy], capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"the copy is wrong: {(done.stdout + done.stderr)[:2000]}")


@contextmanager
def started(folder: Path, variables: Mapping[str, str] | None = None) -> Iterator[Pair]:
    """Three trackers and two peers with TLS. `variables` are settings."""
    variables = dict(variables or {})
    with ExitStack() as stack:
        hosts, bridge = stack.enter_context(network_namespaces.limited([0, 0]))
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
        sharer = Person(folder / "sharer", str(ROOT), hosts[0], variables)
        receiver = Person(folder / "receiver", str(ROOT), hosts[1], variables)
        run(sharer, "register", "bench")
        run(sharer, "group", "create", GROUP)
        run(receiver, "login", "bench")
        peers = []
        for person in (sharer, receiver):
            peers.append(person.start("start", "--foreground", "--listen", f"{person.host.address}:0"))
            stack.callback(peers[-1].kill)
        for peer in peers:
            first_answer(peer)
        yield Pair(sharer, receiver, bridge, processes[0], peers, folder / "arrivals")
