"""One WebSocket control connection to a peer, with a bounded send queue and flood protection.

Sending only enqueues a frame, so a slow peer never blocks the caller. `claims` is the verified content of the
remote peer's token. `SwarmConnections` replaces it on renewal, and closes the connection when it is no longer
valid.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

import aiohttp
from aiohttp import web

from cluster.api.tokens import Claims
from peer.bitfield import PieceSet
from peer.swarm.messages import Hello
from trimaran.releases import release_of
from trimaran.tasks import TaskSet

FRAMES_WAITING_MAX: Final = 512
CLOSE_SECONDS: Final = 1.0
# The limit on incoming messages, including pings. Trimaran sends at most 50 per second, plus a burst of
# `FRAMES_WAITING_MAX` after a pause.
MESSAGES_PER_SECOND_MAX: Final = 100
MESSAGES_AT_ONCE_MAX: Final = 2 * FRAMES_WAITING_MAX

WebSocket = web.WebSocketResponse | aiohttp.ClientWebSocketResponse


class FloodError(Exception):
    """The other peer sent far more messages than the protocol needs."""


class SwarmConnection:
    """The local end of a connection. `have` is the set of pieces that the remote peer has announced."""

    def __init__(
        self, socket: WebSocket, claims: Claims, hello: Hello, have: PieceSet, *, is_outgoing: bool
    ) -> None:
        self.peer_id = hello.peer_id
        self.user = claims.user
        self.claims = claims
        self.addresses = tuple(hello.addresses)
        self.version = release_of(hello.version)  # The remote peer's release, or "" if that is malformed.
        self.have = have
        self.announced: PieceSet = 0  # The local pieces that were announced to the remote peer.
        self.is_outgoing = is_outgoing  # This peer opened the connection.
        self.is_relayed = False  # This peer opened the connection through the relay.
        self.is_leaving = False  # One side is closing the connection deliberately.
        self.is_introduced = False  # The remote peer was advertised to other peers by PEX.
        self.is_released = False  # The remote peer has said that none of its peers lacks a piece.
        self.is_closed = False
        self._socket = socket
        self._frames: asyncio.Queue[bytes] = asyncio.Queue(FRAMES_WAITING_MAX)
        self._bucket_level = 0.0  # A leaky bucket that counts incoming messages.
        self._counted_at = 0.0
        self._writer = asyncio.create_task(self._write())

    def send(self, frame: bytes) -> None:
        """Queue an encoded frame. If the queue is full, close the connection, because the peer's view is too stale."""
        try:
            self._frames.put_nowait(frame)
        except asyncio.QueueFull:
            self.close()

    async def received_frames(self) -> AsyncIterator[bytes]:
        """Yield the peer's encoded frames until the connection ends, and respond to its pings. Raises FloodError."""
        async for message in self._socket:
            self._count_message()
            if message.type is aiohttp.WSMsgType.PING:
                await self._socket.pong(message.data)
            elif message.type is aiohttp.WSMsgType.BINARY:
                yield message.data
            elif message.type is not aiohttp.WSMsgType.PONG:
                return
            await asyncio.sleep(0)  # Buffered frames arrive without suspending, so no time slice could end.

    def _count_message(self) -> None:
        now = asyncio.get_running_loop().time()
        self._bucket_level = (
            max(0.0, self._bucket_level - (now - self._counted_at) * MESSAGES_PER_SECOND_MAX) + 1
        )
        self._counted_at = now
        if self._bucket_level > MESSAGES_AT_ONCE_MAX:
            raise FloodError

    def close(self) -> None:
        """Close the connection without waiting for the other peer."""
        if self.is_closed:
            return
        self.is_closed = True
        self._writer.cancel()
        _closing.start(close_socket(self._socket))

    async def _write(self) -> None:
        try:
            while True:
                await self._socket.send_bytes(await self._frames.get())
        except ConnectionError, aiohttp.ClientError, RuntimeError:
            self.close()


_closing = TaskSet()  # asyncio keeps only weak references to tasks.


async def close_socket(socket: WebSocket) -> None:
    """Close a socket. Wait only briefly for the other side to confirm."""
    with suppress(TimeoutError, ConnectionError, aiohttp.ClientError, RuntimeError):
        async with asyncio.timeout(CLOSE_SECONDS):
            await socket.close()
