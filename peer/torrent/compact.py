"""BitTorrent's compact form of an address: the IP address, then the port (BEP 23, and BEP 7 for IPv6).

The DHT (`peer/trackerless/dht.py`) reads it, and the answers to announces (`peer/guests/announces.py`) contain it.
"""

from __future__ import annotations

from ipaddress import ip_address
from typing import TypeAlias

Address: TypeAlias = tuple[str, int]


def pack_address(address: Address) -> bytes:
    host, port = address
    return ip_address(host).packed + port.to_bytes(2)


def unpack_address(packed: bytes) -> Address | None:
    """Return None unless the bytes are the address of one machine."""
    if len(packed) not in (6, 18):
        return None
    host, port = ip_address(packed[:-2]), int.from_bytes(packed[-2:])
    return (str(host), port) if port and not host.is_multicast and not host.is_unspecified else None
