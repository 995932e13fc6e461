"""With trackers on three laptops, any two that are on keep syncing, if one of them can accept a connection."""

from __future__ import annotations

import pytest

from testkit.network.internet import Internet, drop, forward_port
from testkit.network.laptops import WAIT_SECONDS, Laptop, LaptopTeam
from testkit.network.remote_team import RemoteTeam, person_on
from testkit.network.routers import run_on
from testkit.processes import wait_until
from trimaran.home import CONFIG_FILE, has_tracker

pytestmark = pytest.mark.timeout(900)


def office(team: LaptopTeam, *names: str) -> list[Laptop]:
    """Return laptops behind one router, which all run a tracker and allow connections from other networks."""
    router = team.internet.upnp_router()
    first, *others = (team.add(name, router) for name in names)
    team.add_trackers(*others)
    return [first, *others]


def until_all_work(laptop: Laptop, verdict: str = "may fail: yes") -> None:
    def all_work() -> bool:
        result = laptop.person.run("cluster", "status")
        return verdict in result.stdout and "UNREACHABLE" not in result.stdout

    wait_until(all_work, WAIT_SECONDS, f"{laptop.name} sees three working trackers")


def published_ca(laptop: Laptop) -> str:
    return str(laptop.tracker_status()["ca_pem"])


def test_three_homes_sync_from_a_cafe_and_lock_out_a_stolen_laptop(internet: Internet) -> None:
    team = LaptopTeam(internet)
    ana, ben, cho = team.three_homes()
    assert ana.person.host.address == ben.person.host.address == cho.person.host.address
    until_all_work(ana)
    assert ana.answer("status")["redundancy"][0]["availability"]["answer"] == "yes"

    team.go_to_cafe(ben)
    team.check_sync(ana, ben, cho)
    until_all_work(ana)  # Ana cannot connect to Ben's tracker, but it works.
    team.close_lid(cho)
    team.check_sync(ana, ben)

    old_ca = published_ca(ben)
    assert ana.answer("device", "lost", "cho/cho", "--yes")["is_ca_rotated"]
    assert old_ca != published_ca(ben) == published_ca(ana)
    ben.answer("stop")
    ben.answer("start")
    team.check_sync(ana, ben)


@pytest.mark.long
def test_a_device_offers_a_tracker_from_a_cafe_and_stops_it_again(internet: Internet) -> None:
    team = LaptopTeam(internet)
    router = internet.upnp_router()
    ana, ben = team.add("ana", router), team.add("ben", router, maps_port=False)
    assert "only tracker" in ana.person.rejection("cluster", "leave", "--yes")[1]
    availability = ben.answer("status")["redundancy"][0]["availability"]
    assert "needs both to be on" in availability["next_step"]

    team.go_to_cafe(ben)
    for _ in range(2):
        team.add_trackers(ben)
        team.check_sync(ana, ben)
        assert ben.answer("status")["trackers"] == {"answering": 2, "all": 2}
        # Without her own tracker, Ana would have none that she can reach.
        assert "cannot connect to any other" in ana.person.rejection("cluster", "leave", "--yes")[1]

        assert len(ben.answer("cluster", "leave", "--yes")["remaining"]) == 1
        assert not list(ben.person.home.rglob("ca.key"))
        assert "127.0.0.1" not in (ben.person.home / CONFIG_FILE).read_text()
        operators = ana.answer("cluster", "operator", "list")["operators"]
        assert [operator["name"] for operator in operators if not operator["revoked_at_ms"]] == ["operator"]
        team.check_sync(ana, ben)


@pytest.mark.long
def test_each_of_three_homes_can_be_off(internet: Internet) -> None:
    team = LaptopTeam(internet)
    for closed in (laptops := team.three_homes()):
        team.close_lid(closed)
        team.check_sync(*(laptop for laptop in laptops if laptop is not closed))
        team.open_lid(closed)


@pytest.mark.long
def test_the_owner_leaves_an_office_without_hairpin_nat(internet: Internet) -> None:
    team = LaptopTeam(internet)
    ana, ben, cho = office(team, "ana", "ben", "cho")
    until_all_work(ana)
    team.go_to_cafe(ana)
    team.check_sync(ana, ben, cho)
    team.close_lid(cho)
    team.check_sync(ana, ben)
    # An invite from the cafe leads to the tracker that can be reached.
    dan = team.add("dan", internet.router(), maps_port=False)
    team.check_sync(ana, ben, dan)


