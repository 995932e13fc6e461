"""The HTTP server of a peer's ports: that of the piece server, and that of public links."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final, cast

from aiohttp import web

from cluster.api.certificates import remote_peer_id
from peer.sharing.uploads import UNSENT_BYTES
from peer.swarm.rendezvous import Circuit
from trimaran.network.acceptor import Acceptor, accept_with_tls, client_network
from trimaran.network.dialing import closed_on_error
from trimaran.network.http_connection import MEMORY_BYTES_PER_CONNECTION
from trimaran.network.http_server import HANDSHAKE_SECONDS_MAX, HttpConnection, LimitedServer, Slots
from trimaran.network.time_slices import TimeSlices
from trimaran.reports import NetworkPath
from trimaran.system.resource_limits import descriptor_limit, memory_limit_bytes
from trimaran.system.sockets import limit_unsent_bytes

log = logging.getLogger("trimaran.peer.listener")

CONNECTIONS_MAX: Final = 1024
# Incoming connections carry only requests. A small receive buffer limits the size of each read, and so the memory
# that a connection can fill before flow control stops it.
RECEIVE_BUFFER_BYTES: Final = 32 << 10
BACKLOG: Final = 512
CLOSE_SECONDS: Final = 0.5  # At shutdown, running handlers get this long to finish.
# The file descriptors needed for incoming connections, the files sent over them, and the peer's own use.
DESCRIPTORS: Final = 4 * CONNECTIONS_MAX


class PeerListener(LimitedServer):
    """A `LimitedServer` that also serves sockets which this peer has opened itself, as through a relay.

    Its handlers run in the time slices of their user or network.
    """

    def __init__(
        self,
        handler: Callable[[web.BaseRequest], Coroutine[Any, Any, web.StreamResponse]],
        slots: Slots,
        *,
        idle_seconds: float,
        allows_pipelining: bool = False,
    ) -> None:
        super().__init__(
            self._handle,
            slots,
            log,
            allows_pipelining=allows_pipelining,
            handler_cancellation=True,
            keepalive_timeout=idle_seconds,
        )
        self._handler = handler
        self._time_slices = TimeSlices()
        self._dialled_handshakes = Acceptor(self._receive, pending_max=slots.handshakes, log=log)
        # Is offered each accepted socket first, and returns whether it has taken it. It may raise `OSError`.
        self.intercept: Callable[[socket.socket], Awaitable[bool]] | None = None

    def __call__(self) -> PeerConnection:
        return PeerConnection(self, allows_pipelining=self._allows_pipelining)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        return await self._time_slices.run(self.owner_of(connection_of(request)), self._handler(request))

    async def listen(self, host: str, port: int) -> tuple[str, int]:
        """Start accepting connections, and return the bound host and port. Raises `OSError`."""
        listener = await asyncio.to_thread(_listen, host, port)
        self.accept_from(listener)
        address = listener.getsockname()
        return str(address[0]), int(address[1])

    async def stop_listening(self) -> None:
        await super().stop_listening()
        await self._dialled_handshakes.stop()

    def add_dialled(
        self, opened: socket.socket, caller: str, path: NetworkPath, circuit: Circuit | None = None
    ) -> None:
        """Serve a socket that this peer has opened for the IP address `caller`, as if it had accepted it."""

        def make_connection() -> PeerConnection:
            connection = self()
            connection.path, connection.circuit = path, circuit
            if circuit is not None:
                connection.network = client_network(circuit.caller.ip)
            return connection

        self._dialled_handshakes.add(opened, caller, partial(self._serve, make_connection))

    def authenticated_connections(self) -> list[PeerConnection]:
        return list(filter(self.is_authenticated, cast(list[PeerConnection], self.connections)))

    async def _receive(self, opened: socket.socket, address: str) -> None:
        try:
            with closed_on_error(opened):
                if self.intercept is not None and await self.intercept(opened):
                    return
        except OSError:
            return
        await self._serve(self, opened, address)

    async def _serve(
        self, make_connection: Callable[[], PeerConnection], opened: socket.socket, address: str
    ) -> None:
        limit_unsent_bytes(opened, UNSENT_BYTES)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        await accept_with_tls(make_connection, opened, address, self.tls, HANDSHAKE_SECONDS_MAX)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        cast(PeerConnection, handler).peer_id = remote_peer_id(transport.get_extra_info("ssl_object")) or ""


class PeerConnection(HttpConnection):
    path = NetworkPath.DIRECT
    circuit: Circuit | None = None  # Set if the path is relayed.
    user = ""  # The user of the latest valid token.
    peer_id = ""  # The remote peer's id, or "" if it has no peer certificate.


def connection_of(request: web.BaseRequest) -> PeerConnection:
    return cast(PeerConnection, request.protocol)


def piece_server_slots() -> Slots:
    total = connections_max()
    return Slots(total // 8, total // 8, total - 2 * (total // 8))


def connections_max() -> int:
    """Return the most connections that this process accepts. They may take half of its memory and file descriptors."""
    limit = min(CONNECTIONS_MAX, memory_limit_bytes() // MEMORY_BYTES_PER_CONNECTION)
    return min(limit, descriptor_limit() // 2)


def _listen(host: str, port: int) -> socket.socket:
    """Create a listening socket. The hosts "" and "::" mean all addresses, including IPv6 if it is available."""
    host = "" if host == "::" else host
    all_addresses = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if ":" in host or all_addresses else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=BACKLOG, dualstack_ipv6=all_addresses)
