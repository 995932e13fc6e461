"""The addresses that a peer announces while its network changes.

The tests run in a network namespace of their own, so no packet leaves the device.
"""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from peer.tracker.local_addresses import LocalAddresses

# The child takes the `ip` commands to run between calls of `urls`, and the trackers' host names.
CHILD = """
import json, subprocess, sys
sys.path[:0] = json.loads(sys.argv[1])
from test_local_addresses import urls_while_the_network_changes
print(json.dumps(urls_while_the_network_changes(*json.loads(sys.argv[2]))))
"""
NAMES = {
    "tracker.example": ["2001:db8:1::1", "10.9.0.1"],
    "six.example": ["2001:db8:1::1"],
    "this-machine": ["127.0.1.1"],
}
NETWORK = [
    "addr add 10.9.0.1/32 dev lo",
    "addr add 2001:db8:1::1/128 dev lo nodad",
    "addr add 10.9.0.50/32 dev lo",
    "addr add 2001:db8:1::50/128 dev lo nodad",
    "route replace local 10.9.0.1 dev lo src 10.9.0.50 table local",
    "route add 192.0.2.0/24 dev lo src 10.9.0.50",
]
OTHER_NETWORK = [
    "addr add 10.9.0.60/32 dev lo",
    "route replace local 10.9.0.1 dev lo src 10.9.0.60 table local",
]


def urls_while_the_network_changes(
    host: str, trackers: list[str], changes: list[list[str]]
) -> list[list[str]]:
    """Run inside the network namespace, and report the peer's URLs after each network change."""

    def resolve(name: str, *_: object, **__: object) -> list[tuple[object, ...]]:
        return [(0, 0, 0, "", (address, 0)) for address in NAMES.get(name, [name])]

    socket.getaddrinfo = resolve  # type: ignore[assignment]
    addresses = LocalAddresses("https", host, 7300, lambda: trackers)
    told = []
    for commands in [["link set lo up"], *changes]:
        for command in commands:
            subprocess.run(["ip", *command.split()], check=True)
        told.append(addresses.urls())
    return told


def urls(host: str, trackers: list[str], *changes: list[str]) -> list[list[str]]:
    command = ["unshare", "-rn", sys.executable, "-c", CHILD]
    folders = [str(Path(__file__).parent), str(Path.cwd())]
    done = subprocess.run(
        [*command, json.dumps(folders), json.dumps([host, trackers, changes])],
        capture_output=True,
        text=True,
        check=False,
    )
    if "unshare" in done.stderr:
        pytest.skip(f"no network namespace can be made here: {done.stderr.strip()}")
    assert done.returncode == 0, done.stderr
    told: list[list[str]] = json.loads(done.stdout)
    return told


def test_dual_stack_tracker() -> None:
    trackers = ["https://tracker.example:7000"]
    assert urls("0.0.0.0", trackers, NETWORK)[-1] == ["https://10.9.0.50:7300"]
    assert urls("", trackers, NETWORK)[-1][0] == "https://10.9.0.50:7300"
    assert urls("", trackers, NETWORK)[-1][1].startswith("https://[2001:db8:1::")


def test_addresses_track_network_changes() -> None:
    trackers = ["https://tracker.example:7000"]
    assert urls("0.0.0.0", trackers, NETWORK, OTHER_NETWORK) == [
        [],  # The device has no network yet.
        ["https://10.9.0.50:7300"],
        ["https://10.9.0.60:7300"],
    ]


def test_other_interfaces_follow_the_route_to_the_tracker_except_container_bridges() -> None:
    interfaces = [
        command
        for name, address in (("docker0", "172.17.0.1"), ("wlan0", "192.168.1.5"))
        for command in (f"link add {name} up type bridge", f"addr add {address}/24 dev {name}")
    ]
    assert urls("0.0.0.0", ["https://tracker.example:7000"], NETWORK + interfaces)[-1] == [
        "https://10.9.0.50:7300",
        "https://192.168.1.5:7300",
    ]


@pytest.mark.parametrize(
    ("host", "advertised_count", "local"),
    [("10.9.0.50", 1, ["https://10.9.0.50:7300"]), ("10.9.0.50", 8, []), ("127.0.0.1", 1, [])],
)
def test_advertised_addresses_come_first(host: str, advertised_count: int, local: list[str]) -> None:
    advertised = [f"https://host{number}.example:7300" for number in range(advertised_count)]
    assert LocalAddresses("https", host, 7300, list, advertised).urls() == advertised + local


@pytest.mark.parametrize("tracker", ["this-machine", "six.example"])
def test_loopback_is_never_announced_to_network_trackers(tracker: str) -> None:
    assert urls("0.0.0.0", [f"https://{tracker}:7000"], NETWORK) == [[], ["https://10.9.0.50:7300"]]


@pytest.mark.parametrize("tracker", ["127.0.0.1", "localhost", "[::1]"])
def test_loopback_is_announced_to_loopback_trackers(tracker: str) -> None:
    addresses = LocalAddresses("https", "0.0.0.0", 7300, lambda: [f"https://{tracker}:7000"])
    assert addresses.urls() == ["https://127.0.0.1:7300"]


def test_specific_listen_address_is_announced() -> None:
    addresses = LocalAddresses("http", "::1", 7300, lambda: ["https://tracker.example:7000"])
    assert addresses.urls() == ["http://[::1]:7300"]
