"""Keepers as people use them: each hint of `status` is followed, until the group can lose a computer, and then does."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.people import Person
from testkit.ports import free_base_port, free_ports
from testkit.processes import wait_until


def safety(person: Person) -> str:
    return str(person.answer("status")["safety"][0]["sentence"])


def follow_hint(person: Person, sentence: str) -> None:
    done = person.run(*shlex.split(sentence.rpartition(": trimaran ")[2]))
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_three_computers_can_lose_any_one(person: Callable[[str], Person], tmp_path: Path) -> None:
    ana, ben, cho = people = [person(name) for name in ("ana", "ben", "cho")]
    for each, name, port in zip(people, ("ana", "ben", "cho"), free_ports(3), strict=True):
        each.variables = {"TRIMARAN_MACHINE": f"{name}s", "HOME": str(tmp_path / name)}
        each.home.mkdir()
        (each.home / "config.toml").write_text(
            f'listen = "0.0.0.0:{port}"\nbase_port = {free_base_port(1)}\n'
        )
    film = tmp_path / "film.mkv"
    film.write_bytes(content := os.urandom(1 << 20))
    ana.answer("start", "--name", "ana")
    assert ana.refusal("share", str(film), "-g", "crew", "--wait")[0] == 5
    ana.answer("share", str(film), "-g", "crew")
    assert "the last copy of film.mkv" in ana.on_terminal("unshare", "crew/film.mkv", typed="n\n")
    assert "the last copy of film.mkv" in ana.on_terminal("group", "leave", "crew", typed="n\n")
    computer = ana.answer("peer", "list")[0]["peer_id"]
    assert "the last copy of film.mkv" in ana.on_terminal("peer", "remove", computer, typed="n\n")

    link = ana.answer("invite", "crew", "--uses", "2", "--no-ask")["link"]
    assert "trimaran keep crew" in ben.run("join", link, "--name", "ben").stderr
    follow_hint(ben, safety(ana))  # keep
    follow_hint(ana, safety(ana))  # accept
    wait_until(lambda: "needs three" in safety(ana), 60, "a second copy")
    ben.answer("join", ana.answer("invite", "--tracker")["link"])
    cho.answer("join", link, "--name", "cho")
    ana.answer("group", "promote", "crew", "cho")
    assert "crew is kept in" in cho.on_terminal(
        "join", ana.answer("invite", "--tracker")["link"], typed="y\n"
    )
    assert "You can switch this computer off." in ana.run("share", str(film), "--wait").stdout
    wait_until(lambda: safety(ana) == "crew can lose any one computer.", 60, "three trackers")

    ana.answer("stop")
    shutil.rmtree(ana.home)
    film.unlink()
    assert "3 (2 online)" in ben.run("files").stdout
    assert "ana/anas: off since" in ben.run("info", "crew/film.mkv").stdout
    assert (
        Path(ben.answer("get", "crew/film.mkv", "-o", str(tmp_path / "got"))["path"]).read_bytes() == content
    )
    assert "cannot lose a computer" in safety(ben)
