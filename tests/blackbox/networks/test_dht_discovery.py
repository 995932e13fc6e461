"""The team's devices find a tracker whose public address has changed, and nobody else can follow it."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import orjson
import pytest

from cluster.api.discovery_keys import info_hashes
from cluster.node.data_folder import DataFolder
from peer.home.home import load_cluster
from testkit.network.internet import Internet
from testkit.network.laptops import WAIT_SECONDS, Laptop, LaptopTeam
from testkit.network.remote_team import person_on
from testkit.network.routers import run_on
from testkit.processes import wait_until
from trimaran.home import tracker_folder

pytestmark = pytest.mark.timeout(900)

# Asks another device's daemon where the trackers are, as a device does that has lost them.
ASK_DAEMON = """
import asyncio, pathlib, sys
from cluster.api.certificates import peer_client_context
from cluster.client.address_updates import call_daemon
home = pathlib.Path(sys.argv[1])
tls = peer_client_context(home / "ca.pem", home / "peer.pem", home / "peer.key")
print(asyncio.run(call_daemon(tls, sys.argv[2], [sys.argv[3]])))
"""

# Greets a tracker as another node, on its API port. Prints the type of the response, if there is one.
GREET_AS_NODE = """
import socket, ssl, sys
from cluster.raft.transport import codec, transport
host, cluster_id, node_id, claimed_id, *certificate = sys.argv[1:]
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
if certificate:
    tls.load_cert_chain(*certificate)
opened = tls.wrap_socket(socket.create_connection((host, 7000)), server_hostname=transport.SERVER_NAME)
try:
    opened.sendall(codec.encode(codec.Hello(codec.PROTOCOL, cluster_id, claimed_id, node_id, 1, [], True)))
    response = opened.recv(4096)
except OSError:
    response = b""
