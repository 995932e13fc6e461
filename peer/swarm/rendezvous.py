"""Connection reversal and TCP hole punching (RFC 5128, sections 3.2 and 3.4), negotiated as in libp2p's DCUtR.

A *rendezvous* is one request on a new circuit of the relay, and yields one direct connection. The *caller* is the TLS
client of both, and the *target* is the server, whichever of them opens the TCP connection.

The target dials only the IP address at which a tracker has seen the caller, and only after it has checked the caller's
token. It sends no bytes that the caller has chosen, and does not report the result.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import Annotated, Final

import aiohttp
import msgspec
from msgspec import Meta, Struct

from cluster.api.types import SocketAddress
from peer.swarm.authorization import RequestRejectedError
from peer.swarm.connection_errors import describe_connection_failure, describe_rejection
from trimaran.decoding import DECODE_ERRORS
from trimaran.network.acceptor import parse_ip, until_readable
from trimaran.network.addresses import host_and_port, is_ip_address, is_private
from trimaran.network.dialing import (
    HEAD_START_SECONDS,
    closed_on_error,
    connect_to_ip,
    open_peer_socket,
    race,
    receive_exactly,
)
from trimaran.network.peer_session import SingleUseConnector, peer_session
from trimaran.reports import NetworkPath
from trimaran.system.sockets import share_port
from trimaran.tasks import TaskSet, cancel_and_wait, shielded

RENDEZVOUS_PATH: Final = "/v2/rendezvous"
BODY_BYTES_MAX: Final = 256
CONNECT_SECONDS: Final = 3.0  # This allows for one lost SYN.
# The time that the response and then the caller's SYN get to pass the caller's router.
CALLER_HEAD_START_SECONDS: Final = 0.3
# Each attempt counts for `CONNECT_SECONDS`, even if it ends sooner, so these limit the rate too.
ATTEMPTS_PER_USER_MAX: Final = 64
ATTEMPTS_MAX: Final = 256
FIRST_BYTE_SECONDS: Final = 10.0  # The same as for any other incoming connection.
PORTS_MAX: Final = 2  # A peer has its own port, and perhaps one on its router.
_GREETING_PREFIX: Final = b"TRIMARAN-REVERSE "


class Technique(StrEnum):
    """A way to get a direct connection. The peer whose router resets unexpected packets must send its SYN first."""

    REVERSAL = "reversal"
    TARGET_FIRST = "target-first"
    CALLER_FIRST = "caller-first"

    @property
    def path(self) -> NetworkPath:
        return NetworkPath.REVERSED if self is Technique.REVERSAL else NetworkPath.PUNCHED


class OtherFamilyError(ConnectionError):
    """The target has reached the tracker over the other IP version, so the two cannot punch a hole on this circuit."""

    def __init__(self, *, target_uses_ipv6: bool) -> None:
        super().__init__("one of the two devices reaches the tracker over IPv4, and the other over IPv6")
        self.target_uses_ipv6 = target_uses_ipv6


class RendezvousBody(Struct, frozen=True):
    """The caller's request. `ports` and `secret` are for a reversal. The response is the target's `SocketAddress`."""

    technique: Technique
    ports: Annotated[list[Annotated[int, Meta(ge=1, le=65535)]], Meta(max_length=PORTS_MAX)] = []
    secret: bytes = b""


@dataclass(eq=False)
class Circuit:
    """The sources of a circuit's two connections, as the tracker has told the target."""

    caller: SocketAddress
    # This usually arrives during the TLS handshake.
    target: asyncio.Future[SocketAddress] = field(default_factory=asyncio.Future)


@dataclass(eq=False)
class RendezvousCaller:
    _tls: Callable[[], ssl.SSLContext]
    _own_addresses: Callable[[], Iterable[str]]

    def __post_init__(self) -> None:
        self._reversals: dict[bytes, asyncio.Future[socket.socket]] = {}  # By the expected greeting.

    async def meet(
        self, relay: socket.socket, peer_id: str, token: str, technique: Technique
    ) -> socket.socket:
        """Turn a new connection to a tracker into a direct one to a peer, before its TLS handshake.

        This takes over `relay`. Raises `OtherFamilyError` or another `OSError`. The caller must set a timeout.
        """
        if technique is Technique.REVERSAL:
            return await self._reverse(relay, peer_id, token)
        # Most routers give all connections from one port the same public port, which the tracker has now seen.
        source = share_port(relay)
        target = await self._request(relay, peer_id, token, RendezvousBody(technique))
        if not _is_remote(target.ip):
            raise ConnectionError("the tracker does not see its address, because it runs on that device")
        if (":" in target.ip) != (":" in source[0]):
            raise OtherFamilyError(target_uses_ipv6=":" in target.ip)
        async with asyncio.timeout(CONNECT_SECONDS):
            return await connect_to_ip(target.ip, target.port, source)

    async def take_reversal(self, accepted: socket.socket) -> bool:
        """Take over an incoming connection if it answers a rendezvous, and return whether so. Raises `OSError`."""
        if not self._reversals:
            return False
        await until_readable(accepted, FIRST_BYTE_SECONDS)
        if accepted.recv(1, socket.MSG_PEEK) != _GREETING_PREFIX[:1]:
            return False
        async with asyncio.timeout(CONNECT_SECONDS):
            greeting = await receive_exactly(accepted, len(_greeting(b"")))
        reversal = self._reversals.get(greeting)
        if reversal is None or reversal.done():
            raise ConnectionAbortedError("no rendezvous waits for this connection")
        reversal.set_result(accepted)
        return True

    async def _reverse(self, relay: socket.socket, peer_id: str, token: str) -> socket.socket:
        ports = list(dict.fromkeys(host_and_port(address)[1] for address in self._own_addresses()))
        body = RendezvousBody(Technique.REVERSAL, ports[:PORTS_MAX], secrets.token_bytes(16))
        reversal = self._reversals[_greeting(body.secret)] = asyncio.Future[socket.socket]()
        try:
            await self._request(relay, peer_id, token, body)
            async with asyncio.timeout(CONNECT_SECONDS):
                return await reversal
        except BaseException:
            if reversal.done() and not reversal.cancelled():
                reversal.result().close()
            raise
        finally:
            del self._reversals[_greeting(body.secret)]

    async def _request(
        self, relay: socket.socket, peer_id: str, token: str, body: RendezvousBody
    ) -> SocketAddress:
        try:
            async with (
                peer_session(SingleUseConnector(lambda _, handshake: handshake(relay))) as http,
                http.post(
                    f"https://{peer_id}{RENDEZVOUS_PATH}",
                    headers={"Authorization": f"Bearer {token}"},
                    data=msgspec.msgpack.encode(body),
                    ssl=self._tls(),
                    allow_redirects=False,
                ) as response,
            ):
                if response.status != 200:
                    raise ConnectionError(describe_rejection(response.status))
                content = await response.content.readexactly(
                    min(response.content_length or 0, BODY_BYTES_MAX)
                )
            target = msgspec.msgpack.decode(content, type=SocketAddress)
        except aiohttp.ClientError as error:
            raise ConnectionError(describe_connection_failure(error)) from error
        except (*DECODE_ERRORS, asyncio.IncompleteReadError) as error:
            raise ConnectionError("its response is not understood") from error
        return target


