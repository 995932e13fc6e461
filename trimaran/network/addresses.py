"""Strict validation of peer addresses, to prevent server-side request forgery (SSRF).

Any group member can choose the address that trackers and peers pass on. A URL with a path, a query or another
scheme would let that member make this device send a chosen request to any server it can reach. Every address
received from the network must therefore pass `host_and_port` before it is dialled.
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address
from typing import Final
from urllib.parse import urlsplit

HELLO_PATH: Final = "/v1/hello"  # Returns the peer's id. Needs no token.

# These IPv6 addresses stand for the IPv4 address in their last bytes (RFC 4291, RFC 6052).
_EMBEDDED_IPV4: Final = (IPv6Network("::/96"), IPv6Network("::ffff:0:0/96"), IPv6Network("64:ff9b::/96"))
_ADDRESS: Final = re.compile(
    r"https://(?:(?P<host>[A-Za-z0-9._-]{1,253})|\[(?P<ipv6>[0-9A-Fa-f:.]{2,45})\])(?::(?P<port>[0-9]{1,5}))?"
)


def host_and_port(address: str) -> tuple[str, int]:
    """Return the host and port of an address like `https://host:7300`. Raises ValueError if it is anything else."""
    match = _ADDRESS.fullmatch(address)
    if match is None:
        raise ValueError(f"not an address like https://host:7300: {address[:300]!a}")
    port = int(match["port"] or 443)
    if not 0 < port < 1 << 16:
        raise ValueError(f"the port is not between 1 and 65535: {address[:300]!a}")
    try:
        if match["ipv6"]:
            IPv6Address(match["ipv6"])
        else:
            # For an empty or overlong label, the resolver raises UnicodeError, which callers do not expect.
            match["host"].encode("idna")
    except ValueError:
        raise ValueError(f"the host is not a valid name or IP address: {address[:300]!a}") from None
    return match["host"] or match["ipv6"], port


def join_host_port(host: str, port: int) -> str:
    """Return `HOST:PORT`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_ip_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def is_private(host: str) -> bool:
    """Return whether `host` is an IP address that the internet does not route. A host name is not private."""
    if not is_ip_address(host):
        return False
    address = ip_address(host)
    if any(address in network for network in _EMBEDDED_IPV4):
        address = IPv4Address(address.packed[-4:])
    return not address.is_global


def is_private_url(url: str) -> bool:
    return is_private(urlsplit(url).hostname or "")


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address or "localhost".

    The device's own host name does not count even if it resolves to loopback, because other devices can use
    that name.
    """
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_loopback_url(url: str) -> bool:
    return is_loopback(urlsplit(url).hostname or "")


def is_local_url(url: str) -> bool:
    """Return whether a URL works only on this device or in this network."""
    return is_loopback_url(url) or is_private_url(url)