print(type(codec.decode_greeting(response[4:])).__name__ if response else "")
"""


def key_of(laptop: Laptop) -> str:
    cluster = load_cluster(laptop.person.home)
    return cluster.discovery_key if cluster else ""


def until_it_has_a_key(laptop: Laptop) -> str:
    wait_until(lambda: bool(key_of(laptop)), WAIT_SECONDS, f"{laptop.name} has a discovery key")
    return key_of(laptop)


def packets(team: LaptopTeam) -> list[bytes]:
    assert team.dht_nodes is not None
    return [
        bytes.fromhex(line) for line in re.findall(r"^([0-9a-f]+)\n", team.dht_nodes.output(), re.MULTILINE)
    ]


def queries(team: LaptopTeam, method: bytes, since: int = 0) -> set[bytes]:
    """Return the info hashes in the queries that devices have sent to the DHT. Only they set the flag `ro`."""
    own = [packet for packet in packets(team)[since:] if b"2:roi1e" in packet and method in packet]
    return {packet.partition(b"9:info_hash20:")[2][:20] for packet in own}


def is_announced(team: LaptopTeam, key: str, since: int = 0) -> bool:
    return not queries(team, b"announce_peer", since).isdisjoint(info_hashes(key))


def turn_off_dht(laptop: Laptop) -> None:
    del laptop.person.variables["TRIMARAN_DHT_DISCOVERY"]
    laptop.answer("config", "dht_discovery", "false")


@pytest.mark.long
def test_members_find_the_only_tracker_at_its_new_address_and_a_removed_one_does_not(
    internet: Internet,
) -> None:
    team = LaptopTeam(internet, has_dht=True)
    ana = team.add("ana")
    online, offline, removed = (
        team.add(name, internet.router(), maps_port=False) for name in ("ben", "cho", "eve")
    )
    keys = [until_it_has_a_key(laptop) for laptop in (online, offline, removed)]
    assert len(set(keys)) == 3

    ana.answer("member", "remove", "crew", "eve", "--yes")
    removal = len(
        packets(team)
    )  # A member's key can be announced between its registration and its first lease.
    removed.answer("group", "create", "eves-own")
    for laptop in (offline, removed):
        laptop.answer("stop")
    team.change_public_address(ana)
    team.check_sync(ana, online)
    offline.answer("start")
    team.check_sync(ana, online, offline)
    assert [is_announced(team, key, since=removal) for key in keys] == [True, True, False]


@pytest.mark.long
def test_a_removed_member_does_not_learn_where_the_other_trackers_are(internet: Internet) -> None:
    team = LaptopTeam(internet)
    ana, ben, eve = team.add("ana"), team.add("ben"), team.add("eve")
    team.add_trackers(ben)
    status_url = f"https://{ana.router.address}:7000/v1/status"
    listen_port = ana.answer("status")["listen"].rpartition(":")[2]
    daemon = [ana.answer("status")["peer_id"], f"https://{ana.router.address}:{listen_port}"]

    def what_eve_hears() -> str:
        login = eve.person.home / "login.pem"
        command = [*eve.person.host.prefix, sys.executable, "-c", ASK_DAEMON, str(eve.person.home), *daemon]
        from_daemon = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        assert "https://" in from_daemon
        return orjson.dumps(
            [run_on(eve.person.host, f"curl -sk --cert {login} {status_url}"), from_daemon]
        ).decode()

    wait_until(
        lambda: what_eve_hears().count(f"{ben.router.address}:") == 2, WAIT_SECONDS, "a member is told"
    )
    assert f"{ben.router.address}:" not in run_on(internet.host(), f"curl -sk {status_url}")

    ana.answer("member", "remove", "crew", "eve", "--yes")
    eve.answer("group", "create", "eves-own")
    team.change_public_address(ben)
    new_address = f"{ben.home_router.address}:"
    wait_until(
        lambda: new_address in str(load_cluster(ana.person.home)), WAIT_SECONDS, "Ana's daemon knows it"
    )
    team.check_sync(ana, ben)
    assert new_address not in what_eve_hears()
    assert new_address not in str(load_cluster(eve.person.home))


@pytest.mark.long
def test_two_trackers_find_each_other_and_the_keys_change_when_one_leaves(internet: Internet) -> None:
    team = LaptopTeam(internet, has_dht=True)
    ana, ben, cho = team.three_homes()
    first_keys = {laptop: until_it_has_a_key(laptop) for laptop in team.laptops}
    for laptop in (ben, cho):
        team.close_lid(laptop)
    team.go_to_cafe(ana)
    team.change_public_address(ben)
    team.open_lid(ben)
    team.check_sync(ana, ben)

    team.open_lid(cho)
    team.check_sync(ana, ben, cho)
    cho.answer("cluster", "leave", "--yes")
    for laptop, key in first_keys.items():
        wait_until(lambda: key_of(laptop) != key, WAIT_SECONDS, f"{laptop.name} has a new key")  # noqa: B023


@pytest.mark.long
def test_the_setting_and_an_access_key_keep_a_device_out_of_the_dht(internet: Internet) -> None:
    team = LaptopTeam(internet, has_dht=True)
    ana = team.add("ana")
    turn_off_dht(ana)
    ben, cho = team.add("ben", maps_port=False), team.add("cho", maps_port=False)
    keys = [until_it_has_a_key(laptop) for laptop in (ben, cho)]
    server = person_on(internet, "server", internet.host())
    server.variables["TRIMARAN_KEY"] = ana.answer("key", "create", "crew", "--name", "builds")["key"]
    server.answer("ls", "crew")
    cluster = load_cluster(server.home)
    assert cluster is not None and cluster.is_in_a_home and not cluster.discovery_key

    team.check_sync(ana, ben, cho)
    assert not queries(team, b"get_peers"), "a device that reaches a quorum does not search"

    turn_off_dht(ben)
    ben.answer("stop")
    team.change_public_address(ana)
    ben.answer("start")
    # Cho's search shows that there has been time for Ben's, and for Ana's announcement.
    wait_until(
        lambda: f"{ana.home_router.address}:" in str(ana.tracker_status()), WAIT_SECONDS, "Ana's new address"
    )
    wait_until(lambda: bool(queries(team, b"get_peers")), WAIT_SECONDS, "Cho searches")
    assert queries(team, b"get_peers") <= set(info_hashes(keys[1]))
    assert not queries(team, b"announce_peer")

    # A new invite remains as the remedy.
    ben.answer("join", ana.answer("invite", "create", "crew")["link"])
    team.check_sync(ana, ben)


@pytest.mark.long
def test_the_open_status_has_only_the_public_address_at_which_a_tracker_has_joined(
    internet: Internet,
) -> None:
    team = LaptopTeam(internet)
    ana, ben = team.add("ana"), team.add("ben", maps_port=False)
    team.go_to(ben, internet.backbone)
    team.add_trackers(ben)
    first_address = f"{ben.person.host.address}:"
    team.go_to(ben, internet.backbone)
    new_address = f"{ben.person.host.address}:"
    wait_until(lambda: new_address in str(load_cluster(ana.person.home)), WAIT_SECONDS, "Ana knows it")
    team.check_sync(ana, ben)
    # The `cluster status` of earlier releases dials the listed address, without a login.
    public_status = run_on(internet.host(), f"curl -sk https://{ana.router.address}:7000/v1/status")
    assert first_address in public_status and new_address not in public_status


@pytest.mark.long
def test_raft_on_the_open_port_needs_the_key_of_a_node(internet: Internet) -> None:
    team = LaptopTeam(internet)
    ana, ben, eve = team.add("ana"), team.add("ben"), team.add("eve")
    team.add_trackers(ben)
    status, bens_id = ana.tracker_status(), ben.tracker_status()["node"]
    target = [ana.router.address, status["cluster_id"], status["node"], bens_id]

    def response(*certificate: Path) -> str:
        command = [
            *eve.person.host.prefix,
            sys.executable,
            "-c",
            GREET_AS_NODE,
            *target,
            *map(str, certificate),
        ]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    assert response() == ""
    assert response(eve.person.home / "peer.pem", eve.person.home / "peer.key") == "Reject"
    bens = DataFolder(tracker_folder(ben.person.home))
    assert response(bens.certificate, bens.key) == "Welcome"
