"""Connection limits for the web UI and the welcome page.

Any local user can connect to their ports, and could otherwise use up the file descriptors of the process.
"""

from __future__ import annotations

import logging
import socket
from typing import Final, Literal

from aiohttp import web

from trimaran.network.acceptor import Acceptor, ConnectionSlots, accept_with_tls
from trimaran.network.http_connection import BoundedConnection, abort_connection
from trimaran.network.site import AcceptorSite

log = logging.getLogger("trimaran.peer.web")

CONNECTIONS_MAX: Final = 96  # A browser opens six connections per host.
_PENDING_MAX: Final = 32  # Per listening socket.


class Connections:
    """The open connections of one application, in three classes: unverified, same user and logged in.

    When all slots are in use, the largest class loses its least recently used connection. A flood therefore
    cannot evict the connections of a tab. Use only from the event loop.
    """

    def __init__(self) -> None:
        self._slots: ConnectionSlots[web.RequestHandler] = ConnectionSlots(CONNECTIONS_MAX)
        self._known: set[web.RequestHandler] = set()

    def add(self, connection: web.RequestHandler) -> None:
        """Give a new connection a slot, and close the connection that it evicts."""
        self._known.add(connection)
        # An aiohttp application is not told when a connection closes.
        for closed in [known for known in self._known if known.transport is None]:
            self._known.remove(closed)
            self._slots.release(closed)
        if connection.transport is not None:
            abort_connection(self._slots.take(connection, "unverified"))

    def mark(self, connection: web.RequestHandler, verified_as: Literal["same-user", "logged-in"]) -> None:
        """Move a connection to the class of its latest request."""
        if self._slots.release(connection):
            self._slots.take(connection, verified_as)


CONNECTIONS: Final = web.AppKey("connections", Connections)


class LimitedSite(AcceptorSite):
    """An aiohttp site that adds its connections to the application's `CONNECTIONS`. It owns `listener`."""

    def __init__(self, runner: web.AppRunner, listener: socket.socket) -> None:
        super().__init__(runner, listener, Acceptor(self._receive, pending_max=_PENDING_MAX, log=log))
        self._connections = runner.app[CONNECTIONS]

    async def _receive(self, opened: socket.socket, address: str) -> None:
        connection = BoundedConnection(self._http_server)
        await accept_with_tls(lambda: connection, opened, address, tls=None, seconds=0.0)
        self._connections.add(connection)
