"""The dial-back: whether a peer can be reached from outside, at the addresses that it announces.

`cluster/http/swarms.py` calls `DialBack.check` when a peer asks. This node then connects to the peer as another peer would.

A member chooses the addresses, and must not make this node connect to other machines, or learn which ports are open. So
the node connects only to the address from which the peer called, and every failure takes equally long. Many peers may
ask at once, so the number of running checks is limited.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeAlias

from cluster.api import types as t
from cluster.api.certificates import DATE_ERRORS
from cluster.api.network.acceptor import network_of
from cluster.api.network.addresses import HELLO_PATH, host_and_port
from cluster.service.budget import Pool

SECONDS: Final = 3.0  # that a failed check takes
RUNNING_MAX: Final = 64
RUNNING_PER_NETWORK_MAX: Final = 8
_ANSWER_BYTES_MAX: Final = 8 << 10

NO_ANSWER: Final = "this peer does not answer there; a firewall or a router may block the port"
OTHER_PEER: Final = "another peer answers there"
WRONG_DATES: Final = "the peer's certificate has expired, or is not valid yet"

IpAddress: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address


class DialBack:
    """`tls` returns the context for connections to peers; None in an insecure cluster. It is called in a thread."""

    def __init__(self, tls: Callable[[], ssl.SSLContext] | None) -> None:
        self._tls = tls
        self._running = Pool("reachability checks", RUNNING_MAX, retry_after_seconds=SECONDS)

    async def check(
        self, peer_id: str, addresses: list[str], caller: str, owner: str
    ) -> list[t.AddressCheck]:
        """Connect to a peer that called from the IP address `caller`. Raises `ProblemError` when too many ask at once."""
        with self._running.hold(owner, {f"/{network_of(caller)}": RUNNING_PER_NETWORK_MAX}):
            context = await asyncio.to_thread(self._tls) if self._tls is not None else None
            return await asyncio.gather(
                *(self._check(peer_id, address, caller, context) for address in addresses)
            )

    async def _check(
        self, peer_id: str, address: str, caller: str, context: ssl.SSLContext | None
    ) -> t.AddressCheck:
        try:
            host, port = host_and_port(address, is_encrypted=context is not None)
            target = _target(host, caller)
        except ValueError as error:
            return t.AddressCheck(address=address, result="untried", reason=str(error))
        failed_at = asyncio.get_running_loop().time() + SECONDS
        reason = NO_ANSWER
        try:
            async with asyncio.timeout_at(failed_at):
                if await _says_hello(peer_id, target, port, context):
                    return t.AddressCheck(address=address, result="reached")
        except ssl.SSLCertVerificationError as error:
            # 0: the certificate is valid, but belongs to another peer.
            code = getattr(error, "verify_code", 0)
            if code in DATE_ERRORS:
                reason = WRONG_DATES
            elif not code:
                reason = OTHER_PEER
        except (OSError, TimeoutError, ValueError):
            pass
        await asyncio.sleep(failed_at - asyncio.get_running_loop().time())
        return t.AddressCheck(address=address, result="unreached", reason=reason)


def _target(host: str, caller: str) -> str:
    """Return the IP address to connect to. Raises ValueError, with a reason for people, if it would be another machine.

    A host name is not resolved: it should lead to the address from which the peer called.
    """
    source = _parse(caller)
    try:
        announced = _parse(host)
    except ValueError:
        return str(source)
    if announced == source or (_is_local(announced) and _is_local(source)):
        return str(announced)
    raise ValueError(f"the trackers see this peer at {source}, and connect only to that address")


def _parse(address: str) -> IpAddress:
    parsed = ipaddress.ip_address(address.partition("%")[0])
    return getattr(parsed, "ipv4_mapped", None) or parsed


def _is_local(address: IpAddress) -> bool:
    """Whether this machine has the address."""
    family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.bind((str(address), 0))
        return True
    return False


async def _says_hello(peer_id: str, host: str, port: int, context: ssl.SSLContext | None) -> bool:
    """Ask the peer for its id. Raises OSError, or ValueError if the answer is too long."""
    reader, writer = await asyncio.open_connection(
        host, port, ssl=context, server_hostname=peer_id if context else None, limit=_ANSWER_BYTES_MAX
    )
    try:
        writer.write(f"GET {HELLO_PATH} HTTP/1.1\r\nHost: peer\r\nConnection: close\r\n\r\n".encode())
        answer = await reader.read(_ANSWER_BYTES_MAX)
        while (part := await reader.read(_ANSWER_BYTES_MAX)) and len(answer) < _ANSWER_BYTES_MAX:
            answer += part
        return answer.startswith(b"HTTP/1.1 200 ") and peer_id.encode() in answer
    finally:
        writer.transport.abort()