@pytest.mark.long
def test_the_founder_travels_with_two_trackers_and_then_stops_hers(internet: Internet) -> None:
    team = LaptopTeam(internet)
    ana, ben = office(team, "ana", "ben")
    team.go_to_cafe(ana)
    team.check_sync(ana, ben)
    team.go_home(ana)
    team.check_sync(ana, ben)
    ana.answer("cluster", "leave", "--yes")
    ana.answer("stop")
    ana.answer("start")
    team.check_sync(ana, ben)


@pytest.mark.long
def test_two_laptops_in_cafes_sync_through_a_tracker_without_the_folder(internet: Internet) -> None:
    team = LaptopTeam(internet)
    ana, ben, cho = office(team, "ana", "ben", "cho")
    ben.answer("sync", "remove", "crew/work")
    team.go_to_cafe(ana)
    team.check_sync(ana, cho)
    ben.answer("cluster", "move-leader", "home-1")
    team.go_to_cafe(cho)
    team.check_sync(ana, cho)

    # Only Ben's tracker reaches both others, so it leads, and Cho's gets the log again.
    wait_until(lambda: team.leader() is ben, WAIT_SECONDS, "Ben's tracker leads")
    term = ben.tracker_status()["term"]
    for laptop in (ana, ben, cho):
        until_all_work(laptop, f"may fail: NO. Only {ben.tracker_status()['node']}")
    assert "only the tracker on ben's" in ana.answer("status")["redundancy"][0]["availability"]["reason"]
    old_ca = published_ca(cho)
    ana.answer("cluster", "rotate-ca", "--yes")
    assert old_ca != published_ca(cho) == published_ca(ben) == published_ca(ana)
    team.check_sync(ana, cho)
    assert ben.tracker_status()["term"] == term


@pytest.mark.long
def test_a_laptop_without_a_port_joins_while_the_leader_is_in_a_cafe(internet: Internet) -> None:
    team = LaptopTeam(internet)
    ana, ben, cho = team.add("ana"), team.add("ben"), team.add("cho", maps_port=False)
    team.add_trackers(ben)
    team.go_to_cafe(ana)
    team.check_sync(ana, ben, cho)
    ben.answer("cluster", "move-leader", "home-1")
    team.add_trackers(cho)
    team.close_lid(ana)
    team.check_sync(ben, cho)


@pytest.mark.long
@pytest.mark.parametrize("by_name", [False, True], ids=["address", "name"])
def test_one_port_that_is_forwarded_by_hand_is_enough(internet: Internet, by_name: bool) -> None:
    team, router = LaptopTeam(internet), internet.router()
    ana = team.add("ana")
    ben, cho = team.add("ben", router, maps_port=False), team.add("cho", internet.router(), maps_port=False)
    forward_port(router, 7000, ben.person.host)
    if by_name:
        for laptop in (ben, cho):
            laptop.answer("stop")
            laptop.person.host = internet.set_hosts(laptop.person.host, {"ben.example": [router.address]})
            laptop.answer("start")
    ben.answer("config", "advertise", f"{'ben.example' if by_name else router.address}:7300")
    team.add_trackers(ben, cho)
    until_all_work(cho)
    team.close_lid(ana)
    team.check_sync(ben, cho)


@pytest.mark.long
def test_the_survivor_of_two_trackers_restores_the_cluster(internet: Internet) -> None:
    team = LaptopTeam(internet)
    ana, ben = team.add("ana"), team.add("ben")
    team.add_trackers(ben)
    cho = team.add("cho", maps_port=False)
    ben.answer("stop")
    assert "has not lost its majority" in ben.person.rejection("tracker", "restore", "--yes")[1]
    team.close_lid(ana)
    ben.answer("tracker", "restore", "--yes")
    ben.answer("start")
    team.check_sync(ben, cho)


