"""The HTTP server behind every port: the tracker's API, the piece server, public links and the web UI.

A connection passes through three separate pools of slots: during its TLS handshake, while it is unauthenticated, and
once it is authenticated. Unauthenticated clients thus cannot displace users. A full pool evicts the oldest connection
of the network or the user that has the most.

A slot affects only eviction and scheduling. Handlers still authenticate every request.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, cast

from aiohttp import web

from trimaran.network.acceptor import Acceptor, ConnectionSlots, accept_with_tls, client_network
from trimaran.network.http_connection import BoundedConnection, abort_connection
from trimaran.network.server_log import server_log

SERVER_NAME: Final = "Trimaran"
HANDSHAKE_SECONDS_MAX: Final = 10.0
UNAUTHENTICATED_SECONDS_MAX: Final = 30.0


class Slots(NamedTuple):
    """The most connections in each pool."""

    handshakes: int
    unauthenticated: int
    authenticated: int


class LimitedServer(web.Server):
    """An aiohttp server with connection limits. Use only from the event loop.

    A new connection is closed after `deadline_seconds`, unless it is authenticated or its deadline is cancelled.
    The slots are shared fairly between the results of `network_of`. `settings` are those of `web.Server`.
    """

    def __init__(
        self,
        handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
        slots: Slots,
        log: logging.Logger,
        *,
        deadline_seconds: float = UNAUTHENTICATED_SECONDS_MAX,
        allows_pipelining: bool = False,
        network_of: Callable[[str], str] = client_network,
        **settings: Any,
    ) -> None:
        # aiohttp would otherwise decompress a body of any size, even for a rejected request.
        super().__init__(
            handler, auto_decompress=False, logger=server_log(log.name), access_log=None, **settings
        )
        self.tls: ssl.SSLContext | None = None  # A replacement applies to new connections.
        self._deadline_seconds = deadline_seconds
        self._allows_pipelining = allows_pipelining
        self._network_of = network_of
        self._handshakes = Acceptor(
            self._receive, pending_max=slots.handshakes, log=log, network_of=network_of
        )
        self._unauthenticated: ConnectionSlots[HttpConnection] = ConnectionSlots(slots.unauthenticated)
        self._authenticated: ConnectionSlots[HttpConnection] = ConnectionSlots(slots.authenticated)
        self._listeners: list[socket.socket] = []

    def __call__(self) -> HttpConnection:
        """Create the handler of a new connection. asyncio calls this."""
        return HttpConnection(self, allows_pipelining=self._allows_pipelining)

    def accept_from(self, listener: socket.socket) -> None:
        """Start accepting connections on a listening socket, which the server then owns."""
        self._listeners.append(listener)
        self._handshakes.start(listener)

    async def stop_listening(self) -> None:
        """Stop accepting connections. Open connections stay open."""
        await self._handshakes.stop()
        for listener in self._listeners:
            listener.close()

    async def close_connections(self, seconds: float) -> None:
        """Close the open connections. Running handlers get `seconds` to finish."""
        await asyncio.sleep(0)  # Lets the handlers of accepted requests start.
        self.pre_shutdown()
        await self.shutdown(seconds)

    async def _receive(self, opened: socket.socket, address: str) -> None:
        """Complete the handshake of an accepted socket. A subclass may prepare the socket first, or hand it over."""
        await accept_with_tls(self, opened, address, self.tls, HANDSHAKE_SECONDS_MAX)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """Give a new connection an unauthenticated slot. aiohttp calls this after the handshake."""
        super().connection_made(handler, transport)
        connection = cast(HttpConnection, handler)
        address, *_ = transport.get_extra_info("peername") or ("",)
        connection.network = connection.network or self._network_of(str(address))
        abort_connection(self._unauthenticated.take(connection, connection.network))
        connection.deadline = asyncio.get_running_loop().call_later(
            self._deadline_seconds, abort_connection, connection
        )

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        self._release(cast(HttpConnection, handler))

    def mark_authenticated(self, connection: HttpConnection, owner: str) -> None:
        """Move a connection to the authenticated pool, where it becomes the newest one of `owner`."""
        if self._release(connection):
            abort_connection(self._authenticated.take(connection, owner))

    def mark_unauthenticated(self, connection: HttpConnection) -> None:
        """Undo `mark_authenticated`. The connection gets no new deadline."""
        if self._authenticated.release(connection):
            abort_connection(self._unauthenticated.take(connection, connection.network))

    @property
    def is_full(self) -> bool:
        """Whether one more authenticated connection would evict another."""
        return len(self._authenticated) >= self._authenticated.slots_max

    def is_authenticated(self, connection: HttpConnection) -> bool:
        return connection in self._authenticated

    def owner_of(self, connection: HttpConnection) -> str:
        """Return whom a connection's work is charged to. User names have no "/", so a network never collides with one."""
        return self._authenticated.owner_of(connection) or f"/{connection.network}"

    def _release(self, connection: HttpConnection) -> bool:
        """Free the slot of a connection. Return False if it has none, because it was evicted or lost."""
        connection.cancel_deadline()
        return self._unauthenticated.release(connection) or self._authenticated.release(connection)


class HttpConnection(BoundedConnection):
    """A connection of a `LimitedServer`."""

    network = ""  # The `client_network` of the client. By default, it comes from the socket's remote address.
    deadline: asyncio.TimerHandle | None = None

    def __init__(self, server: LimitedServer, *, allows_pipelining: bool) -> None:
        super().__init__(server, allows_pipelining=allows_pipelining)
        self.server = server

    def cancel_deadline(self) -> None:
        if self.deadline is not None:
            self.deadline.cancel()

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Hide software versions in the Server header, even in aiohttp's responses to malformed requests."""
        resp.headers["Server"] = SERVER_NAME
        return await super().finish_response(request, resp, start_time)
