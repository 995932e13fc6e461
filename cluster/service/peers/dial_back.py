"""Dial-back reachability checks, similar to libp2p's AutoNAT.

A peer asks whether its announced addresses are reachable from outside, and this node connects to them as
another peer would.

The addresses are untrusted, so the check must not allow server-side request forgery or port scanning. The
node connects only to the IP address that the request came from, or for a caller on the node's own host to
another address of that host. Every failed connection takes the same time, and the number of concurrent checks
is limited.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from cluster.api import types as t
from cluster.api.certificates import DATE_ERRORS
from cluster.api.network.acceptor import client_network, parse_ip
from cluster.api.network.addresses import HELLO_PATH, host_and_port
from cluster.service.rate_limits import Pool

SECONDS: Final = 3.0  # The duration of every failed check.
RUNNING_MAX: Final = 64
RUNNING_PER_NETWORK_MAX: Final = 8
_RESPONSE_BYTES_MAX: Final = 8 << 10

NO_RESPONSE: Final = "this peer does not answer there; a firewall or a router may block the port"
OTHER_PEER: Final = "another peer answers there"
WRONG_DATES: Final = "the peer's certificate has expired, or is not valid yet"


class DialBack:
    """Checks whether a peer is reachable at its addresses.

    `tls` returns the TLS context for connections to peers, and is called in a worker thread.
    """

    def __init__(self, tls: Callable[[], ssl.SSLContext]) -> None:
        self._tls = tls
        self._running = Pool("reachability checks", RUNNING_MAX, retry_after_seconds=SECONDS)

    async def check(
        self, peer_id: str, addresses: list[str], caller: str, owner: str
    ) -> list[t.AddressCheck]:
        """Try all `addresses` concurrently, and return one result for each.

        `caller` is the source IP address of the request, and `owner` is the name under which the caller's
        quotas are counted. Raises `ProblemError` if too many checks are running.
        """
        with self._running.reserve(owner, {f"/{client_network(caller)}": RUNNING_PER_NETWORK_MAX}):
            context = await asyncio.to_thread(self._tls)
            return await asyncio.gather(
                *(self._check(peer_id, address, caller, context) for address in addresses)
            )

    async def _check(
        self, peer_id: str, address: str, caller: str, context: ssl.SSLContext
    ) -> t.AddressCheck:
        try:
            host, port = host_and_port(address)
            target = _allowed_target(host, caller)
        except ValueError as error:
            return t.AddressCheck(address=address, result="untried", reason=str(error))
        deadline = asyncio.get_running_loop().time() + SECONDS
        reason = NO_RESPONSE
        try:
            async with asyncio.timeout_at(deadline):
                if await _is_served_by_peer(peer_id, target, port, context):
                    return t.AddressCheck(address=address, result="reached")
        except ssl.SSLCertVerificationError as error:
            # Without a code, the certificate is valid but belongs to another peer.
            code = getattr(error, "verify_code", 0)
            if code in DATE_ERRORS:
                reason = WRONG_DATES
            elif not code:
                reason = OTHER_PEER
        except (OSError, TimeoutError, ValueError):
            pass
        await asyncio.sleep(deadline - asyncio.get_running_loop().time())
        return t.AddressCheck(address=address, result="unreached", reason=reason)


def _allowed_target(host: str, caller: str) -> str:
    """Return the IP address to dial. Raises ValueError with a user-facing reason if it is not the caller's.

    A host name is never resolved. The node assumes that the name points to the caller's address.
    """
    source = parse_ip(caller)
    try:
        announced = parse_ip(host)
    except ValueError:
        return str(source)
    if announced == source or (_is_local(announced) and _is_local(source)):
        return str(announced)
    raise ValueError(f"the trackers see this peer at {source}, and connect only to that address")


def _is_local(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    """Return whether the address belongs to this host, by trying to bind to it."""
    family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.bind((str(address), 0))
        return True
    return False


async def _is_served_by_peer(peer_id: str, host: str, port: int, context: ssl.SSLContext) -> bool:
    """Send a hello request, and return whether it succeeds. The handshake checks `peer_id`. Raises OSError."""
    reader, writer = await asyncio.open_connection(
        host, port, ssl=context, server_hostname=peer_id, limit=_RESPONSE_BYTES_MAX
    )
    try:
        writer.write(f"GET {HELLO_PATH} HTTP/1.1\r\nHost: peer\r\nConnection: close\r\n\r\n".encode())
        return (await reader.readline()).startswith(b"HTTP/1.1 200 ")
    finally:
        writer.transport.abort()
