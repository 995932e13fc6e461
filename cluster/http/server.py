"""The tracker's HTTP server: accepts connections and limits them. `Dispatcher` handles the requests.

There are separate pools of connection slots for TLS handshakes, unauthenticated clients and authenticated users, so
that unauthenticated clients cannot displace users.

The port is shared with the `Relay`, which takes over the connections that are meant for a peer behind NAT.
A node in a home also accepts Raft connections there, so that it needs only one open port.

The slot of a connection affects only eviction and scheduling: the dispatcher authenticates every request again.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from functools import partial
from itertools import islice
from typing import Any, Final

from aiohttp import web

from cluster.api.logins import LoginClaims
from cluster.http.dispatcher import Dispatcher
from cluster.service.rate_limits import SLICE_BYTES
from cluster.service.request import Request
from cluster.service.service import Service
from cluster.service.settings import ServiceSettings
from trimaran.network.acceptor import (
    Acceptor,
    ConnectionSlots,
    HandshakeRateLimiter,
    accept_with_tls,
    client_network,
)
from trimaran.network.http_connection import (
    MEMORY_BYTES_PER_CONNECTION,
    BoundedConnection,
    abort_connection,
)
from trimaran.network.server_log import server_log
from trimaran.network.site import AcceptorSite
from trimaran.system.resource_limits import descriptor_limit, memory_limit_bytes
from trimaran.system.sockets import limit_unacknowledged_time

log = logging.getLogger("cluster.http")

_CHECKED_MAX: Final = 256  # The connections that one call of `close_silent` inspects.
_RESERVED_DESCRIPTORS: Final = 256  # File descriptors reserved for Raft connections, the log and snapshots.
_HANDSHAKES_MAX: Final = 1024  # Includes queued handshakes, which use only a file descriptor.
_HANDSHAKES_PER_SECOND: Final = 200
_HANDSHAKE_SECONDS: Final = 3.0
_UNAUTHENTICATED_MAX: Final = 1024


def make_runner(service: Service) -> web.ServerRunner:
    """Return an aiohttp runner that serves all routes. The caller adds a `LimitedSite` for each listener."""
    server = _Server(
        service,
        logger=server_log(log.name),
        access_log=None,
        keepalive_timeout=service.settings.idle_seconds,
        max_line_size=8_190,
        max_field_size=4_096,
        max_headers=32,
        lingering_time=2.0,
        auto_decompress=False,  # The dispatcher rejects compressed bodies, which could be zip bombs.
    )
    service.cleanup_callbacks.append(server.close_silent)
    return web.ServerRunner(server, handle_signals=False, shutdown_timeout=5.0)


def connections_max(settings: ServiceSettings) -> int:
    """Return the connection limit: the configured maximum, or less if memory or file descriptors require it."""
    limit = min(settings.connections_max, memory_limit_bytes() // MEMORY_BYTES_PER_CONNECTION)
    descriptors = descriptor_limit()
    return min(limit, max(descriptors - _RESERVED_DESCRIPTORS, descriptors // 4))


def _handshakes_max(settings: ServiceSettings) -> int:
    return min(_HANDSHAKES_MAX, max(1, connections_max(settings) // 8))


class LimitedSite(AcceptorSite):
    """An aiohttp site on an existing listening socket, with limits on concurrent handshakes and their rate."""

    def __init__(
        self,
        runner: web.ServerRunner,
        listener: socket.socket,
        tls: ssl.SSLContext,
        service: Service,
    ) -> None:
        super().__init__(
            runner, listener, Acceptor(self._receive, pending_max=_handshakes_max(service.settings), log=log)
        )
        settings = service.settings
        self._relay = service.relay
        self._links = service.links
        self._pace = HandshakeRateLimiter(_HANDSHAKES_PER_SECOND)
        self._tls = tls
        self._unread_timeout_ms = round(settings.unread_seconds * 1000)

    async def _receive(self, client: socket.socket, address: str) -> None:
        limit_unacknowledged_time(client, self._unread_timeout_ms)
        if await self._relay.receive(client, address):
            return
        wait_for_turn = partial(self._pace.wait_for_turn, client, client_network(address))
        if await self._links.take_raft_connection(client, address, wait_for_turn):
            return
        await accept_with_tls(
            self._http_server, client, address, self._tls, _HANDSHAKE_SECONDS, wait_for_turn
        )


class _Server(web.Server):
    """Limits the number of connections, and closes those that never send a request."""

    def __init__(self, service: Service, **settings: Any) -> None:
        super().__init__(self._handle, **settings)
        self._service = service
        self._dispatcher = Dispatcher(service, self._on_authenticated)
        slots = connections_max(service.settings)
        if slots < service.settings.connections_max:
            log.info("memory or file descriptors limit this node to %d client connections", slots)
        unauthenticated_max = min(_UNAUTHENTICATED_MAX, max(1, slots // 4))
        self._unauthenticated: ConnectionSlots[web.RequestHandler] = ConnectionSlots(unauthenticated_max)
        users_max = max(1, slots - unauthenticated_max - _handshakes_max(service.settings))
        self._users: ConnectionSlots[web.RequestHandler] = ConnectionSlots(users_max)
        # The login that authenticated each connection. A connection keeps its user slot only while that
        # login is active.
        self._logins: dict[web.RequestHandler, LoginClaims] = {}
        # When each connection without a request was opened, in monotonic seconds, oldest first.
        self._awaiting_request: dict[web.RequestHandler, float] = {}

    def __call__(self) -> web.RequestHandler:
        return BoundedConnection(self, allows_pipelining=False)

    async def _handle(self, http_request: web.BaseRequest) -> web.StreamResponse:
        connection = http_request.protocol
        self._awaiting_request.pop(connection, None)
        login = self._logins.get(connection)
        if login is not None and not self._service.is_logged_in(login):
            del self._logins[connection]
            if self._users.release(connection):
                abort_connection(
                    self._unauthenticated.take(connection, client_network(http_request.remote or ""))
                )
        # User names cannot contain "/", so a network never collides with a quota owner.
        owner = self._users.owner_of(connection) or f"/{self._unauthenticated.owner_of(connection)}"
        return await self._dispatcher.handle(http_request, owner)

    def _on_authenticated(self, request: Request) -> None:
        """Move a connection to the pool of user slots. The dispatcher calls this after authentication."""
        connection = request.http_request.protocol
        if self._unauthenticated.release(connection):
            if request.user:  # An operator has no login.
                self._logins[connection] = request.login
            abort_connection(self._users.take(connection, request.owner))

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        transport.set_write_buffer_limits(SLICE_BYTES)  # The default for TLS is eight times as large.
        self._awaiting_request[handler] = self._service.monotonic()
        address = transport.get_extra_info("peername")
        abort_connection(
            self._unauthenticated.take(handler, client_network(str(address[0])) if address else "")
        )

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        self._awaiting_request.pop(handler, None)
        self._logins.pop(handler, None)
        if not self._unauthenticated.release(handler):
            self._users.release(handler)
        super().connection_lost(handler, exc)

    def close_silent(self) -> None:
        """Close the connections that have not sent their first request within `silent_seconds`."""
        cutoff = self._service.monotonic() - self._service.settings.silent_seconds
        for connection, opened_at in list(islice(self._awaiting_request.items(), _CHECKED_MAX)):
            if opened_at > cutoff:
                break
            del self._awaiting_request[connection]
            abort_connection(connection)
