"""Three tracker nodes that a test can stop, kill, copy and restore individually."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rig import PASSWORD, Done, Person, Process, run, wait_for

from cluster.node.local_cluster import prepare
from testkit.network.ports import free_base_port

IDS = ("n1", "n2", "n3")


@dataclass
class Nodes:
    data: Path
    port: int
    running: dict[str, Process] = field(default_factory=dict)

    @classmethod
    def create(cls, data: Path) -> Nodes:
        """Create the folders of three nodes. None of them runs yet."""
        port = free_base_port(3)
        prepare(data, 3, port, environment={})
        return cls(data, port)

    def url(self, node_id: str) -> str:
        return f"https://127.0.0.1:{self.port + int(node_id[1:]) - 1}"

    def folder(self, node_id: str) -> Path:
        return self.data / node_id

    @property
    def options(self) -> dict[str, str]:
        return {
            "TRIMARAN_TRACKERS": ",".join(self.url(node_id) for node_id in IDS),
            "TRIMARAN_CA": str(self.data / "ca.pem"),
            "TRIMARAN_HOME": str(self.data / "operator-home"),
        }

    def start(self, *node_ids: str) -> None:
        for node_id in node_ids:
            argv = ["tracker", "run", "--data-dir", str(self.folder(node_id))]
            self.running[node_id] = Process(argv, {})

    def stop(self, *node_ids: str) -> None:
        for node_id in node_ids:
            assert self.running.pop(node_id).stop() == 0

    def kill(self, *node_ids: str) -> None:
        for node_id in node_ids:
            self.running.pop(node_id).kill()

    def run(self, *argv: str, **environment: str) -> Done:
        return run(*argv, environment=self.options | environment)

    def ok(self, *argv: str, **environment: str) -> Any:
        done = self.run(*argv, **environment)
        assert done.code == 0, (argv, done)
        return done.json

    def status(self, node_id: str) -> dict[str, Any]:
        done = self.run("cluster", "status", TRIMARAN_TRACKERS=self.url(node_id))
        return dict(done.json) if done.out else {}

    def wait_for_quorum(self, *node_ids: str) -> None:
        for node_id in node_ids:
            wait_for(lambda node_id=node_id: self.status(node_id).get("quorum"), f"a quorum at {node_id}")

    def person(self, name: str) -> Person:
        """Register a user with a new home, and return it logged in."""
        person = Person(self.options, self.data / f"home-of-{name}", name)
        person.ok("register", name)
        return person

    def can_sign_in(self, name: str, node_id: str) -> bool:
        done = run(
            "login",
            name,
            environment=self.options
            | {
                "TRIMARAN_TRACKERS": self.url(node_id),
                "TRIMARAN_HOME": str(self.data / "another-home" / name / node_id),
                "TRIMARAN_PASSWORD": PASSWORD,
            },
        )
        return done.code == 0


@contextmanager
def three_nodes(data: Path) -> Iterator[Nodes]:
    """Yield three running nodes with a quorum."""
    nodes = Nodes.create(data)
    try:
        nodes.start(*IDS)
        nodes.wait_for_quorum("n1")
        yield nodes
    finally:
        nodes.kill(*nodes.running)
