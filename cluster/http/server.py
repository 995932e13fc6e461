"""The tracker's HTTP server: accepts connections and limits them. `Dispatcher` handles the requests.

The port is shared with the `Relay`, which takes over the connections that are meant for a peer behind NAT.
A node in a home also accepts Raft connections there, so that it needs only one open port.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from functools import partial
from typing import Final, cast

from aiohttp import web

from cluster.api.logins import LoginClaims
from cluster.http.dispatcher import Dispatcher
from cluster.service.rate_limits import SLICE_BYTES
from cluster.service.request import Request
from cluster.service.service import Service
from cluster.service.settings import ServiceSettings
from trimaran.network.acceptor import HandshakeRateLimiter, accept_with_tls, client_network
from trimaran.network.http_connection import MEMORY_BYTES_PER_CONNECTION
from trimaran.network.http_server import HttpConnection, LimitedServer, Slots
from trimaran.system.resource_limits import descriptor_limit, memory_limit_bytes
from trimaran.system.sockets import limit_unacknowledged_time

log = logging.getLogger("cluster.http")

CLOSE_SECONDS: Final = 5.0  # At shutdown, running handlers get this long to finish.
_RESERVED_DESCRIPTORS: Final = 256  # File descriptors reserved for Raft connections, the log and snapshots.
_HANDSHAKES_MAX: Final = 1024  # Includes queued handshakes, which use only a file descriptor.
_HANDSHAKES_PER_SECOND: Final = 200
_HANDSHAKE_SECONDS: Final = 3.0
_UNAUTHENTICATED_MAX: Final = 1024


def connections_max(settings: ServiceSettings) -> int:
    """Return the connection limit: the configured maximum, or less if memory or file descriptors require it."""
    limit = min(settings.connections_max, memory_limit_bytes() // MEMORY_BYTES_PER_CONNECTION)
    descriptors = descriptor_limit()
    return min(limit, max(descriptors - _RESERVED_DESCRIPTORS, descriptors // 4))


def _slots(settings: ServiceSettings) -> Slots:
    total = connections_max(settings)
    if total < settings.connections_max:
        log.info("memory or file descriptors limit this node to %d client connections", total)
    handshakes = min(_HANDSHAKES_MAX, max(1, total // 8))
    unauthenticated = min(_UNAUTHENTICATED_MAX, max(1, total // 4))
    return Slots(handshakes, unauthenticated, max(1, total - unauthenticated - handshakes))


class TrackerServer(LimitedServer):
    """Serves all routes, and limits the rate of TLS handshakes."""

    def __init__(self, service: Service) -> None:
        super().__init__(
            self._handle,
            _slots(service.settings),
            log,
            deadline_seconds=service.settings.silent_seconds,
            keepalive_timeout=service.settings.idle_seconds,
            max_line_size=8_190,
            max_field_size=4_096,
            max_headers=32,
            lingering_time=2.0,
        )
        self._service = service
        self._dispatcher = Dispatcher(service, self._on_authenticated)
        self._pace = HandshakeRateLimiter(_HANDSHAKES_PER_SECOND)
        # The login that authenticated each connection. A connection keeps its slot only while that login is active.
        self._logins: dict[web.RequestHandler, LoginClaims] = {}

    async def _receive(self, opened: socket.socket, address: str) -> None:
        limit_unacknowledged_time(opened, round(self._service.settings.unread_seconds * 1000))
        if await self._service.relay.receive(opened, address):
            return
        wait_for_turn = partial(self._pace.wait_for_turn, opened, client_network(address))
        if await self._service.links.take_raft_connection(opened, address, wait_for_turn):
            return
        await accept_with_tls(self, opened, address, self.tls, _HANDSHAKE_SECONDS, wait_for_turn)

    async def _handle(self, http_request: web.BaseRequest) -> web.StreamResponse:
        connection = cast(HttpConnection, http_request.protocol)
        connection.cancel_deadline()  # The open routes need no login.
        login = self._logins.get(connection)
        if login is not None and not self._service.is_logged_in(login):
            del self._logins[connection]
            self.mark_unauthenticated(connection)
        return await self._dispatcher.handle(http_request, self.owner_of(connection))

    def _on_authenticated(self, request: Request) -> None:
        """The dispatcher calls this for each request that it has authenticated."""
        connection = cast(HttpConnection, request.http_request.protocol)
        if connection.open_transport is not None and not self.is_authenticated(connection):
            if request.user:  # An operator has no login.
                self._logins[connection] = request.login
            self.mark_authenticated(connection, request.owner)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        transport.set_write_buffer_limits(SLICE_BYTES)  # The default for TLS is eight times as large.

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        self._logins.pop(handler, None)
        super().connection_lost(handler, exc)
