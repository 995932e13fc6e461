"""The two protocols in which a router is asked to forward a TCP port: NAT-PMP (RFC 6886) and UPnP IGD.

`PortMapping` (`port_mapping.py`) calls both functions in a thread. Each forwards a port for `seconds`, or with 0 ends the
forwarding, and raises `OSError` with a reason for the user.
"""

from __future__ import annotations

import re
import socket
import struct
import subprocess
import sys
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Final, NamedTuple

from peer.extras import install_command

_NAT_PMP_PORT: Final = 5351
_WAITS_SECONDS: Final = (0.25, 0.5, 1.0)
_UPNP_PORTS_MAX: Final = 8  # tried, because other machines behind the router may have the first ones


class Mapping(NamedTuple):
    """The address outside, and how long the router keeps the forwarding."""

    host: str
    port: int
    seconds: int


def nat_pmp(port: int, outside_port: int, seconds: int) -> Mapping:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as router:
        router.connect((_gateway(), _NAT_PMP_PORT))
        (host,) = _ask(router, bytes(2), "4s")
        request = struct.pack("!xB2xHHI", 2, port, outside_port if seconds else 0, seconds)
        return Mapping(socket.inet_ntoa(host), *_ask(router, request, "2xHI"))


def _ask(router: socket.socket, request: bytes, fields: str) -> list[Any]:
    """Return the fields after the header of the answer (RFC 6886, sections 3.2 and 3.3)."""
    for seconds in _WAITS_SECONDS:
        router.settimeout(seconds)
        with suppress(TimeoutError, ConnectionRefusedError, struct.error):
            router.send(request)
            operation, result, *values = struct.unpack(f"!xBH4x{fields}", router.recv(64))
            if result:
                raise OSError(f"it refuses NAT-PMP with code {result}")
            if operation == 128 + request[1]:
                return values
    raise OSError("it does not answer NAT-PMP")


def _gateway() -> str:
    """Return the IPv4 address of the default route's router."""
    if sys.platform == "darwin":
        route = subprocess.run(
            ["/sbin/route", "-n", "get", "default"], capture_output=True, text=True, check=False
        )
        if found := re.search(r"gateway: ([\d.]+)", route.stdout):
            return found[1]
    elif found := re.search(
        r"^\S+\t0{8}\t(?!0{8})(\w{8})", Path("/proc/net/route").read_text(), re.MULTILINE
    ):
        return socket.inet_ntoa(struct.pack("=I", int(found[1], 16)))
    raise OSError("this computer has no router")


def upnp(port: int, outside_port: int, seconds: int) -> Mapping:
    try:
        import miniupnpc  # noqa: PLC0415 - an optional extra
    except ImportError:
        raise OSError(f"UPnP needs: {install_command('upnp')}") from None
    try:
        router = miniupnpc.UPnP(discoverdelay=1000)
        router.discover()
        router.selectigd()
        for tried in range(outside_port, min(outside_port + _UPNP_PORTS_MAX, 65536)):
            taken = router.getspecificportmapping(tried, "TCP")
            if taken is None or taken[:2] == (router.lanaddr, port):
                if seconds:
                    router.addportmapping(tried, "TCP", router.lanaddr, port, "Trimaran", "", seconds)
                else:
                    router.deleteportmapping(tried, "TCP")
                return Mapping(str(IPv4Address(router.externalipaddress())), tried, seconds)
    except Exception as error:  # miniupnpc raises no narrower type
        raise OSError("it does not answer UPnP, or refuses it") from error
    raise OSError("its ports are taken")
