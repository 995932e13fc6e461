"""Makes aiohttp's connection pool safe for servers that may be hostile.

aiohttp limits neither the number of idle connections, nor the bytes that a server sends before and after a
response. It has no public hook for that, so this module subclasses its protocol. `test_peer_client.py` fails if a new
version bypasses the subclass.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection
from aiohttp.http import HttpProcessingError, RawResponseMessage

from peer.swarm.dialer import Dialer, current_call
from trimaran.network.abort import abort
from trimaran.network.lifo_connector import LifoConnector
from trimaran.reports import NetworkPath

# This limit applies to all peers together, because a member can register ever new peers.
IDLE_CONNECTIONS_MAX: Final = 256
# Some routers silently forget a connection after 30 seconds without traffic, and a request on it would time out.
# This is also shorter than the server's timeout, so that no request is sent while the server closes the connection.
IDLE_SECONDS_MAX: Final = 20.0
# The limit for everything in a response except its body. Rate limits do not count these bytes.
HEAD_BYTES_MAX: Final = 4 << 10


class _BoundedHandler(ResponseHandler):
    """A protocol that parses one response for each request, and aborts the connection if more bytes arrive."""

    def __init__(self, idle: dict[_BoundedHandler, str]) -> None:
        super().__init__(asyncio.get_running_loop())
        self._idle = idle
        self._allowed_bytes = 0
        self._expects_head = False

    def expect_response(self) -> None:
        self._allowed_bytes, self._expects_head = HEAD_BYTES_MAX, True

    def data_received(self, data: bytes) -> None:
        if not data:  # aiohttp resumes its parser in this way.
            super().data_received(data)
        while data and self._allowed_bytes and self not in self._idle:
            allowed, data = data[: self._allowed_bytes], data[self._allowed_bytes :]
            self._allowed_bytes -= len(allowed)
            super().data_received(allowed)
        if self in self._idle and (data or self.should_close):
            self.close()
        elif data and self.transport is not None:
            self.set_exception(HttpProcessingError(message="the peer sent more than one response"))
            abort(self.transport)

    def feed_data(self, data: tuple[RawResponseMessage, aiohttp.StreamReader], size: int = 0) -> None:
        """Take a parsed head, and allow the body that it declares. The parser has validated the length."""
        head, body = data
        if self._expects_head and not body.is_eof():
            self._allowed_bytes += int(head.headers.get("Content-Length", 0))
        self._expects_head = False
        super().feed_data(data, size)

    def close(self) -> None:
        """Abort the connection, because a peer could delay a TLS shutdown for 30 seconds."""
        self._idle.pop(self, None)
        if self.transport is not None:
            abort(self.transport)
        super().close()

    def abort(self) -> None:
        """Abort the connection, and wake the reader of an unfinished body, which aiohttp would leave waiting."""
        if self._payload is not None and not self._payload.is_eof():
            self._payload.set_exception(aiohttp.ClientConnectionError())
        super().abort()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._idle.pop(self, None)
        super().connection_lost(exc)


class KeepAliveConnector(LifoConnector):
    """A connector that keeps a bounded number of idle connections. Send each request inside `Dialer.calling`."""

    def __init__(self, dialer: Dialer) -> None:
        super().__init__(dialer.dial, keepalive_timeout=IDLE_SECONDS_MAX)
        self._dialer = dialer
        # The peer id of each idle connection. The least recently used one is first.
        self._idle: dict[_BoundedHandler, str] = {}
        self._busy: dict[_BoundedHandler, str] = {}
        self._released = asyncio.Event()
        self._factory = partial(_BoundedHandler, self._idle)  # type: ignore[assignment]

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Connection:
        call = current_call.get()
        peer_id = call.endpoint.peer_id
        for idle in self._idle_connections(peer_id):
            if self._dialer.is_outdated(call.endpoint, self._dialer.route_of(idle)):
                idle.close()
        try:
            connection = await super().connect(req, *arguments, **options)
        except aiohttp.ClientConnectorError:
            # A rendezvous needs a tracker, so during an outage the requests share the connections that exist.
            if not await self._wait_for_idle_connection(peer_id):
                raise
            connection = await super().connect(req, *arguments, **options)
        handler = connection.protocol
        assert isinstance(handler, _BoundedHandler)
        call.route = self._dialer.route_of(handler)
        self._idle.pop(handler, None)
        self._busy[handler] = peer_id
        handler.expect_response()
        connection.add_callback(partial(self._on_released, handler))
        return connection

    def abort_idle_connections(self, peer_id: str, path: NetworkPath) -> None:
        for handler in self._idle_connections(peer_id):
            if self._dialer.route_of(handler).path is path:
                handler.close()

    def _idle_connections(self, peer_id: str) -> list[_BoundedHandler]:
        return [handler for handler, owner in self._idle.items() if owner == peer_id]

    async def _wait_for_idle_connection(self, peer_id: str) -> bool:
        """Wait until a connection to a peer is idle. Return False if the peer has none left."""
        while peer_id not in self._idle.values():
            if peer_id not in self._busy.values():
                return False
            self._released.clear()
            await self._released.wait()
        return True

    def _on_released(self, handler: _BoundedHandler) -> None:
        peer_id = self._busy.pop(handler)
        self._released.set()
        if not handler.is_connected():
            handler.close()
            return
        self._idle[handler] = peer_id
        if len(self._idle) > IDLE_CONNECTIONS_MAX:
            next(iter(self._idle)).close()