@pytest.mark.long
def test_an_offer_that_cannot_work_says_why_and_changes_nothing(internet: Internet) -> None:
    servers = RemoteTeam(internet)
    ana = servers.add("ana", "public")
    ben = servers.add_on("ben", internet.host(router := internet.router()))
    settings = (ben.home / CONFIG_FILE).read_text()

    ben.answer("cluster", "offer", "crew")
    # The port accepts connections, but they carry nothing, so the failure shows only after the approval.
    drop(router, "tcp dport 7100 tcp flags psh")
    peer_id = ben.answer("status")["peer_id"]
    servers.server.variables["TRIMARAN_PASSWORD"] = "long enough"
    servers.server.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "operator")
    servers.server.answer("cluster", "approve", "crew", peer_id, "--yes")
    wait_until(lambda: has_tracker(ben.home), WAIT_SECONDS, "Ben's tracker is created")
    wait_until(
        lambda: "got no connection" in ben.answer("status")["redundancy"][0]["offer_failure"],
        WAIT_SECONDS,
        "the status says why",
    )
    assert not list(ben.home.rglob("ca.key")) and (ben.home / CONFIG_FILE).read_text() == settings
    assert ben.answer("status")["trackers"] == {"answering": 1, "all": 1}

    run_on(router, "nft insert rule inet wall pass tcp dport 7100 reject with tcp reset")
    assert "cannot connect to the Raft port" in ben.rejection("cluster", "offer", "crew")[1]


@pytest.mark.long
def test_a_server_takes_over_from_one_tracker_only_and_the_laptop_can_offer_again(internet: Internet) -> None:
    team = LaptopTeam(internet)
    ana, ben = team.add("ana"), team.add("ben")
    team.add_trackers(ben)
    server = person_on(internet, "server", internet.host())
    invite = ana.answer("invite", "create", "--tracker")["link"]
    assert "only a single tracker" in server.rejection("cluster", "take-over", invite)[1]
    assert not has_tracker(server.home) and len(ana.tracker_status()["nodes"]) == 2

    ben.answer("cluster", "leave", "--yes")
    server.answer("cluster", "take-over", ana.answer("invite", "create", "--tracker")["link"])
    wait_until(lambda: not has_tracker(ana.person.home), WAIT_SECONDS, "Ana's tracker is set aside")
    team.check_sync(ana, ben)
    ana.answer("cluster", "offer", "crew")
    server.answer("cluster", "approve", "crew", "ana/ana", "--yes")
    wait_until(
        lambda: ana.answer("status")["trackers"] == {"answering": 2, "all": 2}, WAIT_SECONDS, "two trackers"
    )


@pytest.mark.long
def test_a_device_whose_tracker_was_removed_closes_its_port_and_can_offer_again(internet: Internet) -> None:
    team = LaptopTeam(internet)
    ana, ben, cho = team.three_homes()
    mappings = "nft list chain inet filter prerouting_miniupnpd"
    for is_running in (True, False):
        assert ":7000" in run_on(cho.router, mappings)
        node_id = cho.tracker_status()["node"]
        if not is_running:
            cho.answer("stop")
        ana.answer("cluster", "remove", node_id, "--yes")
        cho.answer("start")
        wait_until(lambda: not has_tracker(cho.person.home), WAIT_SECONDS, "Cho's tracker is set aside")
        wait_until(lambda: ":7000" not in run_on(cho.router, mappings), WAIT_SECONDS, "the port is closed")
        team.check_sync(ana, ben, cho)
        assert "was removed" in cho.person.run("status").stdout
        team.add_trackers(cho)


@pytest.mark.long
def test_a_tracker_can_leave_over_a_slow_link_after_a_logout(internet: Internet) -> None:
    team = LaptopTeam(internet)
    internet.delay_seconds = (
        0.2  # The daemon then sets the removed tracker aside before the command deletes it.
    )
    ana, ben = team.add("ana"), team.add("ben")
    team.add_trackers(ben)
    assert "still runs a tracker" in ben.person.run("logout").stderr
    assert ben.answer("cluster", "leave", "--yes")["remaining"] == ["home-1"]
    assert len(ana.tracker_status()["nodes"]) == 1
    assert not list(ben.person.home.rglob("ca.key"))
