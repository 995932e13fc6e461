"""What the commands and the log say when a folder publishes again."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from testkit.cli_users import Person
from testkit.files import read, write
from testkit.network.ports import free_base_port
from testkit.processes import wait_until
from testkit.waiting import HANG_SECONDS

FILES = {f"{project}/{number}": f"{project} {number}" for project in "abc" for number in range(60)}
Team = tuple[Person, Person, Path, Path]


@pytest.fixture
def team(tmp_path: Path) -> Team:
    ana, ben = Person(tmp_path / "ana"), Person(tmp_path / "ben")
    anas, bens = (
        write(tmp_path / "anas", FILES | {f"d/{n}": f"d {n}" for n in range(100)}),
        write(tmp_path / "bens"),
    )
    ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
    ana.answer("group", "create", "crew")
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
    ana.answer("sync", "add", "crew/work", str(anas))
    ben.answer("sync", "add", "crew/work", str(bens))
    wait_until(lambda: read(bens) == read(anas), HANG_SECONDS, "the first sync")
    return ana, ben, anas, bens


def test_sync_add_deletes_only_what_it_has_named(team: Team) -> None:
    ana, ben, anas, bens = team
    for options, typed in ((["--yes"], ""), ([], "n\n"), ([], "y\n")):
        ben.answer("sync", "remove", "crew/work")
        for project in "ab":
            shutil.rmtree(bens / project)
        output = ben.on_terminal("sync", "add", "crew/work", str(bens), *options, typed=typed)
        assert ("that the group has: a, b" in output) == bool(typed), output
        wait_until(lambda: read(bens) == read(anas), HANG_SECONDS, "both folders agree")
        assert (anas / "a/0").exists() == (typed != "y\n")

    notice = "ben deleted 120 files from crew/work, in 'a', 'b'."
    wait_until(lambda: notice in " ".join(ana.run("status").stdout.split()), HANG_SECONDS, "the notice")
    (deletion,) = ana.answer("sync", "list")[0]["deletions"]
    ana.answer(*deletion["restore_command"].split()[1:])
    wait_until(lambda: FILES.keys() <= read(bens).keys(), HANG_SECONDS, "the restored files")
    log = (ben.home / "peer.log").read_text()
    assert log.count("has removed the two-way folder") == 3 and log.count("has added the two-way folder") == 4
    assert "more in 'bens' (by directory: " in log and "'b': 60" in log


def test_join_says_that_a_folder_resumes(team: Team) -> None:
    ana, ben, _, bens = team
    ana.answer("member", "remove", "crew", "ben", "--yes")
    log = ben.home / "peer.log"
    wait_until(lambda: "access to group crew has ended" in log.read_text(), HANG_SECONDS, "the removal")
    write(bens, offer="private")
    joined = ben.run("join", ana.answer("invite", "create", "crew")["link"]).stdout
    assert "Syncing resumes in" in joined and "sync add" not in joined
    wait_until(
        lambda: "could not share changes" in ben.run("sync", "list").stdout, HANG_SECONDS, "the question"
    )
    assert "access to group crew has returned" in log.read_text()
