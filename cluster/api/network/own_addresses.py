"""The IPv4 addresses at which other computers may reach this one.

A home's tracker is made with them (`peer/background/tracker.py`), and follows them (`cluster/node/moves.py`).
"""

from __future__ import annotations

import socket
from collections.abc import Iterable
from ipaddress import IPv4Address
from typing import Final

import ifaddr

LOOPBACK: Final = "127.0.0.1"
HOSTS_MAX: Final = 4
_FAR_AWAY: Final = "192.0.2.1"  # for documentation (RFC 5737); the route to unknown networks leads there
# Bridges to the containers and virtual machines on this computer.
_INNER_INTERFACES: Final = ("docker", "br-", "virbr", "veth", "lxcbr", "lxdbr", "podman", "cni", "vmnet")


def own_hosts(towards: Iterable[str] = ()) -> list[str]:
    """Return this computer's addresses; none without a network. Blocks while it resolves host names.

    First come those from which it reaches the hosts `towards`, then that of its default route, then the others.
    """
    routed = [_host_towards(host) for host in (*towards, _FAR_AWAY)]
    assigned = [
        each.ip
        for adapter in ifaddr.get_adapters()
        for each in adapter.ips
        if isinstance(each.ip, str) and not adapter.name.startswith(_INNER_INTERFACES)
    ]
    hosts = map(IPv4Address, dict.fromkeys([*routed, *assigned]))
    return [str(host) for host in hosts if not host.is_loopback and not host.is_link_local][:HOSTS_MAX]


def _host_towards(target: str) -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((target, 9))  # the kernel chooses the local address, and sends nothing
            return str(probe.getsockname()[0])
        except OSError:
            return LOOPBACK
