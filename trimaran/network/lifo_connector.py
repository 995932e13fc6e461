"""The base of the connection pools for trackers and peers."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection

from trimaran.network.abort import abort, keep_abortable
from trimaran.network.dialing import open_socket
from trimaran.network.resolver import CachingResolver

# Performs a request's TLS handshake on a connected socket, which it takes over. Raises `OSError`.
type Handshake = Callable[[socket.socket], Awaitable[ResponseHandler]]
# Opens a socket for a request, and returns the result of the handshake. It may try several. Raises `OSError`.
type Dial = Callable[[aiohttp.ClientRequest, Handshake], Awaitable[ResponseHandler]]


def tracker_dialer() -> Dial:
    """Return a `Dial` that connects to the trusted host in a request's URL."""
    resolve = CachingResolver()

    async def dial(request: aiohttp.ClientRequest, handshake: Handshake) -> ResponseHandler:
        assert request.port is not None
        return await handshake(await open_socket(request.host, request.port, resolve))

    return dial


class LifoConnector(aiohttp.TCPConnector):
    """A connector that opens any number of connections with `dial`, and reuses idle ones in LIFO order.

    Surplus connections then time out. With aiohttp's FIFO order, a peer's periodic announces would keep three connections open. aiohttp has no
    public setting for the order. If its internals change, FIFO order applies again and a unit test fails.
    """

    def __init__(self, dial: Dial, **options: Any) -> None:
        super().__init__(limit=0, **options)
        self._dial = dial
        self._server_hostnames: WeakKeyDictionary[asyncio.Transport, str | None] = WeakKeyDictionary()

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Connection:
        connection = await super().connect(req, *arguments, **options)
        if connection.transport is not None:
            keep_abortable(connection.transport)
            self._server_hostnames[connection.transport] = req.server_hostname
        return connection

    def abort_connections(self, server_hostname: str | None = None) -> None:
        """Abort the connections to one server or to all, whether idle or in use. The connector stays usable."""
        for transport, name in list(self._server_hostnames.items()):
            if server_hostname in (None, name):
                abort(transport)

    async def _create_connection(
        self, req: aiohttp.ClientRequest, traces: object, timeout: aiohttp.ClientTimeout
    ) -> ResponseHandler:
        """Open a connection, and raise the same errors as aiohttp's own connectors, which all override this method."""
        tls = self._get_ssl_context(req)
        server_name = (req.server_hostname or req.host).rstrip(".") if tls else None

        async def handshake(opened: socket.socket) -> ResponseHandler:
            _, handler = await self._loop.create_connection(
                self._factory, sock=opened, ssl=tls, server_hostname=server_name
            )
            return handler

        try:
            async with asyncio.timeout(timeout.sock_connect):
                return await self._dial(req, handshake)
        except TimeoutError:
            raise
        except ssl.CertificateError as error:
            raise aiohttp.ClientConnectorCertificateError(req.connection_key, error) from error
        except ssl.SSLError as error:
            raise aiohttp.ClientConnectorSSLError(req.connection_key, error) from error
        except OSError as error:
            raise aiohttp.ClientConnectorError(req.connection_key, error) from error

    def _get(self, *arguments: Any, **options: Any) -> Any:
        with suppress(AttributeError, LookupError, TypeError):
            if idle := self._conns.get(arguments[0]):
                idle.rotate()  # aiohttp takes the first connection, so move the newest one to the front.
        return super()._get(*arguments, **options)
