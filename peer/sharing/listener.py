"""Connection limits for the piece server, as a defence against connection exhaustion.

There are three separate pools of slots: connections in the TLS handshake, unauthenticated connections that
have not sent a valid token yet, and authenticated connections. Unauthenticated clients thus cannot displace
users.

An authenticated connection's age counts from its latest request, and swarm connections are counted separately.
Otherwise a fleet's idle connections would evict its active ones.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, cast

from aiohttp import web

from cluster.api.certificates import remote_peer_id
from peer.swarm.rendezvous import Circuit
from trimaran.network.acceptor import Acceptor, ConnectionSlots, accept_with_tls, client_network
from trimaran.network.dialing import closed_on_error
from trimaran.network.http_connection import (
    MEMORY_BYTES_PER_CONNECTION,
    BoundedConnection,
    abort_connection,
)
from trimaran.network.server_log import server_log
from trimaran.network.time_slices import TimeSlices
from trimaran.reports import NetworkPath
from trimaran.system.resource_limits import descriptor_limit, memory_limit_bytes
from trimaran.system.sockets import limit_unsent_bytes

log = logging.getLogger("trimaran.peer.listener")

SERVER_NAME: Final = "Trimaran"
CONNECTIONS_MAX: Final = 1024
HANDSHAKE_SECONDS_MAX: Final = 10.0
UNAUTHENTICATED_SECONDS_MAX: Final = 30.0  # A connection that sends no valid token in this time is closed.
# The most unsent bytes that the kernel buffers per socket. More would delay other responses on a slow link.
UNSENT_BYTES_MAX: Final = 128 << 10
# Incoming connections carry only requests. A small receive buffer limits the size of each read, and so the memory
# that a connection can fill before flow control stops it.
RECEIVE_BUFFER_BYTES: Final = 32 << 10
BACKLOG: Final = 512
# The file descriptors needed for incoming connections, the files sent over them, and the peer's own use.
DESCRIPTORS: Final = 4 * CONNECTIONS_MAX


class LimitedServer(web.Server):
    """An aiohttp server with connection limits, whose handlers run in the time slices of their user or network.

    Call `mark_authenticated` for each request with a valid token, or its connection is closed after
    `UNAUTHENTICATED_SECONDS_MAX`. Use only from the event loop.
    """

    def __init__(
        self,
        handler: Any,
        *,
        tls: ssl.SSLContext | None,
        slots_max: int = CONNECTIONS_MAX,
        allows_pipelining: bool = False,
        idle_seconds: float,
    ) -> None:
        # aiohttp would otherwise decompress a body of any size, even for a rejected request.
        super().__init__(
            self._handle,
            auto_decompress=False,
            logger=server_log(log.name),
            access_log=None,
            handler_cancellation=True,
            keepalive_timeout=idle_seconds,
        )
        self._handler = handler
        self._allows_pipelining = allows_pipelining
        self._time_slices = TimeSlices()
        self.tls = tls  # May be replaced with another context, which applies to new connections.
        slots = min(slots_max, connections_max())
        self._handshakes = Acceptor(self._accept, pending_max=slots // 8, log=log)
        self._unauthenticated: ConnectionSlots[web.RequestHandler] = ConnectionSlots(slots // 8)
        self._users: ConnectionSlots[web.RequestHandler] = ConnectionSlots(slots - 2 * (slots // 8))
        # The handshakes on the sockets that this peer has opened itself.
        self._dialled_handshakes = Acceptor(self._accept, pending_max=slots // 8, log=log)
        # Is offered each accepted socket first, and returns whether it has taken it. It may raise `OSError`.
        self.intercept: Callable[[socket.socket], Awaitable[bool]] | None = None
        self._socket: socket.socket | None = None

    def __call__(self) -> Connection:
        """Create the handler of a new connection. asyncio calls this."""
        return Connection(self, allows_pipelining=self._allows_pipelining)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        connection = connection_of(request)
        # User names cannot contain "/", so a network never collides with a user.
        owner = self._users.owner_of(connection) or f"/{connection.network}"
        response: web.StreamResponse = await self._time_slices.run(owner, self._handler(request))
        return response

    async def listen(self, host: str, port: int) -> tuple[str, int]:
        """Start accepting connections, and return the bound host and port. Raises `OSError`."""
        self._socket = await asyncio.to_thread(_listen, host, port)
        self._handshakes.start(self._socket)
        address = self._socket.getsockname()
        return str(address[0]), int(address[1])

    async def stop_listening(self) -> None:
        """Stop accepting connections. Open connections stay open."""
        await self._handshakes.stop()
        await self._dialled_handshakes.stop()
        if self._socket is not None:
            self._socket.close()

    async def close_connections(self) -> None:
        """Close the open connections. Running handlers get half a second to finish."""
        await asyncio.sleep(0)  # Lets the handlers of accepted requests start.
        self.pre_shutdown()
        await self.shutdown(0.5)

    def add_dialled(
        self, opened: socket.socket, caller: str, path: NetworkPath, circuit: Circuit | None = None
    ) -> None:
        """Serve a socket that this peer has opened for the IP address `caller`, as if it had accepted it."""

        def make_connection() -> Connection:
            connection = self()
            connection.path, connection.circuit = path, circuit
            return connection

        self._dialled_handshakes.add(opened, caller, partial(self._serve, make_connection))

    def authenticated_connections(self) -> list[Connection]:
        return [cast(Connection, connection) for connection in self.connections if connection in self._users]

    async def _accept(self, opened: socket.socket, address: str) -> None:
        try:
            with closed_on_error(opened):
                if self.intercept is not None and await self.intercept(opened):
                    return
        except OSError:
            return
        await self._serve(self, opened, address)

    async def _serve(
        self, make_connection: Callable[[], web.RequestHandler], opened: socket.socket, address: str
    ) -> None:
        limit_unsent_bytes(opened, UNSENT_BYTES_MAX)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        await accept_with_tls(make_connection, opened, address, self.tls, HANDSHAKE_SECONDS_MAX)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """Give a new connection an unauthenticated slot. aiohttp calls this after the handshake."""
        super().connection_made(handler, transport)
        connection = cast(Connection, handler)
        connection.peer_id = remote_peer_id(transport.get_extra_info("ssl_object")) or ""
        address, *_ = transport.get_extra_info("peername") or ("",)
        connection.network = client_network(
            connection.circuit.caller.ip if connection.circuit else str(address)
        )
        abort_connection(self._unauthenticated.take(connection, connection.network))
        connection.deadline = asyncio.get_running_loop().call_later(
            UNAUTHENTICATED_SECONDS_MAX, abort_connection, connection
        )

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        self._release(cast(Connection, handler))

    def mark_authenticated(self, connection: Connection, user: str, *, is_link: bool = False) -> None:
        """Move a connection to the authenticated pool, or refresh its age. `is_link` marks a swarm connection."""
        connection.user = user
        if self._release(connection):
            abort_connection(self._users.take(connection, f"{user}/links" if is_link else user))

    def _release(self, connection: Connection) -> bool:
        """Free the slot of a connection. Return False if it has none, because it was evicted or lost."""
        if connection.deadline is not None:
            connection.deadline.cancel()
        return self._unauthenticated.release(connection) or self._users.release(connection)


class Connection(BoundedConnection):
    path = NetworkPath.DIRECT
    circuit: Circuit | None = None  # Set if the path is relayed.
    user = ""  # The user of the latest valid token.
    network = ""  # The `client_network` of the remote peer, even behind a relay.
    peer_id = ""  # The remote peer's id, or "" if it has no peer certificate.
    deadline: asyncio.TimerHandle | None = None  # Closes the connection unless it is authenticated in time.

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Hide software versions in the Server header, even in aiohttp's responses to malformed requests."""
        resp.headers["Server"] = SERVER_NAME
        return await super().finish_response(request, resp, start_time)


def connection_of(request: web.BaseRequest) -> Connection:
    return cast(Connection, request.protocol)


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
