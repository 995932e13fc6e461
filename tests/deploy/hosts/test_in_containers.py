"""Runs the commands of the containers guide with real Docker and Podman."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from testkit.hosts.guides import commands, confirmed, renamed
from testkit.hosts.host import Host, wait_for
from testkit.hosts.user import RemoteUser

pytestmark = pytest.mark.timeout(3600)

NODES = ("n1", "n2", "n3")


def guide(heading: str, index: int = 0) -> str:
    return commands("containers", heading, index)


@dataclass
class Engine:
    """Docker or Podman on a host. Scripts are written for Docker, and translated as the guide says."""

    host: Host
    name: str

    def run(self, script: str, directory: str = "deploy/container") -> str:
        return self.host.run(self._translate(script), directory)

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        return self.host.attempt(self._translate(script), "deploy/container")

    def build_image(self) -> None:
        """Build the image from a local replacement of its base image, so that no registry is needed."""
        self.run("tar -rf /python.tar -C / wheels; docker import /python.tar python:3.14-slim")
        self.run(guide("Build the image"), ".")

    def container(self, node: str) -> str:
        return f"trimaran-{node}-1" if self.name == "docker" else f"trimaran_{node}_1"

    def pid(self, node: str) -> str:
        return self.attempt(
            f"docker inspect --format {{{{.State.Pid}}}} {self.container(node)}"
        ).stdout.strip()

    def lose_volumes(self, *nodes: str) -> None:
        """Delete the nodes' volumes, start the nodes with new ones, and assert that each fails with a clear error."""
        for node in nodes:
            self.run(f"docker rm --force {self.container(node)}; docker volume rm trimaran_{node}")
        self.run("docker compose up -d")
        for node in nodes:
            logs = f"docker logs {self.container(node)}"
            wait_for(
                lambda logs=logs: "cluster remove NODE" in self.attempt(logs).stdout, f"the error of {node}"
            )
            volume = f"docker volume inspect --format {{{{.Mountpoint}}}} trimaran_{node}"
            self.run(f'test ! -e "$({volume})/node"')

    def _translate(self, script: str) -> str:
        if self.name == "docker":
            return script
        return script.replace("docker compose", "podman-compose").replace("docker", "podman")


@pytest.mark.parametrize(("name", "boot_unit"), [("docker", "docker"), ("podman", "podman-restart")])
def test_compose_lifecycle(boot_host: Callable[[int], Host], name: str, boot_unit: str) -> None:
    host = boot_host(1)
    engine = Engine(host, name)
    engine.build_image()
    without_host = engine.attempt("docker compose up -d")
    assert without_host.returncode != 0
    assert "set it in .env" in without_host.stdout

    create, add_other_nodes, invite_user = (guide("Create the cluster", index) for index in range(3))
    engine.run(create + add_other_nodes + invite_user)
    ana = RemoteUser([f"host1:{port}" for port in (7000, 7001, 7002)], host.path("deploy/container/ca.pem"))
    ana.wait_for_nodes()
    ana.register(host.path("deploy/container/account.invite").read_text())
    ana.check_cluster()
    assert "already is a node's data folder" in engine.attempt(create).stdout

    killed = engine.pid("n1")
    host.run(f"kill -KILL {killed}")
    wait_for(lambda: engine.pid("n1") not in (killed, "0"), "a new process")
    ana.check_cluster()

    host.run(f"systemctl enable {boot_unit}")
    host.crash()
    host.boot()
    ana.check_cluster()

    for node, survivor in zip(NODES, NODES[1:] + NODES[:1], strict=True):
        engine.lose_volumes(node)
        replace, add_operator = (
            renamed(guide("Replace a lost volume", index), {"n1": node, "n2": survivor}) for index in range(2)
        )
        if node == "n3":
            without_removal = "\n".join(line for line in replace.splitlines() if "cluster remove" not in line)
            assert "trimaran cluster remove n3" in engine.attempt(without_removal).stdout
        engine.run(confirmed(replace))
        ana.check_cluster()
        engine.run(add_operator)

    backup = guide("Back up")
    engine.run(backup)
    groups_in_snapshot = list(ana.groups)

    ana.check_cluster()
    engine.lose_volumes("n1", "n2")
    engine.run(confirmed(guide("Restore", 1)) + renamed(add_other_nodes, {"n1": "n3", "n3": "n1"}))
    ana.check_cluster()

    export_passphrase = backup.splitlines()[0]
    engine.run(f"{export_passphrase}\n{confirmed(guide('Restore'))}{add_other_nodes}")
    ana.groups = groups_in_snapshot
    ana.check_cluster()
