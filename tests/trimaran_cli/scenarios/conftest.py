"""Fixtures: `ana`, who runs a daemon with its own tracker, and a factory for other users' homes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from testkit.cli_users import Person
from testkit.forked_cli import launch_from_fork_server
from testkit.network.ports import free_base_port, free_ports


@pytest.fixture(scope="module")
def person(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Person]]:
    """Yield a factory for users with empty homes. Their daemons are stopped afterwards."""
    people: list[Person] = []

    def make(name: str) -> Person:
        home: Path = tmp_path_factory.mktemp(name) / "home"
        people.append(Person(home))
        return people[-1]

    yield make
    for user in reversed(people):
        user.run("stop")


@pytest.fixture(scope="module")
def ana(person: Callable[[str], Person]) -> Person:
    ana = person("ana")
    (port,) = free_ports(1)
    ana.answer("start", "--name", "ana", "--listen", f"0.0.0.0:{port}", "--base-port", str(free_base_port(1)))
    return ana


@pytest.fixture
def forked_daemons(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the daemons of commands that run in the test process."""
    monkeypatch.setattr("trimaran.daemon.lifecycle._launch", launch_from_fork_server)
