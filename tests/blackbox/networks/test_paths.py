"""Real daemons exchange files in every kind of network, and directly wherever the routers allow it."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

import trimaran
from testkit.cli_users import ROOT, Person, install_startup_code
from testkit.network.internet import Internet, drop, forward_port, ipv6_address, limit_upload
from testkit.network.remote_team import RemoteTeam, download, person_on, share_random_file, transfer
from testkit.network.routers import received_from_outside, run_on
from testkit.processes import Process, wait_until

long = pytest.mark.long


def documented_paths() -> dict[str, list[str]]:
    """Return the rows of the manual's table, by network."""
    table = (ROOT / "docs/reference/network.md").read_text().partition("| Network |")[2].partition("\n\n")[0]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()[2:]]
    return {network: paths for network, *paths in rows}


def best_path(sharer: Person, downloader: Person) -> str:
    *_, check = downloader.answer("netcheck", sharer.home.name)
    return str(next(step["name"] for step in check["steps"] if step["is_ok"]))


def paths_in_status(person: Person) -> list[str]:
    return [peer["path"] for peer in person.answer("status")["peers"]]


def done_bytes(person: Person) -> int:
    return sum(row["done_bytes"] for row in person.answer("transfer", "list"))


@pytest.mark.parametrize(
    "network",
    [
        pytest.param(name, marks=() if name in ("resetting NAT", "proxy") else long)
        for name in documented_paths()
    ],
)
def test_files_travel_both_ways_on_the_documented_paths(internet: Internet, network: str) -> None:
    team = RemoteTeam(internet)
    server, home, member = (
        team.add("server", "public"),
        team.add("home", "dropping NAT"),
        team.add("member", network),
    )
    pairs = [(server, member), (member, server), (home, member), (member, home)]
    for sharer, downloader in pairs:
        transfer(sharer, downloader)
    with ThreadPoolExecutor() as threads:
        assert list(threads.map(lambda pair: best_path(*pair), pairs)) == documented_paths()[network]


@long
@pytest.mark.parametrize(
    ("sharers", "downloaders", "round_trip_ms"),
    [
        ("public", "dropping NAT", 0),
        ("dropping NAT", "public", 0),
        ("dropping NAT", "dropping NAT", 0),
        ("dropping NAT", "dropping NAT", 50),
        ("IPv6 firewall", "IPv6 firewall", 0),
    ],
)
def test_little_of_a_large_download_passes_through_the_tracker(
    internet: Internet, sharers: str, downloaders: str, round_trip_ms: int
) -> None:
    team = RemoteTeam(internet)
    internet.delay_seconds = round_trip_ms / 4000
    ana, ben = team.add("ana", sharers), team.add("ben", downloaders)
    limit_upload(ana.host, 100)
    result = transfer(ana, ben, 256 << 20)
    relayed_share = received_from_outside(team.server.host) / result["size_bytes"]
    print(f"{relayed_share:.1%} through the tracker, in {result['seconds']:.1f} s")
    assert relayed_share < 0.1


@pytest.mark.parametrize("ending", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=long)])
def test_a_punched_download_outlives_the_tracker(internet: Internet, ending: signal.Signals) -> None:
    team = RemoteTeam(internet)
    ana, ben = team.add("ana", "dropping NAT"), team.add("ben", "dropping NAT")
    file = share_random_file(ana, "film", 48 << 20)
    ana.answer("config", "limit_upload", "1M")
    with ThreadPoolExecutor() as threads:
        result = threads.submit(download, ben, file)
        wait_until(lambda: paths_in_status(ben) == ["punched"], 60, "the download has left the relay")
        mark = done_bytes(ben) + (4 << 20)
        wait_until(lambda: done_bytes(ben) > mark, 60, "the relayed requests have ended")
        team.tracker.send(ending)
        ana.answer("config", "limit_upload", "0")
        assert [source["path"] for source in result.result()["sources"]] == ["punched"]


