"""nftables drops packets between namespaces in the requested direction only, and counts them."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos_tests.trackers.packet_loss import Network, PacketLink
from testkit.network_namespaces import Unavailable

# Nothing listens on the port. A packet that arrives is answered with a reset, and a dropped packet causes a
# timeout.
KNOCK = (
    "import errno, socket, sys\ns = socket.socket()\ns.settimeout(0.5)\n"
    "sys.exit(s.connect_ex((sys.argv[1], 9)) != errno.ECONNREFUSED)"
)


@pytest.fixture
def network() -> Iterator[Network]:
    try:
        with Network(["n1", "n2"]) as made:
            yield made
    except Unavailable as reason:
        pytest.skip(str(reason))


def arrives(network: Network, source: str, target: str) -> bool:
    command = [*network.prefix(source), sys.executable, "-S", "-c", KNOCK, network.hosts[target]]
    return subprocess.run(command, check=False).returncode == 0


def test_a_partition_drops_and_counts_all_packets(network: Network) -> None:
    link = PacketLink(network, "n1", "n2")
    assert arrives(network, "n1", "n2") and link.fault_hits == 0
    link.set(held=True)
    assert not arrives(network, "n1", "n2") and link.fault_hits > 0
    before = link.fault_hits
    link.heal()
    assert arrives(network, "n1", "n2") and link.fault_hits == before


def test_the_two_directions_are_independent(network: Network) -> None:
    there, back = PacketLink(network, "n1", "n2"), PacketLink(network, "n2", "n1")
    back.set(held=True)
    assert not arrives(network, "n1", "n2"), "the reply is dropped"
    assert there.fault_hits == 0 and back.fault_hits > 0


def test_a_lossy_link_drops_some_packets(network: Network) -> None:
    link = PacketLink(network, "n1", "n2")
    link.set(loss_chance=0.5)
    with ThreadPoolExecutor(5) as threads:  # Each lost packet costs a timeout.
        came = list(threads.map(lambda _: arrives(network, "n1", "n2"), range(20)))
    assert link.fault_hits > 0 and any(came)
