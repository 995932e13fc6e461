"""Blocking clients for the port mapping protocols NAT-PMP (RFC 6886) and UPnP IGD.

`PortMapping` calls `nat_pmp` and `upnp` in a thread. Both forward a TCP port for `seconds`, or remove the
mapping if `seconds` is 0. Both raise OSError with a user-facing reason.
"""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from ipaddress import IPv4Address
from typing import Any, Final, NamedTuple

from peer.extras import install_command
from trimaran.system.machine import default_gateway

_NAT_PMP_PORT: Final = 5351
_RETRY_TIMEOUTS_SECONDS: Final = (0.25, 0.5, 1.0)
_UPNP_PORTS_MAX: Final = 8  # Ports to try, because other devices behind the router may hold the first few.


class Mapping(NamedTuple):
    """The external address of a mapping, and its lease time."""

    host: str
    port: int
    seconds: int


def nat_pmp(port: int, external_port: int, seconds: int) -> Mapping:
    """Request a mapping by NAT-PMP. The router may assign a different external port."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as router:
        router.connect((default_gateway(), _NAT_PMP_PORT))
        # Opcode 0 asks for the external address, and opcode 2 maps a TCP port.
        (host,) = _nat_pmp_request(router, bytes(2), "4s")
        request = struct.pack("!xB2xHHI", 2, port, external_port if seconds else 0, seconds)
        mapping = Mapping(socket.inet_ntoa(host), *_nat_pmp_request(router, request, "2xHI"))
    if seconds and not mapping.port:
        raise OSError("it assigned no port by NAT-PMP")
    return mapping


def _nat_pmp_request(router: socket.socket, request: bytes, fields: str) -> list[Any]:
    """Send a request with retries, and unpack `fields` after the response header (RFC 6886, sections 3.2 and 3.3)."""
    for seconds in _RETRY_TIMEOUTS_SECONDS:
        router.settimeout(seconds)
        with suppress(TimeoutError, ConnectionRefusedError, struct.error):
            router.send(request)
            operation, result, *values = struct.unpack(f"!xBH4x{fields}", router.recv(64))
            if result:
                raise OSError(f"it rejected NAT-PMP with code {result}")
            if operation == 128 + request[1]:  # A response's opcode is that of its request plus 128.
                return values
    raise OSError("it does not answer NAT-PMP")


def upnp(port: int, external_port: int, seconds: int) -> Mapping:
    """Request a mapping by UPnP, on the first available port from `external_port` upwards."""
    try:
        import miniupnpc  # noqa: PLC0415 - an optional extra
    except ImportError:
        raise OSError(f"UPnP needs: {install_command('upnp')}") from None
    try:
        router = miniupnpc.UPnP(discoverdelay=1000)
        router.discover()
        router.selectigd()
        for candidate in range(external_port, min(external_port + _UPNP_PORTS_MAX, 65536)):
            existing = router.getspecificportmapping(candidate, "TCP")
            if existing is None or existing[:2] == (router.lanaddr, port):
                if seconds:
                    router.addportmapping(candidate, "TCP", router.lanaddr, port, "Trimaran", "", seconds)
                else:
                    router.deleteportmapping(candidate, "TCP")
                return Mapping(str(IPv4Address(router.externalipaddress())), candidate, seconds)
    except Exception as error:  # miniupnpc raises no narrower type
        raise OSError("it does not answer UPnP, or rejected the request") from error
    raise OSError("its ports are taken")
