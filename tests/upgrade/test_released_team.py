"""A team that runs a real release that is still supported upgrades to this checkout, one process at a time."""

from __future__ import annotations

from pathlib import Path

import pytest

from state_machine.cluster_version import CLUSTER_VERSION_MAX
from testkit.files import read, write
from testkit.network.ports import free_base_port
from testkit.processes import ROOT, kill_daemon
from testkit.upgrades.releases import (
    RELEASED_COMMITS,
    SUPPORTED_RELEASES,
    Installation,
    released_files,
)
from testkit.upgrades.team import Member, running_team, upgrade_team, wait_for
from trimaran import __version__

pytestmark = pytest.mark.timeout(1200)
LATEST_RELEASE = SUPPORTED_RELEASES[-1]


# In these two cases, each kind of process talks to each kind of the other release.
@pytest.mark.ci_cases(f"{LATEST_RELEASE}-laptop-trackers first")
@pytest.mark.parametrize("trackers_first", [True, False], ids=["trackers first", "peers first"])
@pytest.mark.parametrize("has_servers", [True, False], ids=["servers", "laptop"])
def test_the_team_works_in_every_mixed_state(
    tmp_path: Path, supported: Installation, current: Installation, has_servers: bool, trackers_first: bool
) -> None:
    with running_team(tmp_path, supported, has_servers=has_servers) as team:
        upgrade_team(team, current, trackers_first=trackers_first)
        if has_servers:
            status = wait_for(
                "the new cluster version",
                team.wait_for_servers,
                lambda status: status["cluster_version"] == CLUSTER_VERSION_MAX,
            )
            assert [node["version"] for node in status["nodes"]] == [__version__] * 3

        # A device that still has the earlier release can join afterwards, and the others see its version.
        desktop = Member(tmp_path / "desktop", supported)
        try:
            desktop.answer("join", TRIMARAN_INVITE=team.ben.answer("invite", "create", "--device")["link"])
            desktop.answer("get", "crew/model.bin")
            assert (desktop.directory / "model.bin").read_bytes() == team.model.read_bytes()
            devices = team.ben.answer("device", "list")
            (other,) = [device["version"] for device in devices if not device["current"]]
            assert other == supported.version
            wait_for(
                "the versions of Ben's devices",
                lambda: {
                    peer["version"] for peer in team.ana.answer("status")["peers"] if peer["user"] == "ben"
                },
                lambda versions: other in versions,
            )
        finally:
            kill_daemon(desktop.home)


@pytest.mark.parametrize("release", RELEASED_COMMITS)
def test_the_released_golden_files_are_those_of_the_release(release: str) -> None:
    for name, content in released_files(release, "tests/formats/golden").items():
        kept = ROOT / "tests/formats/released" / release / Path(name).name
        is_interface = kept.name.startswith(("http", "rpc", "command", "peer_protocol", "raft_protocol"))
        if release in SUPPORTED_RELEASES or not is_interface:
            assert kept.read_bytes() == content, kept


def test_a_folder_that_a_release_has_stopped_publishes_no_deletion(
    tmp_path: Path, supported: Installation, current: Installation
) -> None:
    ana, ben = Member(tmp_path / "ana", supported), Member(tmp_path / "ben", supported)
    ana.start("--name", "ana", "--base-port", str(free_base_port(1)))
    ana.answer("group", "create", "crew")
    ben.answer("join", "--name", "ben", TRIMARAN_INVITE=ana.answer("invite", "create", "crew")["link"])
    ana.answer("sync", "add", "crew/work", write(ana.work, kept="kept", deleted="deleted"))
    ben.answer("sync", "add", "crew/work", ben.work)
    wait_for(
        "the first sync",
        lambda: ben.folder()["sync_state"] == "up-to-date" and read(ben.work) == read(ana.work),
    )
    ben.answer("sync", "remove", "crew/work")
    write(ben.work, deleted=None, added="added")
    ben.installation = current
    ben.answer("sync", "add", "crew/work", ben.work, "--yes")
    ana.wait_for_file("added", "added")
    ben.wait_for_file("deleted", "deleted")

    # The earlier tracker lists all members, which is enough to notice a removal that the device has missed.
    ben.answer("stop")
    ana.answer("member", "remove", "crew", "ben", "--yes")
    write(ben.work, private="private")
    ben.answer("join", TRIMARAN_INVITE=ana.answer("invite", "create", "crew")["link"])
    wait_for("the question", lambda: ben.folder()["questions"])
    assert read(ana.work).keys() == {"kept", "deleted", "added"}


def test_the_open_questions_of_a_release_stay_open(
    tmp_path: Path, supported: Installation, current: Installation
) -> None:
    ana, ben = Member(tmp_path / "ana", supported), Member(tmp_path / "ben", supported)

    def held() -> set[str]:
        return {Path(path).name for question in ben.folder()["questions"] for path in question["paths"]}

    try:
        ana.start("--name", "ana", "--base-port", str(free_base_port(1)))
        ana.answer("group", "create", "crew")
        ben.answer("join", "--name", "ben", TRIMARAN_INVITE=ana.answer("invite", "create", "crew")["link"])
        ana.answer("sync", "add", "crew/work", write(ana.work, {".trimaranignore": "diary"}, kept="kept"))
        ben.answer("sync", "add", "crew/work", ben.work)
        ben.wait_for_file("kept", "kept")
        write(ben.work, diary="diary")
        write(ana.work, {".trimaranignore": "other"})
        wait_for("the question about the rule", held)
        ben.answer("stop")
        ana.answer("member", "remove", "crew", "ben", "--yes")
        write(ben.work, offer="offer", kept=None)
        ben.answer("join", TRIMARAN_INVITE=ana.answer("invite", "create", "crew")["link"])
        wait_for("the question about the changes", lambda: held() == {"diary", "offer", "kept"})

        ben.upgrade(current)
        for step in ("upgraded", "restarted"):
            write(ben.work, {step: step, "copy": "offer"})
            ana.wait_for_file(step, step)
            wait_for("the same questions", lambda: held() == {"diary", "offer", "kept", "copy"})
            ben.answer("stop")
            ben.start()
        assert read(ana.work).keys() == {".trimaranignore", "kept", "upgraded", "restarted"}
    finally:
        for member in (ana, ben):
            kill_daemon(member.home)
