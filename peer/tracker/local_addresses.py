"""Discovery of the addresses that this peer announces.

`Announcer` asks before every announcement, because the network can change: a laptop moves from Wi-Fi to
cable, or a VPN starts.

The advertised addresses come first. The source addresses of the routes to the trackers follow, and then the IPv4
addresses of the other interfaces, at which a neighbour still reaches a device whose default route is a VPN.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Callable, Iterable, Sequence
from typing import Final
from urllib.parse import urlsplit

from state_machine import limits
from trimaran.network.addresses import is_loopback, is_loopback_url, join_host_port
from trimaran.network.own_addresses import (
    DEFAULT_ROUTE_PROBES,
    LOOPBACK,
    interface_addresses,
    source_address_for,
)
from trimaran.network.proxy import ProxyFailedError, proxy_for

type IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address

# The IP versions that each wildcard listen address accepts.
_VERSIONS: Final = {"0.0.0.0": {4}, "::": {4, 6}, "": {4, 6}}  # noqa: S104
_FAMILIES: Final = {4: socket.AF_INET, 6: socket.AF_INET6}
_DEFAULT_ROUTE_PROBES: Final = tuple(map(ipaddress.ip_address, DEFAULT_ROUTE_PROBES))


class LocalAddresses:
    """The URLs of a peer that listens on `host` and `port`. `trackers` returns the known tracker URLs."""

    def __init__(
        self,
        scheme: str,
        host: str,
        port: int,
        trackers: Callable[[], Iterable[str]],
        advertised: Sequence[str] = (),
    ) -> None:
        self._advertised = advertised
        self._scheme = scheme
        self._host = host
        self._port = port
        self._trackers = trackers
        self._resolved: dict[str, list[IpAddress]] = {}  # A DNS cache, by tracker host name.

    def forget_trackers(self) -> None:
        """Clear the DNS cache, in case a tracker's address has changed."""
        self._resolved.clear()

    def urls(self) -> list[str]:
        """Return this peer's URLs, or an empty list if the device has no network. May block on DNS."""
        # A peer that listens on loopback and advertises another address is behind a tunnel or a proxy.
        local = [url for url in self._local_urls() if not (self._advertised and is_loopback_url(url))]
        return list(dict.fromkeys([*self._advertised, *local]))[: limits.ADDRESSES_PER_PEER_MAX]

    def _local_urls(self) -> list[str]:
        versions = _VERSIONS.get(self._host)
        if versions is None:
            return [peer_url(self._scheme, self._host, self._port)]
        hosts = dict.fromkeys(urlsplit(url).hostname or "" for url in self._trackers())
        if hosts and all(is_loopback(host) for host in hosts):
            # The trackers are reachable only from this device, so all other peers must be local too.
            return [peer_url(self._scheme, LOOPBACK, self._port)]
        routed = _local_addresses(
            address for host in (*hosts, *_proxy_hosts(hosts)) for address in self._resolve(host)
        )
        usable: list[IpAddress] = []
        for version in sorted(versions):
            # If the trackers have no address of an IP version, the default route decides.
            defaults = (probe for probe in _DEFAULT_ROUTE_PROBES if probe.version == version)
            usable += [address for address in routed if address.version == version] or _local_addresses(
                defaults
            )
        return [
            peer_url(self._scheme, str(address), self._port) for address in (*usable, *interface_addresses())
        ]

    def _resolve(self, host: str) -> list[IpAddress]:
        if host not in self._resolved:
            try:
                answers = socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)
            except OSError:
                return []
            self._resolved[host] = [ipaddress.ip_address(sockaddr[0]) for *_, sockaddr in answers]
        return self._resolved[host]


def _proxy_hosts(hosts: Iterable[str]) -> list[str]:
    """Return the proxies for these hosts, because a device behind a proxy may have no other route."""
    try:
        return [proxy.host for proxy in map(proxy_for, hosts) if proxy is not None and proxy.host]
    except ProxyFailedError:
        return []


def _local_addresses(targets: Iterable[IpAddress]) -> list[IpAddress]:
    """Return the source addresses for the targets, excluding loopback and link-local addresses."""
    sources = (source_address_for(str(target), _FAMILIES[target.version]) for target in targets)
    found = map(ipaddress.ip_address, dict.fromkeys(sources))
    return [local for local in found if not local.is_loopback and not local.is_link_local]


def peer_url(scheme: str, host: str, port: int) -> str:
    return f"{scheme}://{join_host_port(host, port)}"
