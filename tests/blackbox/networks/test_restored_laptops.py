"""What members are told, and what they run, when the tracker on a laptop is restored, frozen or split from the others."""

from __future__ import annotations

import signal

import pytest

from testkit.network.internet import Internet
from testkit.network.laptops import WAIT_SECONDS, Laptop, LaptopTeam
from testkit.processes import wait_until
from trimaran.home import tracker_folder

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture
def team(internet: Internet) -> LaptopTeam:
    team, router = LaptopTeam(internet), internet.upnp_router()
    _, *others = (team.add(name, router, maps_port=False) for name in ("ana", "ben", "cho"))
    team.add_trackers(*others)
    return team


def problem(laptop: Laptop, code: str) -> dict:
    found = []

    def is_named() -> bool:
        found[:] = [named for named in laptop.answer("status")["problems"] if named["code"] == code]
        return bool(found)

    wait_until(is_named, WAIT_SECONDS, f"{laptop.name}'s status says {code}")
    return found[0]


def until_tolerant(laptop: Laptop) -> None:
    wait_until(
        lambda: "tolerates 1" in laptop.answer("status")["trackers_health"], WAIT_SECONDS, "all are ready"
    )


def test_one_command_repairs_a_cluster_in_which_no_majority_can_vote(team: LaptopTeam) -> None:
    ana, ben, cho = team.laptops
    team.close_lid(ana)
    team.continue_with_copy(cho)
    assert "cho" in problem(ben, "tracker-restored")["cause"]
    assert problem(ben, "tracker-unreachable")["details"][-1].endswith(
        "this device, with: trimaran tracker restore"
    )

    ben.answer("tracker", "restore", "--yes")
    ben.answer("group", "create", "afterwards")
    assert cho.tracker_status()["node"] in problem(ben, "two-clusters")["details"][0]
    assert problem(cho, "two-clusters")


def test_devices_continue_with_a_restored_cluster_and_say_so(team: LaptopTeam) -> None:
    ana, ben, cho = team.laptops
    for laptop in (ana, cho):
        laptop.answer("stop")
    ben.answer("tracker", "restore", "--yes")
    for laptop in (ana, cho):
        laptop.answer("start")
    team.check_sync(ana, ben, cho)
    for laptop in team.laptops:
        assert problem(laptop, "two-clusters")["remedy"].startswith("Stop the old")


def test_a_backup_from_before_a_rotation_is_not_ready(team: LaptopTeam) -> None:
    ana, ben, _ = team.laptops
    team.continue_with_copy(ben)
    until_tolerant(ana)
    ana.answer("cluster", "rotate-ca", "--yes")
    team.go_back(ben, to_original=False)
    assert "ben" in problem(ana, "tracker-former-ca")["cause"]
    assert "tolerates" not in ana.answer("status")["trackers_health"]
    ana.answer("cluster", "rotate-ca", "--yes")
    until_tolerant(ana)


def test_a_frozen_tracker_is_not_counted(team: LaptopTeam) -> None:
    until_tolerant(team.laptops[0])
    frozen = team.leader()
    frozen.send_signal(signal.SIGSTOP)
    for laptop in team.laptops:
        if laptop is not frozen:
            assert frozen.name in problem(laptop, "tracker-unreachable")["cause"]
            assert "tolerates" not in laptop.answer("status")["trackers_health"]
    frozen.send_signal(signal.SIGCONT)
    until_tolerant(frozen)


def test_a_conflict_is_named_and_repaired_in_one_step(team: LaptopTeam) -> None:
    ana, ben, cho = team.laptops
    until_tolerant(ana)
    team.close_lid(ben)
    image = {path: path.read_bytes() for path in (tracker_folder(cho.person.home) / "raft").glob("journal*")}
    team.leader()
    ana.answer("group", "create", "lost")
    ana.answer("stop")
    cho.answer("stop")
    for path, content in image.items():  # This leaves no trace, like a rollback of the whole disk.
        path.write_bytes(content)
    team.open_lid(ben)
    cho.answer("start")
    wait_until(
        lambda: ben.person.run("group", "create", "kept").returncode == 0, WAIT_SECONDS, "a new leader"
    )
    for laptop in (ben, cho, ben):
        ben.answer("cluster", "move-leader", laptop.tracker_status()["node"])

    for _ in range(2):
        ana.answer("start")
        assert problem(ana, "tracker-conflict")["remedy"].endswith("trimaran tracker rejoin")
        assert ana.tracker_status() is None
        ana.answer("stop")
    ana.answer("start")
    ana.answer("tracker", "rejoin", "--yes")
    until_tolerant(ben)
    assert ana.tracker_status()["ready"]


def test_a_damaged_log_is_not_called_complete(internet: Internet) -> None:
    ana = LaptopTeam(internet).add("ana", maps_port=False)
    ana.answer("stop")
    with next((tracker_folder(ana.person.home) / "raft").glob("journal-*")).open("r+b") as segment:
        segment.seek(200)
        segment.write(b"damage")
    started = ana.person.run("start")
    assert started.returncode == 8 and "is kept" not in started.stderr, started.stderr
