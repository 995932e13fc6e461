"""A team that one installation sets up, and whose processes then move to another installation one at a time.

It uses only the commands and the library of release 1.0, as a user's scripts would. Ana and Ben sync the folder
`crew/work` both ways, and a robot with an access key mirrors it. Ana also has a replica and serves a public link. The
trackers are either three servers or the one in Ana's home.
"""

from __future__ import annotations

import os
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import orjson

from testkit.files import random_file
from testkit.network.ports import free_base_port, free_ports
from testkit.processes import NO_DISCOVERY, Process, kill_daemon
from testkit.upgrades.releases import Installation
from trimaran.home import DAEMON_LOG

WAIT_SECONDS_MAX: Final = 120.0
LARGE_FILE_BYTES: Final = 32 << 20  # Much more than a daemon writes unless it downloads this file.
_FOLDER_OPTIONS: Final = ("group", "name", "folder", "mode", "exclude", "quota_bytes")
_READ_CACHED_FILE: Final = "import trimaran; print(trimaran.cached_path('crew/model.bin@1') / 'model.bin')"


def environment_for(home: Path, **variables: str) -> dict[str, str]:
    """Return an environment in which a command imports only its own installation, and has a private `$HOME`."""
    dropped = ("TRIMARAN_", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE", "XDG_")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
    own = {"HOME": str(home.parent), "TRIMARAN_HOME": str(home), **NO_DISCOVERY}
    return inherited | own | variables


def wait_for(what: str, observe: Callable[[], Any], condition: Callable[[Any], object] = bool) -> Any:
    """Poll until an observation satisfies a condition, and return it. The `AssertionError` shows the last one."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition(observed := observe()):
        assert time.monotonic() < deadline, f"waited in vain for {what}; last seen: {observed!r}"
        time.sleep(0.25)
    return observed


@dataclass(eq=False)
class Member:
    """A device. Its commands, and so its daemon, come from `installation`."""

    directory: Path
    installation: Installation

    def __post_init__(self) -> None:
        self.home, self.work = self.directory / "home", self.directory / "work"
        self.directory.mkdir()

    def run(self, *words: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
        return self._execute([self.installation.command, *words, "--json"], variables)

    def answer(self, *words: str | Path, **variables: str) -> Any:
        """Run a command that must succeed, and return its JSON output."""
        done = self.run(*words, **variables)
        assert done.returncode == 0, f"{self.directory.name}: {words}: {done.stderr}"
        return orjson.loads(done.stdout)

    def python(self, source: str, library: Installation | None = None) -> str:
        """Run a program that must succeed, by default with the library of the device's installation."""
        done = self._execute([(library or self.installation).python, "-c", source], {})
        assert done.returncode == 0, f"{self.directory.name}: {done.stderr}"
        return done.stdout.strip()

    def start(self, *options: str, **variables: str) -> None:
        self.answer("start", "--listen", f"127.0.0.1:{free_ports(1)[0]}", *options, **variables)

    def upgrade(self, installation: Installation) -> None:
        """Do what a user does after installing a new release: run any command."""
        before = self.answer("status")
        self.installation = installation
        after = self.answer("status")
        assert after["pid"] not in (None, before["pid"]) and after["version"] == installation.version
        assert after["signed_in"] and (after["user"], after["peer_id"]) == (before["user"], before["peer_id"])

    def folder(self) -> dict[str, Any]:
        (folder,) = self.answer("sync", "list")
        return dict(folder)

    def assert_is_refused(self, cause: str, remedy: str) -> None:
        """Assert that commands fail with a cause and a remedy, that the status has the cause, and that nothing syncs."""
        wait_for(
            "the error", lambda: str([self.answer("status"), self.folder()]), lambda shown: cause in shown
        )
        for words in (("member", "list", "crew"), ("key", "list", "crew")):
            done = self.run(*words)
            assert done.returncode != 0 and cause in done.stderr and remedy in done.stderr, (words, done)
        wait_for("the folder's state", self.folder, lambda folder: folder["sync_state"] == "offline")

    def wait_for_file(self, name: str, text: str) -> None:
        def observe() -> object:
            path = self.work / name
            return path.is_file() and path.read_text()

        wait_for(f"{name} in {self.work}", observe, lambda found: found == text)

    def written_bytes(self) -> int:
        """Return how much the daemon has written since it started. This reads Linux's /proc."""
        lines = Path(f"/proc/{self.answer('status')['pid']}/io").read_text().splitlines()
        return int(dict(line.split(": ") for line in lines)["wchar"])

    def _execute(
        self, command: list[str | Path], variables: dict[str, str]
    ) -> subprocess.CompletedProcess[str]:
        environment = environment_for(self.home, **variables)
        return subprocess.run(
            command,
            env=environment,
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=2 * WAIT_SECONDS_MAX,
            check=False,
        )


class Server:
    """A node of the three-node cluster."""

    def __init__(self, data_dir: Path, installation: Installation) -> None:
        self.data_dir = data_dir
        self.start(installation)

    def upgrade(self, installation: Installation) -> None:
        self.stop()
        self.start(installation)

    def stop(self) -> None:
        assert self.process.stop(WAIT_SECONDS_MAX) == 0

    def start(self, installation: Installation) -> None:
        self.installation = installation
        command = [installation.command, "tracker", "run", "--data-dir", str(self.data_dir), "--json"]
        environment = environment_for(self.data_dir.with_name("operator-home"))
        self.process = Process(command, self.data_dir.with_suffix(".log"), environment=environment)


class Team:
    """Create one with `running_team`."""

    def __init__(self, directory: Path, installation: Installation) -> None:
        self.directory = directory
        self.ana, self.ben, self.robot = (
            Member(directory / name, installation) for name in ("ana", "ben", "robot")
        )
        self.members = [self.ana, self.ben, self.robot]
        self.servers: list[Server] = []
        self.replica = self.ana.directory / "replica"
        self._exchanges = 0

    def start_servers(self) -> None:
        """Start three trackers, and register Ana there."""
        data = self.directory / "trackers"
        options = ["--data-dir", str(data), "--base-port", str(free_base_port(3)), "--json"]
        installation, environment = self.ana.installation, environment_for(data.with_name("operator-home"))
        creating = Process(
            [installation.command, "tracker", "local", *options],
            data.with_suffix(".log"),
            environment=environment,
        )
        try:
            output = wait_for("a new cluster", creating.output, lambda text: '"ca"' in text)
        finally:
            creating.stop(WAIT_SECONDS_MAX)
        cluster = orjson.loads(next(line for line in output.splitlines() if '"ca"' in line))
        self.servers = [Server(Path(node["data_dir"]), installation) for node in cluster["nodes"]]
        self._cluster_options = (
            "--trackers",
            ",".join(node["http"] for node in cluster["nodes"]),
            "--ca",
            cluster["ca"],
        )
        self.wait_for_servers()
        self.ana.answer("register", "ana", *self._cluster_options, TRIMARAN_PASSWORD="correct horse battery")
        self.ana.start()

    def wait_for_servers(self) -> dict[str, Any]:
        """Wait until every node is ready, as the manual asks between two restarts. Return the cluster's status."""

        def observe() -> dict[str, Any]:
            for server in self.servers:
                assert server.process.is_alive, server.process.output()
            return dict(
                orjson.loads(self.ana.run("cluster", "status", *self._cluster_options).stdout or "{}")
            )

        def is_ready(status: dict[str, Any]) -> bool:
            return bool(status.get("tolerates_one_failure")) and all(
                node["ready"] for node in status["nodes"]
            )

        return dict(wait_for("three ready trackers", observe, is_ready))

    def create_data(self) -> None:
        """Create one of everything that must survive an upgrade."""
        ana, ben, robot = self.members
        ana.answer("group", "create", "crew")
        ana.answer("group", "config", "crew", "public_links", "true")
        ana.answer("config", "link_listen", f"127.0.0.1:{free_ports(1)[0]}")
        ana.answer("replica", "add", "crew", self.replica)
        self.model = random_file(ana.directory / "model.bin", 300_000)
        ana.answer("share", self.model, "--group", "crew")
        self.link = ana.answer("link", "create", "crew/model.bin")["url"]

        ana.work.mkdir()
        random_file(ana.work / "large.bin", LARGE_FILE_BYTES)
        (ana.work / "plan.txt").write_text("first")
        (ana.work / "private.scratch").write_text("only for Ana")
        ana.answer("sync", "add", "crew/work", ana.work, "--exclude", "*.scratch")
        wait_for("the share", lambda: ana.run("log", "crew/work").returncode, lambda code: code == 0)
        ben.answer("join", "--name", "ben", TRIMARAN_INVITE=ana.answer("invite", "create", "crew")["link"])
        ben.answer("sync", "add", "crew/work", ben.work, "--quota", "5G")
        robot.start(TRIMARAN_KEY=ana.answer("key", "create", "crew", "--name", "robot")["key"])
        robot.answer("sync", "add", "crew/work", robot.work, "--mode", "mirror")
        self._cached_file = Path(robot.python(_READ_CACHED_FILE))

        ben.wait_for_file("plan.txt", "first")
        ben.answer("sync", "pause", "crew/work")
        (ben.work / "plan.txt").write_text("Ben's")
        (ana.work / "plan.txt").write_text("Ana's")
        robot.wait_for_file("plan.txt", "Ana's")
        ben.answer("sync", "resume", "crew/work")
        wait_for("the conflict copy", lambda: list(robot.work.glob("plan.conflict-*")))
        self.exchange_files()
        self._before = self._persistent_state()

    def exchange_files(self) -> None:
        """Transfer new files between the members in both directions, and wait until all are up to date."""
        self._exchanges += 1
        files = {}
        for author in (self.ana, self.ben):
            # The file has several chunks, so that every kind of request between peers is used.
            name, text = f"{author.directory.name}-{self._exchanges}.txt", os.urandom(150_000).hex()
            (author.directory / name).write_text(text)
            (author.directory / name).rename(author.work / name)
            files[name] = text
        for member in self.members:
            for name, text in files.items():
                member.wait_for_file(name, text)
        self.ana.answer(
            "rollout", "crew/work", "--wait", "--expect", "3", "--timeout", f"{WAIT_SECONDS_MAX:.0f}s"
        )
        # `rollout` counts a device that is offline for the trackers as not done, but does not need a swarm entry.
        wait_for(
            "three seeders",
            lambda: self.ben.answer("ls", "crew/work", "--peers")["seeders"],
            lambda count: count == 3,
        )

    def wait_for_mixed_swarm(self, upgraded: Member) -> None:
        """Wait until an upgraded member has had a swarm connection to one that is not upgraded yet, if there is any.

        A seeder's pieces arrive even without that connection, and a short download may end before its handshake.
        """
        earlier = {member.installation for member in self.members} - {upgraded.installation}
        if not earlier:
            return
        line = f"runs Trimaran {earlier.pop().version}"

        def has_connected() -> bool:
            # The log also has the connections from before the upgrade.
            if line in (upgraded.home / DAEMON_LOG).read_text().rpartition("the daemon of Trimaran")[2]:
                return True
            self.exchange_files()
            return False

        wait_for("a swarm connection between the releases", has_connected)

    def administer(self) -> None:
        """Send the trackers the requests of an admin's ordinary work."""
        ana, name = self.ana, f"note-{self._exchanges}"
        ana.answer("invite", "revoke", "crew", ana.answer("invite", "create", "crew")["id"])
        (ana.directory / name).write_text(name)
        ana.answer("share", name, "--group", "crew")
        self.ben.answer("get", f"crew/{name}")
        assert (self.ben.directory / name).read_text() == name
        ana.answer("rm", f"crew/{name}", "--yes")

    def check_data(self) -> None:
        """Assert that everything from `create_data` is still there, and works."""
        ana, ben, robot = self.members
        for name, value in self._persistent_state().items():
            assert value == self._before[name], (
                f"the upgrade has changed {name}: {self._before[name]} -> {value}"
            )
        assert not (ben.work / "private.scratch").exists()
        with urllib.request.urlopen(self.link, timeout=WAIT_SECONDS_MAX) as response:
            assert response.read() == self.model.read_bytes()
        assert Path(robot.python(_READ_CACHED_FILE)) == self._cached_file
        assert (
            ben.python("import trimaran; print(trimaran.open('crew/work@1/plan.txt').read().decode())")
            == "first"
        )
        exported = self.directory / f"exported-{self._exchanges}"
        ana.answer("replica", "export", self.replica, "work@1", "--output", exported)
        assert (exported / "plan.txt").read_text() == "first"
        for member in self.members:
            assert list(member.home.glob("crash-*")) == []
            assert "Traceback" not in "".join(log.read_text() for log in member.home.glob("*.log"))

    def _persistent_state(self) -> dict[str, object]:
        """Return what no upgrade may change. A file that is written again gets another inode."""
        ana = self.ana
        stored = [path for path in self.replica.rglob("objects/*") if path.stat().st_size == LARGE_FILE_BYTES]
        files = [*(member.work / "large.bin" for member in self.members), self._cached_file, *stored]
        folders = [member.folder() for member in self.members]
        return {
            "inodes": [path.stat().st_ino for path in files],
            "options": [[folder[option] for option in _FOLDER_OPTIONS] for folder in folders],
            "conflicts": [conflict["path"] for conflict in folders[1]["conflicts"]],
            "history": [version["manifest_id"] for version in ana.answer("log", "crew/work")[:2]],
            "members": [
                (row["user"], row["role"]) for row in ana.answer("member", "list", "crew")["members"]
            ],
            "keys": [key["name"] for key in ana.answer("key", "list", "crew")],
            "links": [link["url"] for link in ana.answer("link", "list")],
            "replicas": [(row["folder"], row["reason"]) for row in ana.answer("replica", "list")],
        }


@contextmanager
def running_team(directory: Path, installation: Installation, *, has_servers: bool) -> Iterator[Team]:
    """Yield a working team with all its data, and kill its processes afterwards."""
    team = Team(directory, installation)
    try:
        if has_servers:
            team.start_servers()
        else:
            team.ana.start("--name", "ana", "--base-port", str(free_base_port(1)))
        team.create_data()
        yield team
    finally:
        for member in team.members:
            kill_daemon(member.home)
        for server in team.servers:
            server.process.kill()


def upgrade_team(team: Team, installation: Installation, *, trackers_first: bool) -> None:
    """Upgrade one process at a time, and check that the team works in every mixed state."""
    trackers: list[Server | Member] = [*team.servers] or [team.ana]
    peers = [member for member in team.members if member not in trackers]
    for process in [*trackers, *peers] if trackers_first else [*peers, *trackers]:
        process.upgrade(installation)
        if team.servers:
            team.wait_for_servers()
        team.exchange_files()
        team.administer()
        if isinstance(process, Member):
            assert process.written_bytes() < LARGE_FILE_BYTES, "the daemon has downloaded a file again"
            team.wait_for_mixed_swarm(process)
    team.check_data()
