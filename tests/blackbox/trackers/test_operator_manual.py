"""Runs the commands of the operator's manual verbatim, through the whole lifecycle of a cluster.

Each host is simulated by a directory and two ports, and `systemctl` by starting a process.
`make test-deploy` runs some of the same commands under real systemd.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
from pathlib import Path
from typing import Any

import pytest
from rig import Person, Process, run, wait_for

from testkit.network.ports import free_base_port

pytestmark = pytest.mark.slow

PAGES = Path(__file__).parents[3] / "docs" / "guides"


class Operator:
    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, free_base_port(4)
        self.host = "host1"
        self.nodes: dict[str, Process] = {}
        self._exported: dict[str, str] = {}

    @property
    def _environment(self) -> dict[str, str]:
        return self._exported | {"TRIMARAN_HOME": str(self.folder / self.host / "home")}

    def follow(self, page: str, heading: str, host: str = "") -> None:
        """Run the first block of commands below a heading."""
        self.host = host or self.host
        section = (PAGES / page).read_text(encoding="utf-8").split(f"\n## {heading}\n")[1]
        for line in section.split("```sh\n")[1].split("```")[0].splitlines():
            if line.startswith("# on host"):
                self.host = line.removeprefix("# on ")
            elif not line.startswith("#"):
                self._type(line)

    def result_of(self, *argv: str) -> Any:
        done = run(*argv, environment=self._environment)
        assert done.code == 0, done
        return done.json

    def _type(self, line: str) -> None:
        line = re.sub(r"^sudo .*? (?=trimaran (cluster|invite|tracker) )", "", line)
        line = re.sub(r"--join -(.*) < (\S+)", r"--join \2\1", line)
        if line.startswith("systemctl"):
            self.stop(self.host)
            line = "trimaran tracker run --data-dir /var/lib/trimaran"
        line = re.sub(
            r"host(\d):(\d+)", lambda m: f"localhost:{self.port + int(m[1]) - 1 + int(m[2]) - 7000}", line
        )
        line = re.sub(r"\w+\.(invite|json)", lambda m: str(self.folder / m[0]), line)
        line = line.replace("/var/lib/trimaran-snapshots", str(self.folder / "snapshots"))
        line = line.replace("/var/lib/trimaran", str(self.folder / self.host / "data"))
        command, _, output = line.partition(" > ")
        program, *argv = shlex.split(command, comments=True)
        if program == "export":
            self._exported.update([argv[0].split("=", 1)])
        elif argv[:2] == ["tracker", "run"]:
            self.nodes[self.host] = Process(argv, self._environment)
            wait_for(self._are_all_ready, "all nodes are ready")
        else:
            if argv[:2] == ["tracker", "restore"]:
                argv.append("--yes")  # The reader confirms the access list on a terminal.
            done = run(*argv, environment=self._environment, as_json=False)
            documented = re.search(r"# exits with (\d)", line)
            assert done.code == (int(documented[1]) if documented else 0), (line, done)
            if output:
                Path(output).write_text(done.out)

    def _are_all_ready(self) -> bool:
        nodes = run("cluster", "status", environment=self._environment).json["nodes"]
        return sum(node["ready"] for node in nodes) == len(self.nodes)

    def stop(self, host: str) -> None:
        if host in self.nodes:
            assert self.nodes.pop(host).stop() == 0

    def lose(self, *hosts: str) -> None:
        for host in hosts:
            self.nodes.pop(host).kill()
            shutil.rmtree(self.folder / host)


def test_cluster_lifecycle(tmp_path: Path) -> None:
    operator = Operator(tmp_path)
    try:
        operator.follow("cluster.md", "Create a cluster on servers")
        operator.host = "host1"
        ana, ben = (Person({}, tmp_path / name, name) for name in ("ana", "ben"))
        for person in (ana, ben):
            person.ok(
                "register",
                person.name,
                "--invite",
                operator.result_of("invite", "create", "--account")["link"],
                "--trackers",
                f"localhost:{operator.port}",
                "--ca",
                str(tmp_path / "host1/data/ca.pem"),
            )
        ben.ok("group", "create", "crew")
        ana.ok("group", "join", "crew")
        ben.ok("member", "accept", "crew", "ana")

        operator.lose("host1")
        operator.follow("cluster.md", "Replace a node")
        operator.follow("cluster.md", "Rotate the CA", "host2")
        for host in list(operator.nodes):
            operator.follow("cluster.md", "Restart or upgrade", host)
        operator.follow("cluster.md", "Set quotas", "host2")
        operator.follow("backup.md", "Take snapshots")

        operator.lose(*operator.nodes)
        operator.follow("backup.md", "Restore from a snapshot", "host1")
        operator.stop("host1")
        operator.follow("backup.md", "Restore from a surviving node")
        operator.follow("cluster.md", "Manage users")

        exported = json.loads((tmp_path / "ben.json").read_text())
        assert exported["user"]["groups"] == {"crew": "owner"}
        assert [(entry["group"], entry["action"]) for entry in exported["logs"]] == [
            ("crew", "create"),
            ("crew", "accept"),
        ]
        ana.ok("login", "ana")  # The lost first node had signed her session.
        assert [(group["owner"], group["members"]) for group in ana.ok("group", "list")] == [("ana", 1)]
        assert "transfer" in [entry["action"] for entry in ana.ok("group", "log", "crew")]
        assert ana.run("group", "create", "second").error["code"] == "over-limit"
        ben.rejected(4, "login", "ben")
    finally:
        operator.lose(*operator.nodes)
