"""A tracker on a laptop can be reached from outside, found again in its network, and moved to another device."""

from __future__ import annotations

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
