"""Real peers with one access key follow three versions of a folder. Each has a network namespace, so this needs root.

During the second version, one follower and the leader of the three trackers are killed. For the third, the command of one
follower fails. Each version must arrive whole everywhere, the sharer may send at most 1.5 copies of what changed, and
`rollout --wait` must name the computer whose command failed.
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

from testkit.network_namespaces import Host, Unavailable, limited
from testkit.people import Person, first_answer
from testkit.processes import Process, wait_until
from testkit.trackers.processes import Trackers

COPIES_MAX: Final = 1.5
SHARD_BYTES: Final = 16 << 20
SHARER_BYTES_PER_SECOND: Final = 2 << 20  # so that the kills come while a version is on its way
WAIT_SECONDS: Final = 600
SOURCES: Final = Path(json.__file__).parents[1]  # Python's own library has real files
COMMAND: Final = 'test ! -e "$HOME.broken" && echo "$TRIMARAN_EVENT_VERSION" > "$HOME.version"'


def sent_bytes(host: Host) -> int:
    """All that has left a host, with the headers of its packets and what it says to the trackers."""
    return int(subprocess.check_output([*host.prefix, "cat", "/sys/class/net/eth0/statistics/tx_bytes"]))


def files_of(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def change(model: Path, version: int) -> int:
    """Add a package, write a shard, and at last drop a package. Return the size of the new files."""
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
    def __init__(self, folder: Path, count: int, stack: ExitStack) -> None:
        self._stack = stack
        (own, *hosts), bridge = stack.enter_context(limited([SHARER_BYTES_PER_SECOND, *[0] * count]))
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
        first_answer(self.start(self.ana, "start", "--foreground"))
        key = self.ana.answer("key", "create", "crew", "--name", "fleet")["key"]
        self.followers = [
            Person(folder / name, host=host, variables={"TRIMARAN_KEY": key, "TRIMARAN_MACHINE": name})
            for number, host in enumerate(hosts, 1)
            for name in [f"server-{number:02}"]
        ]
        self.processes = [self.follow(each) for each in self.followers]

    def start(self, person: Person, *words: str) -> Process:
        self._stack.callback((process := person.start(*words)).kill)
        return process

    def follow(self, person: Person) -> Process:
        words = (
            "sync",
            "add",
            "crew",
            f"{person.home}.files",
            "--foreground",
            "--mode",
            "mirror",
            "--exec",
            COMMAND,
        )
        first_answer(process := self.start(person, *words))
        return process

    def kill_a_follower_and_the_leader(self, begun_bytes: int) -> None:
        """The follower is started again, because a rollout waits for it. The leader stays dead."""
        leader = self.ana.answer("cluster", "status")["leader"]
        wait_until(lambda: sent_bytes(self.ana.host) > begun_bytes, WAIT_SECONDS, "the version is on its way")
        self.processes[0].kill()
        self.trackers.kill(leader)
        self.processes[0] = self.follow(self.followers[0])

    def wait_for_rollout(self) -> tuple[int | None, str]:
        waiting = self.start(self.ana, "rollout", "crew/model", "--wait", "--timeout", f"{WAIT_SECONDS}s")
        wait_until(lambda: not waiting.is_alive, WAIT_SECONDS + 60, "the rollout", self.processes)
        return waiting.exit_code, waiting.output()


def run(folder: Path, count: int) -> None:
    """Raises AssertionError, and `Unavailable` without namespaces."""
    with ExitStack() as stack:
        fleet, model, costs = Fleet(folder, count, stack), folder / "model", []
        *sound, broken = fleet.followers
        for version in (1, 2, 3):
            changed_bytes, before_bytes = change(model, version), sent_bytes(fleet.ana.host)
            if version == 3:
                broken.home.with_suffix(".user.broken").touch()
            fleet.ana.answer("share", str(model), "--group", "crew", "--replace")
            if version == 2:
                fleet.kill_a_follower_and_the_leader(before_bytes + changed_bytes // 4)
            exit_code, output = fleet.wait_for_rollout()
            costs.append((sent_bytes(fleet.ana.host) - before_bytes) / changed_bytes)
            print(
                f"version {version}: the sharer sent {costs[-1]:.2f} copies of {changed_bytes} bytes",
                flush=True,
            )
            assert exit_code == (5 if version == 3 else 0), output
            for each in fleet.followers:
                assert files_of(Path(f"{each.home}.files/model")) == files_of(model), each.home.name
                last = version - (version == 3 and each is broken)
                assert each.home.with_suffix(".user.version").read_text() == f"{last}\n", each.home.name
        assert broken.home.name in output and not any(each.home.name in output for each in sound), output
        assert max(costs) <= COPIES_MAX, costs


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--peers", type=int, default=16, help="followers, at least 2")
    count = parser.parse_args().peers
    folder = Path(tempfile.mkdtemp(prefix="fleet-rollout-")).resolve()
    print(f"{count} followers; a run that fails leaves its homes and logs in {folder}", flush=True)
    try:
        run(folder, count)
    except Unavailable as error:
        print(f"This cannot run here: {error}", file=sys.stderr)
        return 2
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
