"""Irreversible commands ask for confirmation on a terminal."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.cli_users import Person
from testkit.files import write
from trimaran_cli.cli.main import dispatch


def groups_of(person: Person) -> set[str]:
    return {group["name"] for group in person.answer("group", "list")}


@pytest.mark.parametrize(
    "command",
    [
        "group delete crew",
        "group leave crew",
        "member role crew ben owner",
        "group config crew public_links false",
        "rm crew/film",
        "restore crew/film --orphaned",
        "transfer cancel crew/film",
        "unshare crew",
        "device remove abc",
        "cluster remove n2",
        "cluster user delete ben",
        "cluster operator revoke ben",
        "cluster user reset ben --set-password",
        "cluster rotate-ca",
        "tracker restore .",
    ],
)
@pytest.mark.usefixtures("forked_daemons")
def test_only_the_yes_flag_skips_the_confirmation(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TRIMARAN_YES", "1")
    monkeypatch.setenv("TRIMARAN_NEW_PASSWORD", "correct horse battery")
    (tmp_path / "cluster.json").touch()  # `tracker restore` looks for this file.
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("sys.stdin.readline", lambda: "\n")
    words = [*command.split(), "--home", str(tmp_path), "--json"]
    assert dispatch(words) == 2
    assert '[y/N] {"error":{"code":"declined"' in capsys.readouterr().err
    dispatch([*words, "--yes"])  # The command fails later, because there is no cluster.
    said = capsys.readouterr().err
    assert "[y/N]" not in said
    assert "--yes" not in said


@pytest.mark.parametrize(
    "command", ["rm crew", "transfer cancel crew", "tracker restore", "tracker restore nowhere"]
)
def test_invalid_command_fails_without_prompting(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("sys.stdin.readline", lambda: "\n")
    assert dispatch([*command.split(), "--home", str(tmp_path)]) == 2
    assert "[y/N]" not in capsys.readouterr().err


def test_deleting_a_group_needs_confirmation_and_a_typo_creates_none(ana: Person, tmp_path: Path) -> None:
    (note := tmp_path / "note").write_text("hello")
    # The first group cannot be a typo.
    assert "[y/N]" not in ana.on_terminal("share", str(note), "-g", "crew")
    assert "Did you mean crew?" in ana.on_terminal("share", str(note), "-g", "crwe", typed="y\n")
    assert "Nothing was done" in ana.on_terminal("group", "delete", "crew", typed="\n")
    assert ana.rejection("share", "typo", "-g", "family")[0] == 3
    assert groups_of(ana) == {"crew"}
    ana.answer("group", "create", "family")
    ana.on_terminal("group", "delete", "crew", typed="yes\n")
    assert groups_of(ana) == {"family"}


def test_leaving_names_the_new_owner_and_removes_the_transfers(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    (note := tmp_path / "note").write_text("hello")
    ana.answer("group", "create", "rowers")
    ana.answer("share", str(note), "-g", "rowers")
    ben = person("ben")
    ben.answer("join", ana.answer("invite", "create", "rowers")["link"], "--name", "ben")
    copy = Path(ben.answer("get", "rowers/note")["path"])
    ana.answer("sync", "add", "rowers", str(tmp_path / "rowers"))

    shown = ana.on_terminal("group", "leave", "rowers", typed="y\n")
    assert "rowers" not in [
        row["group"] for row in ana.answer("transfer", "list") + ana.answer("sync", "list")
    ]
    assert "ben will become the owner" in shown
    assert "Its owner is ben" in shown

    ben.answer("stop")
    assert "was deleted" in ben.run("group", "leave", "rowers").stdout
    assert ben.answer("transfer", "list") == []
    assert note.read_text() == copy.read_text() == "hello"


def test_sync_add_finds_that_the_group_is_missing_before_it_asks(ana: Person, tmp_path: Path) -> None:
    (tmp_path / "note").write_text("hello")
    said = ana.on_terminal("sync", "add", "nowhere/notes", str(tmp_path), typed="n\n")
    assert "[y/N]" not in said and "nowhere" in said


def test_sync_add_names_every_file_that_it_will_publish(ana: Person, tmp_path: Path) -> None:
    pages = [f"pages/{number:02}" for number in range(30)]
    others = (".git/HEAD", ".env", "salaries.csv", "odd\x1b[2Jname")
    folder = write(tmp_path / "book", {path: path for path in (*pages, *others)})
    ana.answer("group", "create", "writers")
    command = (
        "sync",
        "add",
        "writers/book",
        str(folder),
        f"--exclude={folder}/salaries.csv",
        "--exclude=odd*",
    )

    def named(output: str) -> list[str]:
        return re.findall(r"^  (\S+)\r$", output.partition("[y/N]")[0], re.MULTILINE)

    for options in ((), ("--quiet",), ("--foreground",), ("--mode=send-only",)):
        shown = ana.on_terminal(*command, *options, typed="n\n")
        assert named(shown) == pages and "Publish 30 files to the members of writers?" in shown
        assert (f"{folder} is a Git working tree" in shown) == ("--mode=send-only" not in options)
    assert "\x1b[2J" not in ana.on_terminal(*command[:-1], typed="n\n")
    assert not ana.answer("ls", "writers")

    ana.on_terminal(*command, typed="y\n")
    assert ana.run("cat", "writers/book/pages/29").stdout == "pages/29"
    ana.answer("sync", "remove", "writers/book")
    assert "[y/N]" not in ana.on_terminal(*command[:4], typed="n\n")
    ana.answer("sync", "remove", "writers/book")
    write(folder, {"pages/07": "edited", "notes/pay": "added"})
    assert named(ana.on_terminal(*command[:4], typed="n\n")) == ["notes/pay", "pages/07"]


def test_emptying_the_trash_or_the_cache_names_the_last_copies(ana: Person, tmp_path: Path) -> None:
    (note := tmp_path / "note").write_text("first")
    ana.answer("group", "create", "archive")
    ana.answer("share", str(note), "-g", "archive")
    ana.answer("get", "archive/note", "-o", str(tmp_path / "copy"))
    ana.answer("cache", "path", "archive/note")
    note.write_text("second")
    ana.answer("share", str(note), "-g", "archive", "--replace")
    ana.answer("get", "archive/note", "-o", str(tmp_path / "copy"), "--replace")

    shown = ana.on_terminal("trash", "empty", typed="n\n")
    assert f"the last copy of {tmp_path}/copy/note (version 1)" in shown and "Nothing was done" in shown
    shown = ana.on_terminal("cache", "clear", "--in-use", typed="n\n")
    assert "the last copy of archive/note@1" in shown and "Nothing was done" in shown
    # A script is not asked.
    assert len(ana.answer("trash", "empty")) == len(ana.answer("cache", "clear", "--in-use")) == 1

    assert "last copy of note (version 1)" in ana.rejection("unshare", "archive/note")[1]
    ana.answer("unshare", "archive/note", "--yes")
