"""A tracker on a laptop can be reached from outside, found again in its network, and moved to another device."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from testkit.cli_users import Person
from testkit.network.internet import Internet, forward_port
from testkit.network.remote_team import person_on, transfer
from testkit.network.routers import run_on
from testkit.network_namespaces import Host
from testkit.processes import wait_until


def founder(internet: Internet, host: Host) -> Person:
    ana = person_on(internet, "ana", host)
    assert "take-over" in ana.run("start", "--name", "ana").stdout
    ana.answer("group", "create", "crew")
    return ana


def invited(internet: Internet, inviter: Person, name: str, host: Host, *options: str) -> Person:
    person = person_on(internet, name, host)
    person.answer("join", inviter.answer("invite", "create", "crew")["link"], "--name", name, *options)
    return person


def until_connected(person: Person) -> None:
    wait_until(
        lambda: person.answer("status")["groups"] == ["crew"], 120, f"{person.home.name} reaches a quorum"
    )


def test_the_owner_or_the_recipient_can_name_a_public_address(internet: Internet) -> None:
    router = internet.router()
    ana = founder(internet, internet.host(router))
    forward_port(router, 7000, ana.host)
    assert "private" in ana.answer("invite", "create", "crew")["warning"]
    ben = invited(
        internet, ana, "ben", internet.host(internet.router()), "--trackers", f"{router.address}:7000"
    )
    transfer(ana, ben)

    ana.answer("start", "--advertise", f"{router.address}:7300")
    assert not ana.answer("invite", "create", "crew").get("warning")
    transfer(ben, invited(internet, ana, "cho", internet.host(internet.router())))


@pytest.mark.parametrize("more_trackers", [0, pytest.param(2, marks=pytest.mark.long)])
def test_laptops_find_each_other_after_all_addresses_have_changed(
    internet: Internet, more_trackers: int
) -> None:
    office = internet.router()
    ana = founder(internet, internet.host(office))
    people = [ana, invited(internet, ana, "ben", internet.host(office))]
    for number in range(more_trackers):
        people.append(person_on(internet, f"laptop{number}", internet.host(office)))
        assert people[-1].answer("join", ana.answer("invite", "create", "--tracker")["link"])["admitted"]
    for person in people:
        run_on(person.host, "ip link set eth0 down")
    for person in people:
        internet.renumber(person.host, office)
    for person in people:
        until_connected(person)


def test_a_server_takes_over_and_all_members_follow(internet: Internet) -> None:
    ana = founder(internet, internet.host())
    online = invited(internet, ana, "ben", internet.host(internet.router()))
    offline = invited(internet, ana, "cho", internet.host(internet.router()))
    transfer(ana, offline)
    offline.answer("stop")
    ana.answer("key", "create", "crew", "--name", "builds")

    server = person_on(internet, "server", internet.host())
    result = server.answer("cluster", "take-over", ana.answer("invite", "create", "--tracker")["link"])
    assert result["access_keys"] == ["crew/builds"]
    assert server.answer("cluster", "take-over") == result
    wait_until((ana.home / "tracker-moved").exists, 60, "the old tracker has stopped")
    offline.answer("start")
    until_connected(offline)
    transfer(ana, online)

    ana.answer("stop")
    transfer(online, offline)
    transfer(offline, invited(internet, server, "dan", internet.host()))
    assert server.answer("status")["trackers"] == {"answering": 1, "all": 1}


@pytest.mark.long
def test_an_interrupted_take_over_continues_without_the_invite(internet: Internet) -> None:
    ana, server = founder(internet, internet.host()), person_on(internet, "server", internet.host())
    server.answer("join", ana.answer("invite", "create", "--tracker")["link"])
    assert "older tracker" in ana.rejection("cluster", "take-over")[1]
    ana.answer("stop")
    assert server.rejection("cluster", "take-over")[0] == 6
    server.answer("stop")
    ana.answer("start")
    server.answer("cluster", "take-over")
    ana.answer("stop")
    server.answer("group", "create", "other")


def laptop_with_a_remote_member(
    internet: Internet, prepare: Callable[[Host], Host] = lambda host: host
) -> tuple[Person, Person]:
    """Return Ana, who runs the tracker behind a forwarded port, and Ben in another home. `prepare` adjusts their hosts."""
    router = internet.router()
    ana = founder(internet, prepare(internet.host(router)))
    forward_port(router, 7000, ana.host)
    ana.answer("start", "--advertise", f"{router.address}:7300")
    return ana, invited(internet, ana, "ben", prepare(internet.host(internet.router())))


def check_sync_without_the_laptop(laptop: Person, first: Person, second: Person) -> None:
    wait_until((laptop.home / "tracker-moved").exists, 60, "the old tracker has stopped")
    laptop.answer("stop")
    folders = [person.home.with_suffix(".work") for person in (first, second)]
    for person, folder in zip((first, second), folders, strict=True):
        folder.mkdir()
        (folder / person.home.name).write_text("edit")
        until_connected(person)
        person.answer("sync", "add", "crew/work", str(folder), "--yes")
    wait_until(
        lambda: all((folder / person.home.name).exists() for folder in folders for person in (first, second)),
        120,
        "each has the other's file",
    )


@pytest.mark.long
def test_the_tracker_moves_to_a_server_behind_one_to_one_nat(internet: Internet) -> None:
    ana, ben = laptop_with_a_remote_member(internet)
    cloud = internet.router(subnet="172.31.0")
    server = person_on(internet, "server", internet.host(cloud))
    link = ana.answer("invite", "create", "--tracker")["link"]

    attempt = server.run("cluster", "take-over", link)
    assert "address is private" in attempt.stderr and "config advertise" in attempt.stderr
    server.answer("config", "advertise", f"{cloud.address}:7300")
    assert (
        f"at {cloud.address}:7000. Nothing was changed" in server.rejection("cluster", "take-over", link)[1]
    )
    assert not (server.home / "tracker").exists() and len(ana.answer("device", "list")) == 1

    for port in (7000, 7300):
        forward_port(cloud, port, server.host)
    assert server.answer("cluster", "take-over", link)["addresses"][0] == f"https://{cloud.address}:7000"
    check_sync_without_the_laptop(ana, server, ben)


@pytest.mark.long
def test_the_tracker_moves_to_a_name_whose_address_then_changes(internet: Internet) -> None:
    router = internet.router()

    def with_dns(host: Host) -> Host:
        return internet.set_hosts(host, {"nas.example": [router.address]})

    ana, ben = laptop_with_a_remote_member(internet, with_dns)
    nas = person_on(internet, "nas", with_dns(internet.host(router)))
    forward_port(router, 7000, nas.host)
    nas.answer("config", "advertise", "nas.example:7300")
    nas.answer("cluster", "take-over", ana.answer("invite", "create", "--tracker")["link"])
    wait_until((ana.home / "tracker-moved").exists, 60, "the old tracker has stopped")
    until_connected(ben)

    router = internet.renumber(router, internet.backbone)
    for person in (ben, nas):
        with_dns(person.host)
    check_sync_without_the_laptop(ana, nas, ben)


@pytest.mark.long
def test_the_tracker_moves_to_a_device_whose_router_forwards_the_ports(internet: Internet) -> None:
    ana, ben = laptop_with_a_remote_member(internet)
    nas = person_on(internet, "nas", internet.host(internet.upnp_router()))
    nas.answer("config", "map_port", "true")
    nas.answer("cluster", "take-over", ana.answer("invite", "create", "--tracker")["link"])
    check_sync_without_the_laptop(ana, nas, ben)


@pytest.mark.long
def test_a_neighbour_who_slept_through_a_move_follows_without_hairpin_nat(internet: Internet) -> None:
    router = internet.router()
    ana = founder(internet, internet.host(router))
    forward_port(router, 7000, ana.host)
    ana.answer("start", "--advertise", f"{router.address}:7300")
    ben = invited(internet, ana, "ben", internet.host(router))
    transfer(ana, ben)
    ben.answer("stop")
    server = person_on(internet, "server", internet.host())
    server.answer("cluster", "take-over", ana.answer("invite", "create", "--tracker")["link"])
    wait_until((ana.home / "tracker-moved").exists, 60, "the old tracker has stopped")
    ben.answer("start")
    until_connected(ben)


@pytest.mark.long
def test_a_tracker_is_not_shown_as_ready_if_another_has_its_address(internet: Internet) -> None:
    office = internet.router()
    ana = founder(internet, internet.host(office))
    ben, cho = (person_on(internet, name, internet.host(office)) for name in ("ben", "cho"))
    for person in (ben, cho):
        assert person.answer("join", ana.answer("invite", "create", "--tracker")["link"])["admitted"]
    wait_until(lambda: "may fail: yes" in ana.run("cluster", "status").stdout, 60, "three voters")
    run_on(ben.host, "ip addr flush dev eth0")
    run_on(cho.host, f"ip addr add {ben.host.address}/24 dev eth0")
    run_on(ana.host, "ip neigh flush all")
    wait_until(
        lambda: "may fail: NO" in ana.run("cluster", "status").stdout, 120, "the link to Ben times out"
    )
