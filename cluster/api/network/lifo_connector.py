"""The base of the connection pools for trackers and peers."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp.connector import Connection

from cluster.api.network.abort import abort, keep_abortable


class LifoConnector(aiohttp.TCPConnector):
    """A connector that reuses idle connections in LIFO order, so that surplus connections time out.

    With aiohttp's FIFO order, a peer's periodic announces would keep three connections open. aiohttp has no
    public setting for the order. If its internals change, FIFO order applies again and a unit test fails.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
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

    def _get(self, *arguments: Any, **options: Any) -> Any:
        with suppress(AttributeError, LookupError, TypeError):
            if idle := self._conns.get(arguments[0]):
                idle.rotate()  # aiohttp takes the first connection, so move the newest one to the front.
        return super()._get(*arguments, **options)
