"""Discovery of this device's IPv4 addresses."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Interface
from typing import Final

import ifaddr

LOOPBACK: Final = "127.0.0.1"
HOSTS_MAX: Final = 4
# An IPv4 and an IPv6 documentation address (RFC 5737, RFC 3849), which only the default route matches.
DEFAULT_ROUTE_PROBES: Final = ("192.0.2.1", "2001:db8::1")
# Name prefixes of bridges to local containers and virtual machines.
_VIRTUAL_INTERFACES: Final = ("docker", "br-", "virbr", "veth", "lxcbr", "lxdbr", "podman", "cni", "vmnet")


def local_ip_addresses(towards: Iterable[str] = ()) -> list[str]:
    """Return up to `HOSTS_MAX` addresses, excluding loopback and link-local. May block on DNS.

    The source addresses for the hosts in `towards` come first, then the source address of the default route,
    then the addresses of other interfaces. The list is empty if the device has no network.
    """
    routed = [source_address_for(host) for host in (*towards, DEFAULT_ROUTE_PROBES[0])]
    assigned = [str(interface.ip) for interface in _interfaces()]
    hosts = map(IPv4Address, dict.fromkeys([*routed, *assigned]))
    return [str(host) for host in hosts if not host.is_loopback and not host.is_link_local][:HOSTS_MAX]


def is_in_local_subnet(host: str) -> bool:
    """Return whether an IPv4 address is on the link of one of this device's interfaces, except for loopback."""
    address = IPv4Address(host)
    return not (address.is_loopback or address.is_link_local) and any(
        address in interface.network for interface in _interfaces()
    )


def private_interfaces() -> list[IPv4Interface]:
    """Return the interfaces in private networks, except loopback. A public subnet is shared with untrusted hosts."""
    return [
        interface for interface in _interfaces() if not (interface.ip.is_global or interface.ip.is_loopback)
    ]


def _interfaces() -> list[IPv4Interface]:
    return [
        IPv4Interface((address.ip, address.network_prefix))
        for adapter in ifaddr.get_adapters()
        for address in adapter.ips
        if isinstance(address.ip, str) and not adapter.name.startswith(_VIRTUAL_INTERFACES)
    ]


def source_address_for(target: str, family: socket.AddressFamily = socket.AF_INET) -> str:
    """Return the local address of the route to `target`, or `LOOPBACK` if there is no route."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((target, 9))  # Connecting a UDP socket selects a source address but sends nothing.
            return str(probe.getsockname()[0])
    except OSError:
        return LOOPBACK
