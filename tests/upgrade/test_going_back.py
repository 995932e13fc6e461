"""A team upgrades its trackers, and goes back to the earlier release with the commands of the upgrade guide."""

from __future__ import annotations

import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import orjson
import pytest

from state_machine.cluster_version import CLUSTER_VERSION_MAX
from testkit.files import random_file, write
from testkit.network.ports import free_base_port
from testkit.processes import kill_daemon
from testkit.upgrades.guide import Operator
from testkit.upgrades.releases import SUPPORTED_RELEASES, Installation
from testkit.upgrades.team import WAIT_SECONDS_MAX, Member, Server, Team, running_team, wait_for

pytestmark = pytest.mark.timeout(1200)
LATEST_RELEASE = SUPPORTED_RELEASES[-1]
EXIT_NOT_LOGGED_IN = 4


@contextmanager
def devices(directory: Path, installation: Installation, *names: str) -> Iterator[list[Member]]:
    members = [Member(directory / name, installation) for name in names]
    try:
        yield members
    finally:
        for member in members:
            kill_daemon(member.home)


def join(team: Team, member: Member) -> None:
    invite = team.ana.answer("invite", "create", "crew")["link"]
    member.answer("join", "--name", member.directory.name, TRIMARAN_INVITE=invite)


def add_tracker(team: Team, member: Member) -> None:
    invite = team.ana.answer("invite", "create", "--tracker")["link"]
    member.answer("join", "--base-port", str(free_base_port(1)), TRIMARAN_INVITE=invite)


def wait_for_trackers(team: Team, count: int, cluster_version: int | None = None) -> dict[str, object]:
    """Wait until `count` trackers are ready, optionally at a cluster version. Return the cluster's status."""

    def is_ready(status: dict) -> bool:
        ready = [node for node in status.get("nodes", ()) if node["ready"]]
        has_all_voters = count == 1 or status.get("tolerates_one_failure")
        return len(ready) == count and has_all_voters and cluster_version in (None, status["cluster_version"])

    return wait_for(
        f"{count} ready trackers",
        lambda: orjson.loads(team.ana.run("cluster", "status").stdout or "{}"),
        is_ready,
    )


def upgrade_trackers(team: Team, trackers: Sequence[Server | Member], installation: Installation) -> None:
    for tracker in trackers:
        tracker.upgrade(installation)
        wait_for_trackers(team, len(trackers))
    wait_for_trackers(team, len(trackers), CLUSTER_VERSION_MAX)


def prepare(team: Team, operator: Operator) -> None:
    operator.follow("Save a snapshot", 0 if team.servers else 1)
    if not team.servers:
        operator.follow("Save a snapshot", 2)


def go_back(team: Team, operator: Operator, revoke: Sequence[str] = ()) -> None:
    if team.servers:
        operator.follow("Go back on servers", revoke=revoke)
    else:
        operator.follow("Go back on a workstation", 0)
        operator.follow("Go back on a workstation", 1, revoke=revoke)


def cached_content(member: Member, reference: str) -> bytes:
    directory = member.python(f"import trimaran; print(trimaran.cached_path({reference!r}))")
    return (Path(directory) / "model.bin").read_bytes()


@pytest.mark.long
@pytest.mark.parametrize("layout", ["one laptop", "three laptops", "servers"])
def test_a_team_goes_back_works_and_upgrades_again(
    tmp_path: Path, supported: Installation, current: Installation, layout: str
) -> None:
    with (
        running_team(tmp_path, supported, has_servers=layout == "servers") as team,
        devices(tmp_path, supported, "cleo") as (cleo,),
    ):
        other_laptops = []
        if layout == "three laptops":
            join(team, cleo)
            other_laptops = [team.ben, cleo]
        for laptop in other_laptops:
            add_tracker(team, laptop)
        trackers = team.servers or [team.ana, *other_laptops]
        earlier_cluster_version = wait_for_trackers(team, len(trackers))["cluster_version"]
        assert earlier_cluster_version <= CLUSTER_VERSION_MAX
        operator = Operator(tmp_path / "operator", trackers, supported)
        prepare(team, operator)

        upgrade_trackers(team, trackers, current)
        team.robot.upgrade(current)  # This device stays on the new release.
        (team.ana.work / "ana-1.txt").unlink()
        team.exchange_files()
        wait_for("the deletion", lambda: not (team.robot.work / "ana-1.txt").exists())
        names = {path.name for path in team.robot.work.iterdir()}

        go_back(team, operator)
        for laptop in other_laptops:
            laptop.answer("start")
            add_tracker(team, laptop)
        status = wait_for_trackers(team, len(trackers))
        assert status["cluster_version"] == earlier_cluster_version
        if other_laptops:  # Every home that knew the mirror's version has gone back.
            team.robot.answer("sync", "remove", "crew/work")
            team.robot.work.rename(team.robot.directory / "work-upgraded")
            team.robot.answer("sync", "add", "crew/work", team.robot.work, "--mode", "mirror")
        team.exchange_files()
        team.administer()
        # Nothing is lost, the deleted file has not returned, and there is no new conflict copy.
        assert {path.name for path in team.robot.work.iterdir()} == names | {"ana-3.txt", "ben-3.txt"}

        upgrade_trackers(team, trackers, current)
        team.exchange_files()
        for member in team.members:
            for log in [*member.home.glob("*.log"), *member.home.glob("tracker/*.log")]:
                assert "Traceback" not in log.read_text()


