"""This checkout works with a synthetic next release, and rejects what only that release can read."""

from __future__ import annotations

import shutil
from pathlib import Path

import orjson
import pytest

from testkit.files import read
from testkit.network.ports import free_base_port
from testkit.processes import Process
from testkit.upgrades.next_release import (
    KILLS_PER_DIRECTORY,
    LATER_FORMAT_FILE,
    NEXT_VERSION,
    install_next_release,
)
from testkit.upgrades.releases import Installation, Patch, install_checkout
from testkit.upgrades.team import Member, environment_for, running_team, wait_for
from trimaran import __version__
from trimaran.releases import OLDEST_RELEASE

pytestmark = pytest.mark.timeout(1200)


@pytest.fixture(scope="module")
def kills(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("migrations") / "kills"


@pytest.fixture(scope="module")
def later(tmp_path_factory: pytest.TempPathFactory, kills: Path) -> Installation:
    return install_next_release(tmp_path_factory.mktemp("next"), kills)


def contents(directory: Path) -> dict[Path, bytes | bool]:
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def assert_asks_for_an_upgrade(member: Member, directory: Path, code: str, *words: str | Path) -> None:
    before = contents(directory)
    error = orjson.loads(member.run(*words).stderr.splitlines()[-1])["error"]
    assert error["code"] == code
    assert f"upgrade Trimaran to {NEXT_VERSION}" in error["message"]
    assert contents(directory) == before


@pytest.mark.long
def test_migrations_survive_a_kill_at_each_step(
    tmp_path: Path, current: Installation, later: Installation, kills: Path
) -> None:
    ana, other = Member(tmp_path / "ana", current), Member(tmp_path / "other", current)
    tracker, replica = ana.home / "tracker", ana.directory / "replica"
    ana.start("--name", "ana", "--base-port", str(free_base_port(1)))
    (ana.directory / "plan").write_text("monday")
    ana.answer("share", "plan", "--group", "crew")
    ana.answer("replica", "add", "crew", replica)
    wait_for("the replica", lambda: (replica / "plan").exists())
    before = ana.answer("status")
    ana.answer("stop")

    # The command that the next release runs until it is killed, and one that this release must then reject.
    migrations = [
        (ana.home, "home-format", ["start", "--foreground"], ["status", "--home", ana.home]),
        (
            tracker,
            "data-format",
            ["tracker", "run", "--data-dir", str(tracker)],
            ["tracker", "run", "--data-dir", tracker],
        ),
        (replica, "replica-format", ["start", "--foreground"], ["replica", "export", replica]),
    ]
    kills.mkdir()
    try:
        for directory, code, migrating, rejected in migrations:
            for count in range(1, KILLS_PER_DIRECTORY + 1):
                process = Process(
                    [later.command, *migrating], tmp_path / "next.log", environment=environment_for(ana.home)
                )
                try:
                    wait_for("the kill", lambda process=process: process.exit_code, lambda code: code == -9)
                finally:
                    process.kill()
                assert len(list(kills.glob(f"{directory.name} *"))) == count
                assert_asks_for_an_upgrade(other, directory, code, *rejected)
    finally:
        shutil.rmtree(kills)

    ana.installation = later
    ana.answer("start")
    after = ana.answer("status")
    assert (after["version"], after["peer_id"], after["groups"]) == (
        NEXT_VERSION,
        before["peer_id"],
        ["crew"],
    )
    assert ana.answer("replica", "list")[0]["files"] == 1
    ana.answer("replica", "export", replica, "plan", "--output", "exported")
    assert (ana.directory / "exported").read_text() == "monday"


@pytest.mark.long
def test_a_mixed_team_tolerates_additions_and_waits_at_a_later_manifest(
    tmp_path: Path, current: Installation, later: Installation
) -> None:
    with running_team(tmp_path, current, has_servers=False) as team:
        ana, ben, robot = team.members
        ana.upgrade(later)
        team.exchange_files()
        team.administer()
        team.check_data()
        assert NEXT_VERSION in {peer["version"] for peer in ben.answer("status")["peers"]}

        files = read(ben.work)
        (ana.work / LATER_FORMAT_FILE).write_text("later")
        for member in (ben, robot):
            skipped = wait_for(
                "the request to upgrade",
                lambda member=member: member.folder()["skipped"],
                lambda skipped: [share["code"] for share in skipped] == ["upgrade-needed"],
            )
            assert "upgrade Trimaran" in skipped[0]["reason"]
            assert read(member.work) == files
        assert "upgrade Trimaran" in ben.run("get", "crew/work", "--output", "copy").stderr

        # The error offers a way out, because any editor can claim a later format.
        ana.answer("sync", "pause", "crew/work")
        ben.answer("restore", "crew/work", "--previous")
        wait_for(
            "the restored version", lambda: ben.folder()["sync_state"], lambda state: state == "up-to-date"
        )
        ana.answer("sync", "resume", "crew/work")
        wait_for("Ana's update", lambda: not (ana.work / LATER_FORMAT_FILE).exists())
        (ana.work / LATER_FORMAT_FILE).write_text("later")
        wait_for("the request to upgrade", lambda: ben.folder()["skipped"])

        # Ben's edit waits too, because his version would lack Ana's file.
        (ben.work / "reply.txt").write_text("waiting")
        wait_for("Ben's scan", lambda: ben.folder()["unpublished"])
        ben.upgrade(later)
        ben.wait_for_file(LATER_FORMAT_FILE, "later")
        ana.wait_for_file("reply.txt", "waiting")
        assert not (robot.work / "reply.txt").exists()


@pytest.mark.long
def test_this_release_says_so_when_later_trackers_refuse_it(tmp_path: Path, current: Installation) -> None:
    patches = [
        Patch("trimaran/version.py", f'"{__version__}"', f'"{NEXT_VERSION}"'),
        Patch("trimaran/releases.py", f'= "{OLDEST_RELEASE}"', f'= "{NEXT_VERSION}"'),
    ]
    (tmp_path / "strict").mkdir()
    strict = install_checkout(tmp_path / "strict", patches)
    with running_team(tmp_path, current, has_servers=False) as team:
        team.ana.upgrade(strict)
        team.ben.assert_is_refused(f"the trackers need {NEXT_VERSION}", "Upgrade Trimaran on this device")
        assert [problem["code"] for problem in team.ben.answer("status")["problems"]] == ["upgrade-needed"]
