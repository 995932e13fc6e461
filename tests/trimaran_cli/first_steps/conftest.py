"""`ana`, who has started a peer and a tracker of her own, and homes for others."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from testkit.people import Person
from testkit.ports import free_base_port, free_ports


@pytest.fixture(scope="module")
def person(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Person]]:
    """Make people. Their background peers are stopped at the end."""
    people: list[Person] = []

    def make(name: str) -> Person:
        home: Path = tmp_path_factory.mktemp(name) / "home"
        people.append(Person(home))
        return people[-1]

    yield make
    for each in reversed(people):
        each.run("stop")


@pytest.fixture(scope="module")
def ana(person: Callable[[str], Person]) -> Person:
    ana = person("ana")
    (port,) = free_ports(1)
    ana.answer("start", "--name", "ana", "--listen", f"0.0.0.0:{port}", "--base-port", str(free_base_port(1)))
    return ana
