"""A remote user who checks that a deployed cluster is healthy, accepts writes, and keeps them."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from pathlib import Path

from testkit.cli_users import Person
from testkit.hosts.host import wait_for

PASSWORD = "a long password"


class RemoteUser:
    """The user `ana`, on a device outside the hosts. Her writes are groups, which `groups` lists in order."""

    def __init__(self, trackers: list[str], ca: Path) -> None:
        self.directory = Path(tempfile.mkdtemp(dir=os.environ["HOSTS_SANDBOX"]))
        variables = {
            "TRIMARAN_TRACKERS": ",".join(trackers),
            "TRIMARAN_CA": str(shutil.copy(ca, self.directory)),
            "TRIMARAN_PASSWORD": PASSWORD,
        }
        self.cli = Person(self.directory / "home", variables=variables)
        self.groups: list[str] = []

    def register(self, invite: str) -> None:
        self.cli.answer("register", "ana", "--invite", invite.strip())

    def wait_for_nodes(self, count: int = 3) -> None:
        """Wait until the cluster has exactly this many nodes, and she sees all of them ready."""

        def are_ready() -> bool:
            done = self.cli.run("cluster", "status", "--json")
            if done.returncode:
                return False
            return [node["ready"] for node in json.loads(done.stdout)["nodes"]] == [True] * count

        try:
            wait_for(are_ready, f"{count} ready nodes")
        finally:
            print(self.cli.run("cluster", "status").stdout)

    def check_cluster(self, nodes: int = 3) -> None:
        """Assert that the cluster becomes healthy and has all earlier writes, and add a write."""
        self.wait_for_nodes(nodes)
        self.cli.answer("login", "ana")  # The guides allow a lost node or a restore to require this.
        assert sorted(group["name"] for group in self.cli.answer("group", "list")) == self.groups
        self.groups.append(f"group-{len(self.groups):02}")
        self.cli.answer("group", "create", self.groups[-1])
