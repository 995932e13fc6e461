"""The local addresses under which other peers may reach this one.

The announcer (`announcer.py`) tells them to the trackers, if the peer's settings name none. It asks for them before each
announcement, because the network may have changed: a laptop moves from Wi-Fi to cable, or a VPN starts.

They are the addresses from which this machine reaches the trackers. To find them, this module connects a UDP socket to
each address of each tracker: the kernel then chooses the local address, and sends nothing.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias
from urllib.parse import urlsplit

from state_machine import limits

IpAddress: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address

_VERSIONS: Final = {"0.0.0.0": {4}, "::": {6}, "": {4, 6}}  # of IP, by the host that means all addresses  # noqa: S104
_LOOPBACK: Final = (ipaddress.ip_address("127.0.0.1"), ipaddress.ip_address("::1"))
# Addresses for documentation (RFC 5737, RFC 3849). The route to them is the one to all networks that this machine does
# not know.
_FAR_AWAY: Final = (ipaddress.ip_address("192.0.2.1"), ipaddress.ip_address("2001:db8::1"))


class LocalAddresses:
    """For a peer that listens on `host` and `port`. `trackers` returns the URLs of all known trackers."""

    def __init__(self, scheme: str, host: str, port: int, trackers: Callable[[], Iterable[str]]) -> None:
        self._scheme = scheme
        self._host = host
        self._port = port
        self._trackers = trackers
        self._resolved: dict[str, list[IpAddress]] = {}  # by the host name of a tracker

    def forget_trackers(self) -> None:
        """Resolve the trackers' host names again at the next call of `urls`. The names may have new addresses."""
        self._resolved.clear()

    def urls(self) -> list[str]:
        """Return the URLs of this peer; none while the machine has no network. Blocks while it resolves host names."""
        versions = _VERSIONS.get(self._host)
        if versions is None:
            return [url_of(self._scheme, self._host, self._port)]
        hosts = dict.fromkeys(urlsplit(url).hostname or "" for url in self._trackers())
        if hosts and all(is_loopback(host) for host in hosts):
            # The trackers serve this machine alone, so the other peers run on this machine, too.
            found = list(_LOOPBACK)
        else:
            found = _local_addresses(address for host in hosts for address in self._resolve(host))
        usable = [address for address in found if address.version in versions]
        if not usable:
            # The trackers have no address of the right IP version, or run on this machine, under a name of this machine.
            usable = [address for address in _local_addresses(_FAR_AWAY) if address.version in versions]
        return [
            url_of(self._scheme, str(address), self._port)
            for address in usable[: limits.ADDRESSES_PER_PEER_MAX]
        ]

    def _resolve(self, host: str) -> list[IpAddress]:
        if host not in self._resolved:
            try:
                answers = socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)
            except OSError:
                return []
            self._resolved[host] = [ipaddress.ip_address(ip) for *_, (ip, *_) in answers]
        return self._resolved[host]


def _local_addresses(targets: Iterable[IpAddress]) -> list[IpAddress]:
    """Return the addresses from which this machine reaches the targets, without those that only it can use."""
    found = dict.fromkeys(_local_address_towards(target) for target in targets)
    return [local for local in found if local and not local.is_loopback and not local.is_link_local]


def _local_address_towards(target: IpAddress) -> IpAddress | None:
    """Return None when there is no route to the target."""
    family = socket.AF_INET6 if target.version == 6 else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((str(target), 443))
            return ipaddress.ip_address(probe.getsockname()[0])
    except OSError:
        return None


def is_loopback(host: str) -> bool:
    """Whether the name or address always means the machine itself. The machine's own name does not: on other machines,
    it means this one."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def url_of(scheme: str, host: str, port: int) -> str:
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"