@pytest.mark.parametrize(
    ("network", "path"),
    [
        ("dropping NAT", "punched"),
        pytest.param("public", "reversed", marks=long),
        pytest.param("symmetric NAT", "relayed", marks=long),
    ],
)
def test_a_removed_member_is_cut_off_during_a_flood_of_tickets(
    internet: Internet, network: str, path: str
) -> None:
    team = RemoteTeam(internet)
    ana, ben = team.add("ana", "dropping NAT"), team.add("ben", network)
    # Only the revocation may end Ben's connection, and not the timeout of a ping.
    ana.answer("stop")
    without_pings = "import peer.swarm.connections\npeer.swarm.connections.PING_SECONDS = 3600"
    replace(ana, variables=ana.variables | install_startup_code(internet.folder, without_pings)).answer(
        "start"
    )
    share_random_file(ana, "film", 32 << 20)
    limit_upload(ana.host, 8)
    internet.callback(ben.start("get", "crew/film", "-o", str(internet.folder / "copy")).kill)
    wait_until(lambda: paths_in_status(ben) == [path], 60, f"the download is {path}")
    limit_upload(ana.host, 100)
    ana.answer("config", "limit_upload", "200K")
    command = [
        sys.executable,
        "-m",
        "testkit.network.ticket_flood",
        team.server.host.address,
        ana.answer("status")["peer_id"],
    ]
    flood = Process(
        command, internet.folder / "flood.log", environment=ana.environment, prefix=internet.host().prefix
    )
    internet.callback(flood.kill)
    wait_until(lambda: "flooding" in flood.output(), 60, "the flood has begun", [flood])

    # A frozen daemon cannot end its download by itself, as an honest one would.
    os.kill(ben.answer("status")["pid"], signal.SIGSTOP)
    with trimaran.connect(ana.home) as client:
        assert any(row.peers for row in client.transfers.list())
        with ThreadPoolExecutor() as threads:
            removal = threads.submit(client.members.remove, "crew", "ben")
            seconds = wait_until(
                lambda: not any(row.peers for row in client.transfers.list()), 60, "Ben is cut off"
            )
            removal.result()
    print(f"cut off after {seconds:.2f} s")


def test_trackers_behind_a_round_robin_load_balancer_forward_circuits(internet: Internet) -> None:
    balancer = internet.router(subnet="10.5.0")
    nodes = [internet.host(balancer) for _ in range(3)]
    team = RemoteTeam(internet, nodes[0], balancer.address)
    team.add_tracker("n2", nodes[1])
    team.add_tracker("n3", nodes[2])
    wait_until(lambda: "may fail: yes" in team.server.run("cluster", "status").stdout, 60, "three voters")
    forward_port(balancer, 443, *nodes)
    run_on(
        balancer, "nft add rule ip nat out iifname eth0 masquerade"
    )  # The nodes see only the balancer's address.
    ana, ben = team.add("ana", "dropping NAT"), team.add("ben", "dropping NAT")
    for result in (transfer(ana, ben), transfer(ben, ana)):
        assert [source["path"] for source in result["sources"]] == ["relayed"]


def test_status_and_netcheck_name_a_black_hole_for_large_packets(internet: Internet) -> None:
    router = internet.router()
    team = RemoteTeam(internet, internet.host(router), router.address)
    forward_port(router, 443, team.server.host)
    ana = team.add("ana", "public")
    ana.answer("stop")
    drop(router, "meta length gt 500")
    [problem] = ana.answer("status")["problems"]
    assert "MTU" in problem["details"][0] and "invite" not in problem["remedy"]
    checked = ana.run("netcheck")
    assert checked.returncode == 6 and "failed  TLS" in checked.stdout


def relay_step(person: Person) -> Any:
    (check,) = person.answer("netcheck")
    return next(step for step in check["steps"] if step["name"] == "relay")


def paths_of(result: Any) -> list[str]:
    return [source["path"] for source in result["sources"]]


def test_neighbours_connect_directly_in_spite_of_an_advertised_address_and_a_vpn(internet: Internet) -> None:
    team = RemoteTeam(internet)
    office, vpn = internet.router(), internet.router(subnet="10.8.0", is_symmetric=True)
    host = internet.host(office)
    run_on(vpn, f"ip link add tunnel up master lan type veth peer name tun0 netns {host.name}")
    run_on(
        host, "ip link set tun0 up; ip addr add 10.8.0.99/24 dev tun0; ip route replace default via 10.8.0.1"
    )
    ana, ben = team.add_on("ana", host), team.add_on("ben", internet.host(office))
    ana.answer("start", "--advertise", f"{office.address}:7300")  # The router has no hairpin NAT.
    transfer(ana, ben)
    assert best_path(ana, ben) == "direct"


@pytest.mark.long
def test_a_path_that_stalls_after_the_handshake_yields_to_the_relay(internet: Internet) -> None:
    team = RemoteTeam(internet)
    router = internet.router()
    ana, ben = team.add("ana", "public"), team.add_on("ben", internet.host(router))
    run_on(ana.host, "ip link set eth0 gso_max_segs 1")  # The filter must see real packets.
    run_on(router, "sysctl -qw net.netfilter.nf_conntrack_acct=1")
    drop(router, f"ip saddr {ana.host.address} ct bytes gt 65536")
    assert paths_of(transfer(ana, ben)) == ["relayed"]
    assert best_path(ana, ben) == "relayed"


