"""Connection methods that an earlier release lacks fall back to those that it has."""

from __future__ import annotations

import pytest

from cluster.node.data_folder import DataFolder
from testkit.network.internet import Internet, forward_port
from testkit.network.laptops import WAIT_SECONDS, Laptop, LaptopTeam
from testkit.network.remote_team import RemoteTeam, person_on, share_random_file, transfer
from testkit.processes import wait_until
from testkit.upgrades.releases import Installation
from trimaran.home import tracker_folder


@pytest.mark.parametrize(
    "earlier", ["ana", pytest.param("ben", marks=pytest.mark.long)], ids=["tracker", "peer"]
)
def test_the_relay_and_netcheck_work_in_a_mixed_team(
    internet: Internet, released: Installation, earlier: str
) -> None:
    hosts = {"ana": internet.host()}
    hosts |= {name: internet.host(internet.router(is_symmetric=True)) for name in ("ben", "cho")}
    ana, ben, cho = (
        person_on(internet, name, host, released.python if name == earlier else None)
        for name, host in hosts.items()
    )
    ana.answer("start", "--name", "ana")
    ana.answer("group", "create", "crew")
    for person in (ben, cho):
        person.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", person.home.name)
    assert ana.run("--version").stdout != ben.run("--version").stdout
    for sharer, downloader in ((ben, cho), (cho, ben)):
        assert [source["path"] for source in transfer(sharer, downloader)["sources"]] == ["relayed"]
        checked = downloader.run("netcheck", sharer.home.name)
        assert checked.returncode == 0, checked.stdout
        lacks_test_data = sharer.python is not None and released.version == "1.0.0"
        assert ("no test data" in checked.stdout) == lacks_test_data


@pytest.mark.long
def test_a_server_behind_nat_takes_over_from_an_earlier_release(
    internet: Internet, released: Installation
) -> None:
    ana = person_on(internet, "ana", internet.host(), released.python)
    ana.answer("start", "--name", "ana")
    ana.answer("group", "create", "crew")
    ben = person_on(internet, "ben", internet.host(internet.router()), released.python)
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
    cloud = internet.router(subnet="172.31.0")
    server = person_on(internet, "server", internet.host(cloud))
    for port in (7000, 7100):
        forward_port(cloud, port, server.host)
    server.answer("config", "advertise", f"{cloud.address}:7300")

    server.answer("cluster", "take-over", ana.answer("invite", "create", "--tracker")["link"])
    wait_until((ana.home / "tracker-moved").exists, 60, "the old tracker has stopped")
    ana.answer("stop")
    wait_until(lambda: ben.answer("status")["groups"] == ["crew"], 120, "Ben reaches the new tracker")
    transfer(server, ben)


@pytest.mark.long
def test_an_earlier_release_learns_that_its_relay_quota_is_used_up(
    internet: Internet, released: Installation
) -> None:
    ana = RemoteTeam(internet, service={"relay_user_bytes_per_day": 1}).add("ana", "public")
    ben = person_on(internet, "ben", internet.host(internet.router(is_symmetric=True)), released.python)
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
    share_random_file(ben, "model", 100)
    ana.run("netcheck", "ben")
    wait_until(lambda: "quota" in ben.answer("status")["reachability"], 60, "status names the quota")


def has_home_timers(laptop: Laptop) -> bool:
    return "timers for homes" in (tracker_folder(laptop.person.home) / "tracker.log").read_text()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_an_office_of_mixed_trackers_works_as_before_and_travels_once_upgraded(
    internet: Internet, released: Installation
) -> None:
    team, office = LaptopTeam(internet, python=released.python), internet.upnp_router()
    ana = team.add("ana", office, maps_port=False)
    team.python = None
    ben, cho = (team.add(name, office, maps_port=False) for name in ("ben", "cho"))
    for laptop in (ben, cho):
        team.add_trackers(laptop)
    for closed in (ben, ana):
        team.close_lid(closed)
        team.check_sync(*(laptop for laptop in team.laptops if laptop is not closed))
        team.open_lid(closed)
    # The new trackers must find the old one, and it them, after all addresses have changed.
    team.close_lid(cho)
    for laptop in team.laptops:
        team.go_home(laptop)
    team.check_sync(ana, ben)
    team.open_lid(cho)
    assert not any(map(has_home_timers, team.laptops))

    ana.answer("stop")
    ana.person.python = None
    ana.answer("start")
    wait_until(lambda: all(map(has_home_timers, team.laptops)), WAIT_SECONDS, "all have the timers for homes")
    ben.answer("config", "map_port", "true")
    wait_until(
        lambda: f"{office.address}:" in str(DataFolder(tracker_folder(ana.person.home)).address_book()),
        WAIT_SECONDS,
        "Ana knows Ben's public address",
    )
    team.close_lid(cho)
    team.go_to_cafe(ana)
    team.check_sync(ana, ben)


@pytest.mark.long
def test_an_offer_from_another_network_is_refused_while_the_tracker_is_older(
    internet: Internet, released: Installation
) -> None:
    team = LaptopTeam(internet, python=released.python)
    ana = team.add("ana", router := internet.router(), maps_port=False)
    forward_port(router, 7000, ana.person.host)
    ben = person_on(internet, "ben", internet.host(internet.router()))
    invite = ana.answer("invite", "create", "crew")["link"]
    ben.answer("join", invite, "--name", "ben", "--trackers", f"{router.address}:7000")
    assert "needs them all in one" in ben.rejection("cluster", "offer", "crew")[1]
