"""A tracker answers multicast DNS only within its own private subnets."""

from __future__ import annotations

import subprocess
import sys

from testkit.network.internet import Internet
from testkit.network.remote_team import person_on
from testkit.network.routers import run_on
from testkit.network_namespaces import Host
from testkit.processes import wait_until

# Sends a query for all trackers to one host, and prints the addresses in the response, if there is one.
QUERY = """
import socket, sys
from zeroconf import DNSIncoming, DNSOutgoing, DNSQuestion
query = DNSOutgoing(0, multicast=False)
query.add_question(DNSQuestion("_trimaran._tcp.local.", 12, 1))
with socket.socket(type=socket.SOCK_DGRAM) as sock:
    sock.settimeout(2)
    sock.sendto(query.packets()[0], (sys.argv[1], 5353))
    try:
        records = DNSIncoming(sock.recv(9000)).answers()
    except OSError:
        records = []
print(*(socket.inet_ntoa(record.address) for record in records if record.type == 1))
"""


def query(source: Host, address: str) -> list[str]:
    command = [*source.prefix, sys.executable, "-c", QUERY, address]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()


def test_only_a_neighbour_gets_an_answer_and_learns_only_its_own_network(internet: Internet) -> None:
    router, internet_host = internet.router(), internet.host()
    laptop, neighbour = internet.host(router), internet.host(router)
    # The laptop has a second private network, and is in a public subnet together with its neighbour.
    run_on(laptop, "ip addr add 172.20.5.9/24 dev eth0; ip addr add 11.88.0.1/24 dev eth0")
    run_on(neighbour, "ip addr add 11.88.0.2/24 dev eth0")
    run_on(router, f"nft add rule ip nat in iifname eth0 udp dport 5353 dnat to {laptop.address}")
    person_on(internet, "ana", laptop).answer("start", "--name", "ana")

    wait_until(lambda: query(neighbour, laptop.address), 120, "the tracker's answer")
    assert query(internet_host, router.address) == []
    assert query(neighbour, "11.88.0.1") == []
    assert set(query(neighbour, laptop.address)) <= {laptop.address}
