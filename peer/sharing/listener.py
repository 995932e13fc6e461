"""The connections of other peers to the piece server (`server.py`), and their limits.

What a connection may take depends on what its other side has proved. Three kinds of connections have separate slots:

- in a TLS handshake: anybody
- strangers: after the handshake, without a valid token yet
- users: after a request with a valid token for any group

So strangers cannot take the slots of users. When all slots of a kind are taken, the network or user with the most
connections loses its oldest one (`cluster/api/network/acceptor.py`). A user's connection is as old as its latest
request, and swarm connections count apart. Else the idle connections of a fleet would close those that are in use.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final

from aiohttp import web

from cluster.api.certificates import peer_id_of
from cluster.api.network.abort import abort
from cluster.api.network.acceptor import Acceptor, ConnectionSlots, network_of, shake_hands
from cluster.api.network.server_log import server_log

log = logging.getLogger("trimaran.peer.listener")

SERVER_NAME: Final = "Trimaran"
CONNECTIONS_MAX: Final = 1024
HANDSHAKE_SECONDS_MAX: Final = 10.0
STRANGER_SECONDS_MAX: Final = 30.0  # then a connection without a valid token is closed
# Bytes that the kernel may buffer for one socket. More would delay other answers on a slow line.
UNSENT_BYTES_MAX: Final = 128 << 10
BACKLOG: Final = 512
# For the accepted connections, the files that are sent over them, and the peer's own connections and files.
DESCRIPTORS: Final = 4 * CONNECTIONS_MAX


class LimitedServer(web.Server):
    """aiohttp's server for a limited number of connections. `prove` must be called for each request with a valid
    token. For the event loop only."""

    def __init__(
        self, handler: Any, *, tls: ssl.SSLContext | None, slots_max: int = CONNECTIONS_MAX, **options: Any
    ) -> None:
        # aiohttp would unpack a compressed body of any size, also that of a refused request.
        super().__init__(handler, auto_decompress=False, logger=server_log(log.name), **options)
        self._tls = tls
        slots = min(slots_max, connections_max())
        self._handshakes = Acceptor(self._shake_hands, pending_max=slots // 8, log=log)
        self._strangers: ConnectionSlots[web.RequestHandler] = ConnectionSlots(slots // 8)
        self._users: ConnectionSlots[web.RequestHandler] = ConnectionSlots(slots - 2 * (slots // 8))
        self._deadlines: dict[web.RequestHandler, asyncio.TimerHandle] = {}  # of strangers
        self._peer_ids: dict[web.RequestHandler, str] = {}
        self._relayed_handshakes = Acceptor(self._shake_relayed_hands, pending_max=slots // 8, log=log)
        # Connections through a relay: the IP address of the caller.
        self._relayed: dict[web.RequestHandler, str] = {}
        self._socket: socket.socket | None = None

    def __call__(self) -> web.RequestHandler:
        """Create the handler of a new connection. asyncio calls this."""
        return _Connection(self, loop=self._loop, **self._kwargs)

    async def listen(self, host: str, port: int) -> tuple[str, int]:
        """Accept connections; returns the address in use. Raises OSError."""
        self._socket = await asyncio.to_thread(_listen, host, port)
        self._handshakes.start(self._socket)
        address = self._socket.getsockname()
        return str(address[0]), int(address[1])

    async def stop_listening(self) -> None:
        """Accept no more connections. Those that are open stay."""
        await self._handshakes.stop()
        await self._relayed_handshakes.stop()
        if self._socket is not None:
            self._socket.close()

    def add_relayed(self, opened: socket.socket, caller: str) -> None:
        """Accept a connection that a relay passes on from the IP address `caller`."""
        self._relayed_handshakes.add(opened, caller)

    def close_relayed(self) -> None:
        """Close all connections through a relay, each after its present answer."""
        for connection in list(self._relayed):
            connection.close()

    async def _shake_hands(self, opened: socket.socket, address: str) -> None:
        await self._serve(self, opened)

    async def _shake_relayed_hands(self, opened: socket.socket, caller: str) -> None:
        connection = self()
        self._relayed[connection] = caller
        await self._serve(lambda: connection, opened)
        if connection.transport is None:  # the handshake failed, or the connection is lost already
            self._relayed.pop(connection, None)

    async def _serve(self, make_connection: Callable[[], web.RequestHandler], opened: socket.socket) -> None:
        if hasattr(socket, "TCP_NOTSENT_LOWAT"):
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)
        await shake_hands(make_connection, opened, self._tls, HANDSHAKE_SECONDS_MAX)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """Give a connection the slot of a stranger. aiohttp calls this after the handshake."""
        super().connection_made(handler, transport)
        if self._tls is not None:
            self._peer_ids[handler] = peer_id_of(transport.get_extra_info("ssl_object")) or ""
        address, *_ = transport.get_extra_info("peername") or ("",)
        address = self._relayed.get(handler, address)
        _close(self._strangers.take(handler, network_of(str(address))))
        self._deadlines[handler] = asyncio.get_running_loop().call_later(
            STRANGER_SECONDS_MAX, _close, handler
        )

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        self._end_deadline(handler)
        self._peer_ids.pop(handler, None)
        self._relayed.pop(handler, None)
        self._strangers.release(handler)
        self._users.release(handler)

    def peer_id_of(self, connection: web.RequestHandler) -> str | None:
        """Return the id of the peer at the other end; "" if its certificate is not a peer's, None without TLS."""
        return self._peer_ids.get(connection, "") if self._tls is not None else None

    def prove(self, connection: web.RequestHandler, user: str, *, is_link: bool = False) -> None:
        """Give a connection the slot of a user, who has shown a valid token on it. `is_link`: for a swarm connection."""
        if self._strangers.release(connection) or self._users.release(connection):
            self._end_deadline(connection)
            _close(self._users.take(connection, f"{user}/links" if is_link else user))

    def _end_deadline(self, connection: web.RequestHandler) -> None:
        if (deadline := self._deadlines.pop(connection, None)) is not None:
            deadline.cancel()


class _Connection(web.RequestHandler):
    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Name no versions, also in the answers that aiohttp itself gives to malformed requests."""
        resp.headers["Server"] = SERVER_NAME
        return await super().finish_response(request, resp, start_time)


def connections_max() -> int:
    """Return the number of connections that this process accepts: at most half of its file descriptors."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return (
        CONNECTIONS_MAX if descriptors == resource.RLIM_INFINITY else min(CONNECTIONS_MAX, descriptors // 2)
    )


def _listen(host: str, port: int) -> socket.socket:
    all_addresses = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if ":" in host or all_addresses else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=BACKLOG, dualstack_ipv6=all_addresses)


def _close(connection: web.RequestHandler | None) -> None:
    if connection is not None and connection.transport is not None:
        abort(connection.transport)
