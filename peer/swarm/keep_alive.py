"""Makes aiohttp's connection pool safe for servers that may be hostile.

aiohttp limits neither the number of idle connections, nor the unrequested responses that it queues on them. It
pools connections by address and `server_hostname`, so two peers behind one relay never share a connection.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any, Final

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection

from cluster.api.network.abort import abort
from cluster.api.network.resolver import PeerConnector

# This limit applies to all peers together, because a member can register ever new peers.
IDLE_CONNECTIONS_MAX: Final = 256
# This is shorter than the server's timeout, so that no request is sent while the server closes the connection.
IDLE_SECONDS_MAX: Final = 60.0


@dataclass(eq=False)
class _IdleProtocol(asyncio.Protocol):
    """Replaces aiohttp's `handler` while a connection is idle, and aborts the connection if any byte arrives."""

    peer_id: str | None
    transport: asyncio.Transport
    handler: ResponseHandler
    pool: dict[asyncio.Transport, _IdleProtocol]

    def discard(self) -> None:
        self.pool.pop(self.transport, None)
        abort(self.transport)

    def discard_unless_reusable(self) -> None:
        """Abort the connection if aiohttp cannot use it again. A peer could delay a TLS shutdown for 30 seconds."""
        is_still_idle = self.pool.get(self.transport) is self
        if is_still_idle and (self.handler.should_close or not self.handler.is_connected()):
            self.discard()

    def data_received(self, data: bytes) -> None:
        self.discard()

    def resume_writing(self) -> None:
        self.handler.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self.pool.pop(self.transport, None)
        self.handler.connection_lost(error)


class KeepAliveConnector(PeerConnector):
    """A connector that keeps a bounded number of idle connections. Pass the peer id as `server_hostname`."""

    def __init__(self) -> None:
        super().__init__(keepalive_timeout=IDLE_SECONDS_MAX)
        self._idle: dict[asyncio.Transport, _IdleProtocol] = {}  # The least recently used one is first.

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Connection:
        connection = await super().connect(req, *arguments, **options)
        transport, handler = connection.transport, connection.protocol
        if transport is not None and handler is not None:
            if self._idle.pop(transport, None) is not None:
                transport.set_protocol(handler)
            idle = _IdleProtocol(req.server_hostname, transport, handler, self._idle)
            connection.add_callback(lambda: self._on_released(idle))
        return connection

    def has_idle_connection(self, peer_id: str) -> bool:
        return any(idle.peer_id == peer_id for idle in self._idle.values())

    def abort_idle_connections(self, peer_id: str) -> None:
        for idle in list(self._idle.values()):
            if idle.peer_id == peer_id:
                idle.discard()

    def _on_released(self, idle: _IdleProtocol) -> None:
        if not idle.handler.is_connected():
            idle.discard()
            return
        idle.transport.set_protocol(idle)
        self._idle[idle.transport] = idle
        # aiohttp decides only after this callback whether it keeps the connection.
        asyncio.get_running_loop().call_soon(idle.discard_unless_reusable)
        if len(self._idle) > IDLE_CONNECTIONS_MAX:
            next(iter(self._idle.values())).discard()
