"""A TCP proxy that can drop its connections silently, like a NAT that has forgotten them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from trimaran.network.addresses import host_and_port
from trimaran.tasks import TaskSet, cancel_and_wait


class ForgetfulProxy:
    """Forwards connections from `url` to `target`, which is an `https://HOST:PORT` URL too."""

    def __init__(self, target: str) -> None:
        self.target = target
        self.url = ""
        # The connections that their clients have not closed, and those among them that are dropped.
        self.open: set[asyncio.StreamWriter] = set()
        self.dropped: set[asyncio.StreamWriter] = set()
        # The connections on which a client has sent data after they were dropped.
        self.tried: set[asyncio.StreamWriter] = set()
        self.tasks = TaskSet()

    def drop_connections(self) -> None:
        """Discard all further data on the open connections, and notify neither side. New connections work."""
        self.dropped |= self.open

    async def serve(self, client_reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        server_reader, server = await asyncio.open_connection(*host_and_port(self.target))
        self.open.add(client)
        responses = self.tasks.start(self._copy_responses(server_reader, client))
        try:
            with suppress(ConnectionError):
                while data := await client_reader.read(1 << 16):
                    if client in self.dropped:
                        self.tried.add(client)
                    else:
                        server.write(data)
        finally:
            responses.cancel()
            self.open.discard(client)
            self.dropped.discard(client)
            client.close()
            server.close()

    async def _copy_responses(
        self, server_reader: asyncio.StreamReader, client: asyncio.StreamWriter
    ) -> None:
        with suppress(ConnectionError):
            while data := await server_reader.read(1 << 16):
                if client not in self.dropped:
                    client.write(data)
        if client not in self.dropped:
            client.close()


@asynccontextmanager
async def forgetful_proxy(target: str = "") -> AsyncIterator[ForgetfulProxy]:
    """Run a proxy on loopback. Its target may be set later."""
    proxy = ForgetfulProxy(target)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        proxy.tasks.start(proxy.serve(reader, writer))

    listener = await asyncio.start_server(accept, "127.0.0.1", 0)
    proxy.url = f"https://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    try:
        yield proxy
    finally:
        listener.close()
        await cancel_and_wait(*proxy.tasks)