@pytest.mark.skipif(not shutil.which("haproxy"), reason="haproxy is not installed")
def test_a_device_serves_through_a_firewall_that_allows_only_tls(internet: Internet) -> None:
    team = RemoteTeam(internet)
    router = internet.router()
    internet.allow_only_tls(router, team.server.host)
    ana, ben = team.add("ana", "public"), team.add_on("ben", internet.host(router))
    assert paths_of(transfer(ben, ana)) == ["relayed"]
    assert relay_step(ben)["is_ok"]


def test_a_used_up_relay_quota_is_named_and_leaves_hole_punching(internet: Internet) -> None:
    team = RemoteTeam(internet, service={"relay_user_bytes_per_day": 1})
    ana, ben = team.add("ana", "dropping NAT"), team.add("ben", "dropping NAT")
    assert paths_of(transfer(ana, ben)) == ["punched"]
    wait_until(lambda: "relay quota" in ana.answer("status")["reachability"], 60, "status names the quota")
    step = relay_step(ana)
    assert not step["is_ok"] and "relay quota" in step["hint"]


@long
def test_a_hole_is_punched_over_ipv4_if_the_sharers_ipv6_leads_nowhere(internet: Internet) -> None:
    team = RemoteTeam(internet)
    people = []
    for name in ("ana", "ben"):
        host = internet.dual_stack_host(router := internet.router())
        host = internet.set_hosts(
            host, {"tracker.example": [team.server.host.address, ipv6_address(team.server.host)]}
        )
        if name == "ana":
            drop(router, "meta nfproto ipv6")
        people.append(team.add_on(name, host, entry="tracker.example:443"))
    ana, ben = people
    transfer(ana, ben)
    assert best_path(ana, ben) == "punched"


def test_netcheck_names_the_ip_version_that_a_network_lacks(internet: Internet) -> None:
    person = person_on(internet, "ana", internet.ipv6_only_host())
    checked = person.run("netcheck", "--trackers", "11.77.0.99:443")
    assert checked.returncode == 6 and "only IPv6" in checked.stdout
    router = internet.router()
    run_on(
        router,
        "nft add table ip deny; nft 'add chain ip deny in { type filter hook prerouting priority 0; }'",
    )
    run_on(router, "nft add rule ip deny in ip daddr 10.99.0.1 reject with icmp net-unreachable")
    checked = person_on(internet, "ben", internet.host(router)).run("netcheck", "--trackers", "10.99.0.1:443")
    assert "within the tracker's network" in checked.stdout


@long
def test_a_connection_that_a_router_has_forgotten_is_not_used_again(internet: Internet) -> None:
    team = RemoteTeam(internet)
    router = internet.router()
    run_on(router, "sysctl -qw net.netfilter.nf_conntrack_tcp_timeout_established=30")
    # With this, the router's table shows a forgotten connection again as soon as it carries data.
    run_on(router, "sysctl -qw net.netfilter.nf_conntrack_tcp_loose=1")
    ana, ben = team.add("ana", "public"), team.add_on("ben", internet.host(router))
    transfer(ana, ben)

    def open_ports() -> set[str]:
        sockets = run_on(ben.host, f"ss -Htn state established dst {ana.host.address}")
        return set(re.findall(rf"{ben.host.address}:(\d+)", sockets))

    def remembered_ports() -> set[str]:
        table = run_on(router, "cat /proc/net/nf_conntrack")
        return set(re.findall(rf"ESTABLISHED src=\S+ dst={ana.host.address} sport=(\d+)", table))

    used = open_ports()
    wait_until(lambda: not used <= remembered_ports(), 120, "the router has lost one of the connections")
    forgotten = used - remembered_ports()
    download(ben, share_random_file(ana, "later", 4 << 20))
    assert not forgotten & remembered_ports()


def test_a_member_behind_a_login_page_is_not_told_to_give_a_ca(internet: Internet) -> None:
    team, hotel = RemoteTeam(internet), internet.router()
    ana = team.add_on("ana", internet.host(hotel))
    ana.answer("stop")
    # Any server with another certificate looks like a login page.
    portal = person_on(internet, "portal", internet.host())
    portal.answer("start", "--name", "portal")
    run_on(hotel, f"nft add rule ip nat in iifname lan tcp dport 443 dnat to {portal.host.address}:7000")
    for command in ("netcheck", "group create x"):
        result = ana.run(*command.split())
        assert "login page" in result.stdout + result.stderr and "--ca" not in result.stderr
