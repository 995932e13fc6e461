"""Connection methods that an earlier release lacks fall back to those that it has."""

from __future__ import annotations

import pytest

from testkit.network.internet import Internet, forward_port
from testkit.network.remote_team import RemoteTeam, person_on, share_random_file, transfer
from testkit.processes import wait_until
from testkit.upgrades.releases import Installation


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
