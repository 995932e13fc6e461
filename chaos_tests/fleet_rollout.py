"""Rolls out three versions of a folder to real peers that share one access key. Needs root for network namespaces.

During the second version, one server and the Raft leader are killed. For the third version, one server's `--exec`
hook fails. Each version must arrive intact everywhere, the publisher may upload at most 1.5 times the changed
bytes, and `rollout --wait` must name the server whose hook failed.
"""

from __future__ import annotations

import argparse
import json
import random
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from testkit.cli_users import Person, first_json_output
from testkit.files import paths_below
from testkit.network_namespaces import Host, Unavailable, limited
from testkit.processes import Process, wait_until
from testkit.trackers.processes import Trackers

UPLOAD_RATIO_MAX: Final = 1.5
SHARD_BYTES: Final = 16 << 20
PUBLISHER_BYTES_PER_SECOND: Final = 2 << 20  # Slow enough that the kills land mid-transfer.
WAIT_SECONDS: Final = 600
SOURCES: Final = Path(json.__file__).parents[1]  # The standard library supplies realistic files.
HOOK: Final = 'test ! -e "$HOME.broken" && echo "$TRIMARAN_EVENT_VERSION" > "$HOME.version"'


def sent_bytes(host: Host) -> int:
    """Return all bytes that a host has sent, including packet headers and tracker traffic."""
    return int(subprocess.check_output([*host.prefix, "cat", "/sys/class/net/eth0/statistics/tx_bytes"]))


def files_of(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in paths_below(folder) if path.is_file()}


def write_version(model: Path, version: int) -> int:
    """Add a package and write a shard; version 3 also drops a package. Return the size of the new and changed files."""
    model.mkdir(exist_ok=True)
    before = files_of(model)
    packages = ("asyncio", "email", "xml")
    shutil.copytree(
        SOURCES / packages[version - 1], model / packages[version - 1], ignore=shutil.ignore_patterns("*.pyc")
    )
    if version == 3:
        shutil.rmtree(model / packages[0])
    (model / f"shard-{version % 2}").write_bytes(random.Random(version).randbytes(SHARD_BYTES))
    return sum(len(content) for path, content in files_of(model).items() if before.get(path) != content)


class Fleet:
    """Three trackers, the publisher Ana, and `count` servers that mirror her group. `stack` tears everything down."""

    def __init__(self, folder: Path, count: int, stack: ExitStack) -> None:
        self._stack = stack
        (own, *hosts), bridge = stack.enter_context(limited([PUBLISHER_BYTES_PER_SECOND, *[0] * count]))
        self.trackers = Trackers(folder / "trackers", host=bridge.address, prefix=bridge.prefix)
        stack.callback(self.trackers.kill)
        for node in self.trackers.nodes.values():
            node.start()
        wait_until(lambda: all(node.is_serving for node in self.trackers.nodes.values()), 120, "the trackers")
        cluster = {"TRIMARAN_TRACKERS": ",".join(self.trackers.urls), "TRIMARAN_CA": str(self.trackers.ca)}
        variables = {"TRIMARAN_PASSWORD": "a long password", "TRIMARAN_COMPRESS": "never"}
        self.ana = Person(folder / "ana", host=own, variables=cluster | variables)
        self.ana.answer("register", "ana")
        self.ana.answer("group", "create", "crew")
        first_json_output(self.start(self.ana, "start", "--foreground"))
        key = self.ana.answer("key", "create", "crew", "--name", "fleet")["key"]
        self.servers: list[Person] = []
        for number, host in enumerate(hosts, 1):
            name = f"server-{number:02}"
            server_variables = {"TRIMARAN_KEY": key, "TRIMARAN_MACHINE": name}
            self.servers.append(Person(folder / name, host=host, variables=server_variables))
        self.processes = [self.start_sync(server) for server in self.servers]

    def start(self, person: Person, *words: str) -> Process:
        process = person.start(*words)
        self._stack.callback(process.kill)
        return process

    def start_sync(self, person: Person) -> Process:
        words = (
            "sync",
            "add",
            "crew",
            f"{person.home}.files",
            "--foreground",
            "--mode",
            "mirror",
            "--exec",
            HOOK,
        )
        process = self.start(person, *words)
        first_json_output(process)
        return process

    def kill_server_and_leader(self, threshold_bytes: int) -> None:
        """Kill both once Ana has sent `threshold_bytes`. Only the server restarts, because the rollout waits for it."""
        leader = self.ana.answer("cluster", "status")["leader"]
        wait_until(
            lambda: sent_bytes(self.ana.host) > threshold_bytes, WAIT_SECONDS, "the upload has started"
        )
        self.processes[0].kill()
        self.trackers.kill(leader)
        self.processes[0] = self.start_sync(self.servers[0])

    def wait_for_rollout(self) -> tuple[int | None, str]:
        waiting = self.start(self.ana, "rollout", "crew/model", "--wait", "--timeout", f"{WAIT_SECONDS}s")
        wait_until(lambda: not waiting.is_alive, WAIT_SECONDS + 60, "the rollout", self.processes)
        return waiting.exit_code, waiting.output()


def run(folder: Path, count: int) -> None:
    """Run the scenario with `count` servers. Raises `AssertionError`, or `Unavailable` without namespaces."""
    with ExitStack() as stack:
        fleet, model, upload_ratios = Fleet(folder, count, stack), folder / "model", []
        *healthy, broken = fleet.servers
        for version in (1, 2, 3):
            changed_bytes, before_bytes = write_version(model, version), sent_bytes(fleet.ana.host)
            if version == 3:
                broken.home.with_suffix(".user.broken").touch()
            fleet.ana.answer("share", str(model), "--group", "crew", "--replace")
            if version == 2:
                fleet.kill_server_and_leader(before_bytes + changed_bytes // 4)
            exit_code, output = fleet.wait_for_rollout()
            upload_ratios.append((sent_bytes(fleet.ana.host) - before_bytes) / changed_bytes)
            print(
                f"version {version}: the publisher sent {upload_ratios[-1]:.2f} copies of {changed_bytes} bytes",
                flush=True,
            )
            assert exit_code == (5 if version == 3 else 0), output
            for server in fleet.servers:
                assert files_of(Path(f"{server.home}.files/model")) == files_of(model), server.home.name
                last = 2 if version == 3 and server is broken else version
                assert server.home.with_suffix(".user.version").read_text() == f"{last}\n", server.home.name
        assert broken.home.name in output and not any(server.home.name in output for server in healthy), (
            output
        )
        assert max(upload_ratios) <= UPLOAD_RATIO_MAX, upload_ratios


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--peers", type=int, default=16, help="number of servers, at least 2")
    count = parser.parse_args().peers
    folder = Path(tempfile.mkdtemp(prefix="fleet-rollout-")).resolve()
    print(f"{count} servers; a run that fails leaves its homes and logs in {folder}", flush=True)
    try:
        run(folder, count)
    except Unavailable as error:
        print(f"Cannot run on this machine: {error}", file=sys.stderr)
        return 2
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
