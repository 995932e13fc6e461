"""Discovery of the local IP addresses that this peer announces, if its settings specify none.

`Announcer` asks before every announcement, because the network can change: a laptop moves from Wi-Fi to
cable, or a VPN starts.

The addresses are the source addresses of the routes to the trackers. They are found by connecting a UDP
socket to each tracker address, which makes the kernel select a source address but sends no packet.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias
from urllib.parse import urlsplit

from cluster.api.network.addresses import is_loopback, join_host_port
from cluster.api.network.own_addresses import DEFAULT_ROUTE_PROBES, source_address_for
from state_machine import limits

IpAddress: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address

# The IP versions that each wildcard listen address accepts.
_VERSIONS: Final = {"0.0.0.0": {4}, "::": {6}, "": {4, 6}}  # noqa: S104
_FAMILIES: Final = {4: socket.AF_INET, 6: socket.AF_INET6}
_LOOPBACK: Final = (ipaddress.ip_address("127.0.0.1"), ipaddress.ip_address("::1"))
_DEFAULT_ROUTE_PROBES: Final = tuple(map(ipaddress.ip_address, DEFAULT_ROUTE_PROBES))


class LocalAddresses:
    """The URLs of a peer that listens on `host` and `port`. `trackers` returns the known tracker URLs."""

    def __init__(self, scheme: str, host: str, port: int, trackers: Callable[[], Iterable[str]]) -> None:
        self._scheme = scheme
        self._host = host
        self._port = port
        self._trackers = trackers
        self._resolved: dict[str, list[IpAddress]] = {}  # A DNS cache, by tracker host name.

    def forget_trackers(self) -> None:
        self._resolved.clear()

    def urls(self) -> list[str]:
        """Return this peer's URLs, or an empty list if the device has no network. May block on DNS."""
        versions = _VERSIONS.get(self._host)
        if versions is None:
            return [peer_url(self._scheme, self._host, self._port)]
        hosts = dict.fromkeys(urlsplit(url).hostname or "" for url in self._trackers())
        if hosts and all(is_loopback(host) for host in hosts):
            # The trackers are reachable only from this device, so all other peers must be local too.
            found = list(_LOOPBACK)
        else:
            found = _local_addresses(address for host in hosts for address in self._resolve(host))
        usable = [address for address in found if address.version in versions]
        if not usable:
            # The trackers have no address of this IP version, or their names resolve to loopback. Use the
            # default route.
            usable = [
                address for address in _local_addresses(_DEFAULT_ROUTE_PROBES) if address.version in versions
            ]
        return [
            peer_url(self._scheme, str(address), self._port)
            for address in usable[: limits.ADDRESSES_PER_PEER_MAX]
        ]

    def _resolve(self, host: str) -> list[IpAddress]:
        if host not in self._resolved:
            try:
                answers = socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)
            except OSError:
                return []
            self._resolved[host] = [ipaddress.ip_address(sockaddr[0]) for *_, sockaddr in answers]
        return self._resolved[host]


def _local_addresses(targets: Iterable[IpAddress]) -> list[IpAddress]:
    """Return the source addresses for the targets, excluding loopback and link-local addresses."""
    sources = (source_address_for(str(target), _FAMILIES[target.version]) for target in targets)
    found = map(ipaddress.ip_address, dict.fromkeys(sources))
    return [local for local in found if not local.is_loopback and not local.is_link_local]


def peer_url(scheme: str, host: str, port: int) -> str:
    return f"{scheme}://{join_host_port(host, port)}"
