"""A synced folder across new versions, a restart, a conflict and the removal of its user."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from testkit.cli_users import Person
from testkit.files import arrives, read, write
from testkit.network.ports import free_ports
from testkit.waiting import until
from trimaran.reports import OPTION_FLAGS


# CI covers these steps without the CLI in tests/peer/sync/.
@pytest.mark.long
async def test_synced_folder_survives_updates_restarts_and_removal(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    notes, film, crew = tmp_path / "notes.txt", tmp_path / "film.mkv", tmp_path / "crew"

    def share(path: Path, content: bytes) -> None:
        path.write_bytes(content)
        ana.answer("share", str(path), "--group", "followed", "--replace")

    share(notes, b"first")
    link = ana.answer("invite", "create", "followed", "--uses", "2", "--no-ask")["link"]
    ben = person("ben")
    (port,) = free_ports(1)
    ben.home.mkdir()
    (ben.home / "config.toml").write_text(f'listen = "127.0.0.1:{port}"\n')
    ben.answer("join", link, "--name", "ben")
    ben.answer("sync", "add", "followed", str(crew), "--mode", "receive-only", "--exclude", "*.iso")

    async def reported(is_right: Callable[[dict[str, Any]], bool]) -> None:
        async def is_reported() -> bool:
            return is_right(ben.answer("sync", "list")[0])

        await until(is_reported, 30.0, "the report is right")

    await reported(lambda report: report["present"] == 1)

    # Each version is published while the previous one is still downloading, and the daemon restarts in between.
    ben.answer("config", "limit_download", "200K")
    old, new = os.urandom(8 << 20), os.urandom(8 << 20)
    share(film, old)
    await reported(lambda report: report["pending"] == 1)
    share(film, os.urandom(8 << 20))
    await reported(lambda report: report["pending"] == 1)
    ben.answer("stop")
    share(film, new)
    (crew / "notes.txt").write_text("mine")
    share(notes, b"second")
    ben.answer("start")
    ben.answer("config", "limit_download", "0")
    await reported(lambda report: (report["present"], len(report["conflicts"])) == (2, 1))
    (conflict_copy,) = crew.glob("notes.conflict-*.txt")
    assert conflict_copy.read_text() == "mine"
    assert (crew / "film.mkv").read_bytes() == new
    assert (crew / "notes.txt").read_text() == "second"

    ana.answer("member", "remove", "followed", "ben")
    await reported(lambda report: "no longer a member" in report["reason"])
    assert {path.name for path in crew.iterdir()} == {
        ".trimaran",
        "film.mkv",
        "notes.txt",
        conflict_copy.name,
    }

    ben.answer("sync", "remove", "followed")
    assert ben.answer("sync", "list") == []
    assert {path.name for path in crew.iterdir()} == {
        ".trimaran",
        "film.mkv",
        "notes.txt",
        conflict_copy.name,
    }


def test_a_command_without_options_changes_none(ana: Person, tmp_path: Path) -> None:
    ana.answer("group", "create", "options")
    receiving = (
        "--include=a --max-size=1G --quota=2G --from-now --exec=true --check=true --allow-unsafe=b --tag=v"
    )
    publishing = (
        "--exclude=c --allow-secret=d --allow-mass-deletion --dereference --busy-timeout=5s --git=sync"
    )
    assert all(f"--{flag}" in receiving + publishing for flag in OPTION_FLAGS.values())
    for mode, options in (("mirror", receiving.split()), ("send-only", publishing.split())):
        command = "sync", "add", f"options/{mode}", str(write(tmp_path / mode))
        assert ana.answer(*command, "--mode", mode, *options)["changes"] == [
            f"Set {flag}" for flag in options
        ]
        assert ana.answer(*command)["changes"] == []


@pytest.mark.smoke
async def test_two_daemons_sync_both_ways_through_a_change_of_options_and_a_move(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    anas, bens = write(tmp_path / "anas", brief="first", draft="draft", logo="logo"), tmp_path / "bens"
    ana.answer("group", "create", "studio")
    ben = person("bea")
    ben.answer("config", "listen", "127.0.0.1:0")
    ben.answer("join", ana.answer("invite", "create", "studio", "--no-ask")["link"], "--name", "bea")
    ana.answer("sync", "add", "studio/campaign", str(anas))
    ben.answer("sync", "add", "studio/campaign", str(bens), "--exclude", "*.private", "--max-size", "2G")
    await arrives(bens / "brief", "first")

    report = ben.answer("sync", "add", "studio/campaign", "--quota", "50G", "--reset", "max-size")
    assert report["changes"] == ["Removed --max-size=2G", "Set --quota=50G"]
    bens = tmp_path / "work/campaign"
    ben.answer("sync", "move", "studio/campaign", str(bens))
    write(bens, {"notes.private": "private", "brief": "edited"})
    write(anas, draft=None, budget="budget")
    expected = {"brief": b"edited", "budget": b"budget", "logo": b"logo"}
    await until(lambda: read(anas) == expected and read(bens) == expected | {"notes.private": b"private"})
