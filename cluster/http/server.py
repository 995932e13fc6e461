"""The HTTP server of a tracker: its connections, and their limits.

`cluster/node/node.py` starts and stops it. `dispatcher.py` handles the requests.

What a connection may take depends on what its other side has proved. Connections in a TLS handshake, those of strangers
(without a valid session yet) and those of users have separate slots. So strangers cannot take the slots of users. Within
each kind, the slots are shared fairly: between networks, or between owners (`cluster/api/network/acceptor.py`).

Some connections are not for this node, but for a peer behind a router. The relay takes them (`cluster/service/peers/relay.py`).
"""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
import ssl
from functools import partial
from itertools import islice
from typing import Any, Final

from aiohttp import web

from cluster.api.network.abort import abort
from cluster.api.network.acceptor import Acceptor, ConnectionSlots, HandshakePace, network_of, shake_hands
from cluster.api.network.server_log import server_log
from cluster.api.tokens import SessionClaims
from cluster.http.dispatcher import Dispatcher
from cluster.service.budget import SLICE_BYTES
from cluster.service.request import Request
from cluster.service.service import Service
from cluster.service.settings import ServiceSettings

log = logging.getLogger("cluster.http")

_CHECKED_MAX: Final = 256  # connections that one call of `close_silent` looks at
_OTHER_DESCRIPTORS: Final = 256  # that a node keeps free for Raft, its log and its snapshots
_HANDSHAKES_MAX: Final = 1024  # with those that wait for their turn, which take only a descriptor
_HANDSHAKES_PER_SECOND: Final = 200
_HANDSHAKE_SECONDS: Final = 3.0
_STRANGERS_MAX: Final = 1024


def make_runner(service: Service) -> web.ServerRunner:
    """Return a server for all routes. The caller adds its sites, which are the addresses to listen on."""
    server = _Server(
        service,
        logger=server_log(log.name),
        access_log=None,
        keepalive_timeout=service.settings.idle_seconds,
        max_line_size=8_190,
        max_field_size=4_096,
        max_headers=32,
        lingering_time=2.0,
        auto_decompress=False,  # the dispatcher refuses compressed bodies, which could become very large
    )
    service.on_tidy(server.close_silent)
    return web.ServerRunner(server, handle_signals=False, shutdown_timeout=5.0)


def connections_max(settings: ServiceSettings) -> int:
    """Return the number of connections that the settings and the limit of file descriptors allow."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if descriptors == resource.RLIM_INFINITY:
        return settings.connections_max
    return min(settings.connections_max, max(descriptors - _OTHER_DESCRIPTORS, descriptors // 4))


def _handshakes_max(settings: ServiceSettings) -> int:
    return min(_HANDSHAKES_MAX, max(1, connections_max(settings) // 8))


class LimitedSite(web.BaseSite):
    """Accepts users on a listening socket, with a limited number of TLS handshakes at the same time."""

    def __init__(
        self,
        runner: web.ServerRunner,
        listener: socket.socket,
        tls: ssl.SSLContext | None,
        service: Service,
    ) -> None:
        super().__init__(runner)
        settings = service.settings
        self._relay = service.relay
        self._listener = listener
        self._pace = HandshakePace(_HANDSHAKES_PER_SECOND)
        self._tls = tls
        self._patience_ms = round(settings.unread_seconds * 1000)
        self._acceptor = Acceptor(self._receive, pending_max=_handshakes_max(settings), log=log)

    @property
    def name(self) -> str:
        return str(self._listener.getsockname())

    async def start(self) -> None:
        await super().start()
        self._acceptor.start(self._listener)

    async def stop(self) -> None:
        await self._acceptor.stop()
        await super().stop()

    async def _receive(self, opened: socket.socket, address: str) -> None:
        # The kernel then closes the connection of a caller that does not read.
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, self._patience_ms)
        if self._tls is not None and await self._relay.receive(opened, address):
            return
        server = self._runner.server
        assert server is not None
        turn = partial(self._pace.wait_for_turn, opened, network_of(address))
        await shake_hands(server, opened, self._tls, _HANDSHAKE_SECONDS, turn)


class _Server(web.Server):
    """Limits the number of connections, and closes those that never send a request."""

    def __init__(self, service: Service, **settings: Any) -> None:
        super().__init__(self._handle, **settings)
        self._service = service
        self._dispatcher = Dispatcher(service, self._identified)
        slots = connections_max(service.settings)
        strangers_max = min(_STRANGERS_MAX, max(1, slots // 4))
        self._strangers: ConnectionSlots[web.RequestHandler] = ConnectionSlots(strangers_max)
        users_max = max(1, slots - strangers_max - _handshakes_max(service.settings))
        self._users: ConnectionSlots[web.RequestHandler] = ConnectionSlots(users_max)
        # A connection has its user's slot only as long as the session that gained it is active.
        self._sessions: dict[web.RequestHandler, SessionClaims] = {}
        # Connections without a request yet: when they were opened.
        self._silent: dict[web.RequestHandler, float] = {}

    async def _handle(self, http_request: web.BaseRequest) -> web.StreamResponse:
        connection = http_request.protocol
        self._silent.pop(connection, None)
        session = self._sessions.get(connection)
        if session is not None and not self._service.sessions.is_active(session):
            del self._sessions[connection]
            if self._users.release(connection):
                self._close(self._strangers.take(connection, network_of(http_request.remote or "")))
        owner = self._users.owner_of(connection) or f"/{self._strangers.owner_of(connection)}"
        return await self._dispatcher.handle(http_request, owner)

    def _identified(self, request: Request) -> None:
        """Give the connection the slot of a user. The dispatcher calls this once the caller is authenticated."""
        connection = request.http_request.protocol
        if self._strangers.release(connection):
            if request.user:
                self._sessions[connection] = request.session
            self._close(self._users.take(connection, request.owner))

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        transport.set_write_buffer_limits(SLICE_BYTES)  # the default for TLS is eight times as much
        self._silent[handler] = self._service.monotonic()
        address = transport.get_extra_info("peername")
        self._close(self._strangers.take(handler, network_of(str(address[0])) if address else ""))

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        self._silent.pop(handler, None)
        self._sessions.pop(handler, None)
        if not self._strangers.release(handler):
            self._users.release(handler)
        super().connection_lost(handler, exc)

    def _close(self, connection: web.RequestHandler | None) -> None:
        """Close a connection that has lost its slot, without waiting for its other side."""
        if connection is not None and connection.transport is not None:
            abort(connection.transport)

    def close_silent(self) -> None:
        """Close the connections that have sent no request for `silent_seconds`. Each one takes a file descriptor."""
        latest = self._service.monotonic() - self._service.settings.silent_seconds
        for connection, opened_at in list(islice(self._silent.items(), _CHECKED_MAX)):  # the oldest first
            if opened_at > latest:
                break
            del self._silent[connection]
            self._close(connection)
