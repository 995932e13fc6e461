"""The default log of real daemons says why each file has changed, and stays small."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import pytest

import trimaran
from cluster.node.config import LOG_LEVELS
from peer.daemon.log import ROUTINE_LINES_AT_ONCE, ROUTINE_LINES_PER_SECOND
from testkit.cli_users import Person
from testkit.files import write
from testkit.network.ports import free_base_port
from testkit.processes import wait_until
from trimaran import __version__

Team = tuple[Person, Person]
WAIT_SECONDS_MAX = 300


@pytest.fixture
def team(tmp_path: Path) -> Team:
    """Ana, who has the tracker, and Ben. Both sync `crew/work` in the directory `work` beside their homes."""
    ana, ben = Person(tmp_path / "ana/home"), Person(tmp_path / "ben/home")
    old = "old " * 100_000  # Peers exchange their releases only for a download of several pieces.
    write(work_of(ana), {"plan.txt": "first", "old.txt": old, "notes.txt": "first", "draft.txt": "draft"})
    ben.home.parent.mkdir()
    ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
    ana.answer("group", "create", "crew")
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
    ana.answer("sync", "add", "crew/work", str(work_of(ana)))
    line_with(ana, "published crew/work@1 because of local changes")
    ben.answer("sync", "add", "crew/work", str(work_of(ben)))
    line_with(ben, "synced crew/work@1")
    return ana, ben


def work_of(person: Person) -> Path:
    return person.home.with_name("work")


def log_of(person: Person) -> str:
    return (person.home / "peer.log").read_text()


def until(condition: Callable[[], object], what: str) -> None:
    wait_until(lambda: bool(condition()), WAIT_SECONDS_MAX, what)


def line_with(person: Person, *parts: str) -> None:
    """Wait for a line of the log that has all of these parts."""
    until(
        lambda: any(all(part in line for part in parts) for line in log_of(person).splitlines()),
        f"a line with {parts} in {person.home}",
    )


def test_the_log_says_why_each_file_has_changed(team: Team) -> None:
    ana, ben = team
    line_with(ben, "the daemon of Trimaran", "starts")
    line_with(ben, "receiving events from tracker https://")
    line_with(ben, "the path to peer", "is direct")
    line_with(ben, f"of ana runs Trimaran {__version__}")
    line_with(ben, "crew/work@1 (published by ana)", "added 4 paths", "'work/plan.txt'")

    ben.answer("sync", "pause", "crew/work")
    line_with(ben, "crew/work in", "is paused")
    write(work_of(ben), {"plan.txt": "Ben's", "draft.txt": "Ben's draft"})
    write(work_of(ana), {"plan.txt": "Ana's", "notes.txt": "second", "old.txt": None, "draft.txt": None})
    line_with(ana, "published the deletion", "'work/old.txt'")
    line_with(ana, "this device has added or changed", "'work/notes.txt'")
    ben.answer("sync", "resume", "crew/work")
    line_with(ben, "by ana", "replaced 1 path with the content of this version", "'work/notes.txt'")
    line_with(ben, "by ana", "deleted 1 path that this version does not have", "'work/old.txt'")
    line_with(
        ben,
        "conflict copy, because this device and the group have both changed",
        "'work/plan.txt -> work/plan.conflict-ben",
    )
    line_with(ben, "kept 1 path that this version does not have, because of local edits", "'work/draft.txt'")
    line_with(
        ana,
        "by ben",
        "as a conflict copy, which another device made",
        "'work/plan.txt -> work/plan.conflict-ben",
    )

    write(work_of(ben), {".env": "TOKEN=1"})
    line_with(ben, "not publishing 1 path until the user acts (secrets", "'work/.env'")
    ben.answer("sync", "answer", "crew/work", "ignore")
    line_with(ben, "the user has answered 'ignore'", "'work/.env'")

    ana.answer("restore", "crew/work@1/notes.txt")
    line_with(ana, "published crew/work@", "for `restore`")
    line_with(ben, "(restored by ana)", "replaced", "'work/notes.txt'")

    ben.answer("sync", "pause", "crew/work")
    write(work_of(ben), {"notes.txt": None})
    write(work_of(ana), {"notes.txt": "third", "-----BEGIN PRIVATE KEY-----": "", "visible.txt": ""})
    line_with(ana, "added or changed", "'work/visible.txt'")
    ben.answer("sync", "resume", "crew/work")
    line_with(ben, "undid the local deletion of 1 path, because the group has changed", "'work/notes.txt'")

    work_of(ben).rename(ben.home.with_name("elsewhere"))
    line_with(ben, "is skipped (deleted-locally)")


def test_one_setting_shows_the_planners_steps_without_a_restart(team: Team) -> None:
    ana, _ = team
    before = ana.answer("status")
    assert "DEBUG" not in log_of(ana)
    ana.answer("config", "log_level", "debug")
    write(work_of(ana), {"plan.txt": "second"})
    line_with(ana, "DEBUG", "starting Publish(")
    assert ana.answer("status")["pid"] == before["pid"]
    assert log_of(ana).count("receiving events from tracker") == 1  # The engine has not restarted either.
    assert ana.rejection("config", "log_level", "loud")[0] == 2


# The short period has a retry of every request, and the long one also has the periodic scans.
@pytest.mark.long
@pytest.mark.parametrize("idle_seconds", [12, 150])
def test_an_idle_daemon_logs_nothing_even_during_an_outage(team: Team, idle_seconds: int) -> None:
    ana, ben = team
    ben.answer("rollout", "crew/work", "--wait", "--expect", "2")
    before = log_of(ana), log_of(ben)
    time.sleep(idle_seconds)
    assert (log_of(ana), log_of(ben)) == before

    ana.answer("stop")
    line_with(ben, "no tracker is reachable")
    time.sleep(idle_seconds)
    # The requests that were the first to fail may be logged a little later, but nothing is logged again.
    messages = [line.partition(": ")[2] for line in log_of(ben).removeprefix(before[1]).splitlines()]
    assert len(messages) == len(set(messages)) <= 4, messages


@pytest.mark.ci_cases("2000")
@pytest.mark.parametrize("count", [2_000, 20_000])
def test_a_large_batch_is_summarized(team: Team, count: int) -> None:
    ana, ben = team
    names = [f"directory-{number % 50}/a-file-with-an-ordinary-name-{number}.txt" for number in range(count)]
    write(ana.home.with_name("new"), {name: name for name in names}).rename(work_of(ana) / "new")
    until(lambda: all((work_of(ben) / "new" / name).exists() for name in reversed(names)), "all files")
    line_with(ben, "added", " more in 'work/new")
    for person in team:
        print(f"{count} files: {len(log_of(person))} bytes of log in {person.home}")
        assert len(log_of(person)) < count * 50  # That is 1 MB for 20,000 files.


@pytest.mark.long
@pytest.mark.parametrize("count", [400, 2_000])
def test_the_routine_lines_of_many_small_shares_are_limited(team: Team, count: int) -> None:
    ana, ben = team
    ana.answer("group", "create", "many")
    ben.answer("join", ana.answer("invite", "create", "many")["link"])
    source = write(ana.home.with_name("many"), {f"{number}.txt": str(number) for number in range(count)})
    started_at = time.monotonic()
    with trimaran.connect(ana.home) as client:
        for file in source.iterdir():
            client.share(file, "many")
    ben.answer("sync", "add", "many", str(ben.home.with_name("many")))
    for file in source.iterdir():
        until((ben.home.with_name("many") / file.name).exists, f"the share {file.name}")
    lines_max = ROUTINE_LINES_AT_ONCE + (time.monotonic() - started_at) * ROUTINE_LINES_PER_SECOND + 50
    for person in team:
        print(f"{count} shares: {len(log_of(person))} bytes of log in {person.home}")
        assert len(log_of(person).splitlines()) < lines_max


def test_a_mistyped_level_can_be_corrected(tmp_path: Path) -> None:
    ana = Person(tmp_path / "home")
    ana.answer("config", "log_level", "debug")
    ana.answer("stop")
    (ana.home / "config.toml").write_text('log_level = "loud"\n')
    ana.answer("config", "log_level", "info")


@pytest.mark.parametrize("level", LOG_LEVELS)
def test_each_level_of_a_tracker_is_accepted_in_the_environment(tmp_path: Path, level: str) -> None:
    Person(tmp_path / "home", variables={"TRIMARAN_LOG_LEVEL": level}).answer("config")
