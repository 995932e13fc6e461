"""HTTP sessions for peers, which may be hostile."""

from __future__ import annotations

from typing import Any

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection

from trimaran.network.abort import abort
from trimaran.network.dialing import open_peer_socket
from trimaran.network.lifo_connector import Dial, Handshake, LifoConnector


def peer_session(connector: LifoConnector | None = None, **options: Any) -> aiohttp.ClientSession:
    """Return an HTTP client. Without a `connector`, it dials each URL, and uses each connection only once.

    The buffers are small, because a hostile peer can fill those of hundreds of connections. `options` are passed
    to `aiohttp.ClientSession`.
    """
    session = aiohttp.ClientSession(
        connector=connector or SingleUseConnector(_dial_url),
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        max_headers=32,
        max_field_size=1024,
        read_bufsize=64 << 10,
        **options,
    )
    # aiohttp would repeat an aborted GET request. It has no public setting for that.
    session._retry_connection = False
    return session


async def _dial_url(request: aiohttp.ClientRequest, handshake: Handshake) -> ResponseHandler:
    assert request.port is not None
    return await handshake(await open_peer_socket(request.host, request.port))


class SingleUseConnector(LifoConnector):
    def __init__(self, dial: Dial) -> None:
        super().__init__(dial, force_close=True)

    async def connect(self, *arguments: Any, **options: Any) -> Connection:
        """Return a connection that is aborted after use.

        A peer could otherwise hold each file descriptor for 30 seconds, by ignoring the TLS shutdown.
        """
        connection = await super().connect(*arguments, **options)
        if (transport := connection.transport) is not None:
            connection.add_callback(lambda: abort(transport))
        return connection