@pytest.mark.long
@pytest.mark.parametrize("has_servers", [True, False], ids=["servers", "laptop"])
def test_going_back_loses_what_the_guide_says(
    tmp_path: Path, supported: Installation, current: Installation, has_servers: bool
) -> None:
    with (
        running_team(tmp_path, supported, has_servers=has_servers) as team,
        devices(tmp_path, current, "cleo", "dan", "eve", "job") as (cleo, dan, eve, job),
    ):
        ana, ben, robot = team.members
        trackers = team.servers or [ana]
        for member in (dan, eve):
            join(team, member)
        keys = {
            name: ana.answer("key", "create", "crew", "--name", name)["key"] for name in ("old", "leaked")
        }
        unused_invite = ana.answer("invite", "create", "crew")["link"]
        (ana.directory / "deleted").write_text("deleted")
        ana.answer("share", "deleted", "--group", "crew")
        operator = Operator(tmp_path / "operator", trackers, supported)
        prepare(team, operator)
        upgrade_trackers(team, trackers, current)
        for member in team.members:
            if member not in trackers:
                member.upgrade(current)

        first_model = team.model.read_bytes()
        second_model = random_file(team.model, len(first_model) + 1).read_bytes()
        ana.answer("share", team.model, "--group", "crew", "--replace")
        assert cached_content(robot, "crew/model.bin") == second_model
        (ana.directory / "note").write_text("note")
        ana.answer("share", "note", "--group", "crew")
        wait_for("the replica's copy", (team.replica / "note").exists)
        ana.answer("rm", "crew/deleted", "--yes")
        ben.answer("sync", "add", "crew/new", write(ben.directory / "new", plan="new"))
        join(team, cleo)
        cleo.answer("sync", "add", "crew/work", cleo.work)
        cleo.wait_for_file("plan.txt", "Ana's")
        keys["new"] = ana.answer("key", "create", "crew", "--name", "new")["key"]
        for name in ("dan", "eve"):
            ana.answer("member", "remove", "crew", name, "--yes")
        for name in ("old", "leaked"):
            ana.answer("key", "revoke", "crew", name, "--yes")

        go_back(team, operator, revoke=["member:crew/eve", "key:crew/leaked"])
        wait_for_trackers(team, len(trackers))

        # Only the removals that the operator has repeated still hold.
        members = ana.answer("member", "list", "crew")["members"]
        assert {row["user"] for row in members} == {"ana", "ben", "dan"}
        dan.answer("ls", "crew")
        assert eve.run("ls", "crew").returncode != 0
        for name in ("leaked", "new"):
            assert job.run("ls", "crew", TRIMARAN_KEY=keys[name]).returncode == EXIT_NOT_LOGGED_IN
        job.answer("ls", "crew", TRIMARAN_KEY=keys["old"])

        # A synced folder returns automatically, and a share from `share` does not.
        wait_for("the new synced folder", lambda: ana.run("log", "crew/new").returncode == 0)
        ana.answer("log", "crew/deleted")
        assert ana.run("log", "crew/note").returncode != 0
        ana.answer("restore", "crew/note", "--orphaned", "--yes")
        assert cached_content(robot, "crew/model.bin") == first_model
        assert cached_content(robot, "crew/model.bin@2") == second_model
        assert dan.run("get", "crew/model.bin@2").returncode != 0
        ana.answer("share", team.model, "--group", "crew", "--force")
        assert ana.answer("log", "crew/model.bin")[-1]["version"] > 1_000_000
        assert cached_content(robot, "crew/model.bin") == second_model

        links = wait_for(
            "the end of the link",
            lambda: ana.answer("link", "list"),
            lambda links: not any(link["url"] for link in links),
        )
        if ana.installation == current:
            assert "the trackers were restored" in links[0]["reason"]
        with pytest.raises(urllib.error.HTTPError, match="404"):
            urllib.request.urlopen(team.link, timeout=WAIT_SECONDS_MAX)

        team.exchange_files()
        assert cleo.run("ls", "crew").returncode == EXIT_NOT_LOGGED_IN
        cleo.answer("logout")
        assert cleo.run("join", "--name", "cleo", TRIMARAN_INVITE=unused_invite).returncode != 0
        join(team, cleo)
        cleo.wait_for_file("ben-2.txt", (ben.work / "ben-2.txt").read_text())