class RendezvousTarget:
    """Dials the callers. `serve` gets each connected socket, with the caller's IP address and the path."""

    def __init__(self, serve: Callable[[socket.socket, str, NetworkPath], None]) -> None:
        self._serve = serve
        self._tasks = TaskSet()
        self._attempts: Counter[str] = Counter()  # By user.
        self._is_stopped = False

    async def stop(self) -> None:
        self._is_stopped = True
        await cancel_and_wait(*self._tasks)

    async def answer(
        self, circuit: Circuit, relay: socket.socket, user: str, body: RendezvousBody
    ) -> SocketAddress:
        """Start dialing an authenticated caller, and return the response. Raises `RequestRejectedError` and `OSError`.

        `relay` is the socket on which the request has arrived.
        """
        async with asyncio.timeout(CONNECT_SECONDS):
            target = await shielded(circuit.target)
        source = share_port(relay)
        if not may_dial(circuit.caller.ip, target.ip, source[0], body.technique):
            raise RequestRejectedError(421, "no-address", "The tracker has not seen a usable address.")
        if self._is_stopped:
            raise ConnectionAbortedError("this peer is stopping")
        if self._attempts[user] >= ATTEMPTS_PER_USER_MAX or self._attempts.total() >= ATTEMPTS_MAX:
            raise RequestRejectedError(429, "busy", "Too many direct connections are being opened.")
        self._attempts[user] += 1
        asyncio.get_running_loop().call_later(CONNECT_SECONDS, self._release, user)
        self._tasks.start(self._dial(circuit.caller, source, body))
        await asyncio.sleep(0)  # This lets the SYN leave before the response.
        return target

    def _release(self, user: str) -> None:
        self._attempts -= Counter([user])  # Subtracting a `Counter` drops the zero counts.

    async def _dial(self, caller: SocketAddress, source: tuple[str, int], body: RendezvousBody) -> None:
        if body.technique is Technique.CALLER_FIRST:
            await asyncio.sleep(CALLER_HEAD_START_SECONDS)
        with suppress(OSError):
            async with asyncio.timeout(CONNECT_SECONDS):
                if body.technique is Technique.REVERSAL:
                    opened = await _connect_back(caller.ip, body)
                else:
                    opened = await connect_to_ip(caller.ip, caller.port, source)
            self._serve(opened, caller.ip, body.technique.path)


def may_dial(caller_ip: str, target_ip: str, local_ip: str, technique: Technique) -> bool:
    """Return whether the address at which a tracker sees the caller also leads to the caller from the target.

    `target_ip` is the target's address as the tracker sees it, and `local_ip` as the target itself does.
    """
    caller, target = parse_ip(caller_ip), parse_ip(target_ip)
    # An address that both peers have is that of a load balancer, a proxy or their common router.
    if caller == target or not _is_remote(caller_ip):
        return False
    if not is_private(caller_ip):
        return True
    # Behind a NAT, a private address belongs to another host than in the tracker's network. Even without one, it may be
    # that of a gateway, on which the caller must not choose a port.
    return target == parse_ip(local_ip) and technique is not Technique.REVERSAL


def _is_remote(text: str) -> bool:
    """Return whether the text is an IP address that a router could lead to."""
    if not is_ip_address(text) or "%" in text:
        return False
    address = parse_ip(text)
    return not (
        address.is_loopback or address.is_link_local or address.is_unspecified or address.is_multicast
    )


async def _connect_back(ip: str, body: RendezvousBody) -> socket.socket:
    if not body.ports:
        raise ConnectionRefusedError("the caller has no port")
    attempts = [partial(open_peer_socket, ip, port) for port in body.ports]
    with closed_on_error(await race(attempts, HEAD_START_SECONDS, socket.socket.close)) as opened:
        await asyncio.get_running_loop().sock_sendall(opened, _greeting(body.secret))
    return opened


def _greeting(secret: bytes) -> bytes:
    """Return the first line of a reversed connection. It has a hash, so that the caller cannot choose its bytes."""
    return _GREETING_PREFIX + hashlib.sha256(secret).hexdigest().encode() + b"\n"
