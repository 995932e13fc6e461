"""Raw connections to a server in this process, for requests that no HTTP client would send."""

from __future__ import annotations

import asyncio
import socket
from typing import Any, Self

from peer.sharing.server import PieceServer


class RawLine:
    """One connection. `feed` gives the server exactly these bytes, as one read of its socket would."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, theirs: Any) -> None:
        self.reader, self.writer, self.theirs = reader, writer, theirs

    @classmethod
    async def to(cls, server: PieceServer, port: int, *, buffer_bytes: int = 0) -> Self:
        """`buffer_bytes` is the size of each socket's buffer, or 0 for the system default."""
        before = set(server.http.connections)
        own = socket.socket()
        if buffer_bytes:
            own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
        own.setblocking(False)
        await asyncio.get_running_loop().sock_connect(own, ("127.0.0.1", port))
        reader, writer = await asyncio.open_connection(sock=own, limit=buffer_bytes or 1 << 16)
        async with asyncio.timeout(10):
            while not set(server.http.connections) - before:
                await asyncio.sleep(0.01)
        (theirs,) = set(server.http.connections) - before
        if buffer_bytes:
            assert theirs.transport is not None
            theirs.transport.get_extra_info("socket").setsockopt(
                socket.SOL_SOCKET, socket.SO_SNDBUF, buffer_bytes
            )
        return cls(reader, writer, theirs)

    def feed(self, data: bytes) -> None:
        self.theirs.data_received(data)

    async def answer(self) -> tuple[int, dict[str, str], bytes]:
        """Return the status, the headers without the date, and the body."""
        async with asyncio.timeout(10):
            head = (await self.reader.readuntil(b"\r\n\r\n")).decode()
            status, *lines = head.split("\r\n")[:-2]
            fields = {
                name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)
            }
            fields.pop("date", None)
            body = await self.reader.readexactly(int(fields.get("content-length", "0")))
        return int(status.split(" ")[1]), fields, body
