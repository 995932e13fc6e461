"""The server side of an HTTP connection, with a bound on the memory for requests that are not being handled yet.

aiohttp limits the length and number of headers, and the number of pipelined requests, but their product is over
100 MB for each connection. All HTTP servers of trackers and peers therefore use `BoundedConnection`.
"""

from __future__ import annotations

import asyncio
from typing import Final, cast

from aiohttp import EMPTY_PAYLOAD, StreamReader, web
from aiohttp.http import HttpProcessingError, RawRequestMessage

from trimaran.network.abort import abort, keep_abortable

# The limit for the parsed requests in the queue, and separately for the head that is still arriving.
PENDING_BYTES_MAX: Final = 64 << 10
BODY_BUFFER_BYTES: Final = 64 << 10  # aiohttp pauses the connection when twice as much of a body is unread.
# A server accepts one connection for this much of its memory. A flooded connection holds about half as much.
MEMORY_BYTES_PER_CONNECTION: Final = 1_500_000
_HEADER_OVERHEAD_BYTES: Final = 128  # An estimate for the objects that hold one header.


class BoundedConnection(web.RequestHandler):
    """A connection of `server` that is aborted if its pending requests exceed `PENDING_BYTES_MAX`.

    With `allows_pipelining`, small requests can be pipelined, as BitTorrent clients do for web seeds. Otherwise a
    second waiting request aborts the connection, before its read buffers can fill up.

    No route needs a chunked body, whose framing is expensive. Everything after the read with such a request, or
    with a malformed one, is discarded, so that the client still gets the error response.
    """

    def __init__(self, server: web.Server, *, allows_pipelining: bool) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(server, loop=loop, read_bufsize=BODY_BUFFER_BYTES, **server._kwargs)
        self._body: StreamReader = EMPTY_PAYLOAD  # The body of the latest request.
        self._incomplete_bytes = 0  # Received since the end of that body.
        self._discards_input = False
        self._allows_pipelining = allows_pipelining
        # aiohttp clears `transport` when it begins to close, and a client can make that take forever.
        self.open_transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        keep_abortable(transport)
        self.open_transport = cast(asyncio.Transport, transport)
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        self.open_transport = None
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        if self._discards_input:
            return
        is_websocket = self._payload_parser is not None
        if self._body.is_eof() and not is_websocket:
            self._incomplete_bytes += len(data)
        queued_before = len(self._messages)
        super().data_received(data)
        if len(self._messages) > queued_before:
            message, self._body = self._messages[-1]
            self._incomplete_bytes = 0
            if not isinstance(message, RawRequestMessage):
                # The parser's error quotes the input, and its traceback forms a reference cycle.
                message.exc.__traceback__ = None
                error = type(message)(message.status, HttpProcessingError(), "Malformed HTTP request")
                self._messages[-1] = error, self._body
                self._discards_input = True
            elif message.chunked and not self._body.is_eof():
                self._messages[-1] = message._replace(should_close=True), self._body
                self._discards_input = True
        has_too_many = len(self._messages) > 1 and not self._allows_pipelining
        if has_too_many or max(self._incomplete_bytes, self._queued_bytes()) > PENDING_BYTES_MAX:
            self._discards_input = True
            abort_connection(self)

    def _queued_bytes(self) -> int:
        """Return the size of the queued requests. Flow control limits the first one's body, which is not counted."""
        total = 0
        for position, (message, body) in enumerate(self._messages):
            if isinstance(message, RawRequestMessage):
                total += len(message.path)
                for name, value in message.raw_headers:
                    total += len(name) + len(value) + _HEADER_OVERHEAD_BYTES
                if position:
                    total += body.total_bytes
        return total


def abort_connection(connection: web.RequestHandler | None) -> None:
    """Close a `BoundedConnection` at once. None, which means that no connection was evicted, does nothing."""
    if isinstance(connection, BoundedConnection) and connection.open_transport is not None:
        abort(connection.open_transport)
