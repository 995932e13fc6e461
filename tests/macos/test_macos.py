"""Run Trimaran on Linux with only the system calls that macOS has. `missing_calls` removes the others."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.cli_users import ROOT, Person, install_startup_code
from testkit.files import paths_below
from testkit.network.ports import free_base_port, free_ports

MIB = 1 << 20


@pytest.fixture
def people(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Person]]:
    """Ana and Ben. Their home paths exceed the length limit of a Unix socket address."""
    monkeypatch.setenv("TEST_MACOS_CALLS", str(tmp_path / "calls"))
    variables = install_startup_code(
        tmp_path, (ROOT / "tests/macos/missing_calls/sitecustomize.py").read_text()
    )
    people = []
    for name in ("ana", "ben"):
        home = tmp_path / ("long" * 30) / name
        home.mkdir(parents=True)
        (port,) = free_ports(1)
        (home / "config.toml").write_text(f'listen = "0.0.0.0:{port}"\n')
        people.append(Person(home, variables=variables))
    yield people
    for person in reversed(people):
        person.run("stop")


def read_tree(folder: Path) -> dict[str, bytes | None]:
    return {
        str(path.relative_to(folder)): path.read_bytes() if path.is_file() else None
        for path in paths_below(folder)
    }


@pytest.mark.slow
def test_a_folder_and_its_new_version_reach_another_peer(people: list[Person], tmp_path: Path) -> None:
    ana, ben = people
    album = tmp_path / "album"
    (album / "empty").mkdir(parents=True)
    (album / "film").write_bytes(os.urandom(5 * MIB))
    for number in range(70):
        (album / f"{number}.jpg").write_bytes(os.urandom(1000))
    (tmp_path / "song").write_bytes(os.urandom(3 * MIB))

    ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
    ana.answer("share", str(album), "--group", "crew")
    ana.answer("share", str(tmp_path / "song"), "--group", "crew")
    ben.answer("join", ana.answer("invite", "create", "crew", "--no-ask")["link"], "--name", "ben")
    ben.answer("get", "crew/song", "-o", str(tmp_path / "got"))
    ben.answer("get", "crew/album", "-o", str(tmp_path / "got"))
    assert (tmp_path / "got/song").read_bytes() == (tmp_path / "song").read_bytes()
    assert read_tree(tmp_path / "got/album") == read_tree(album)

    with (album / "film").open("ab") as film:
        film.write(b"the end")
    ana.answer("share", str(album), "--group", "crew", "--replace")
    got = ben.answer("get", "crew/album", "-o", str(tmp_path / "got"), "--replace")
    assert read_tree(tmp_path / "got/album") == read_tree(album)
    assert got["reused_bytes"] >= 4 * MIB
    assert set((tmp_path / "calls").read_text().split()) == {"F_FULLFSYNC", "RENAME_EXCL", "RENAME_SWAP"}
