"""A client cannot make a server hold much memory for requests that it has not handled yet."""

from __future__ import annotations

import asyncio
import gc
import socket
import ssl
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from aiohttp import StreamReader, web

from cluster.node.certificates.authority import ClusterAuthority
from testkit.trackers.node_credentials import Credentials
from testkit.waiting import until
from trimaran.network.http_connection import BoundedConnection, abort_connection
from trimaran.network.server_log import server_log

Client = tuple[asyncio.StreamReader, asyncio.StreamWriter]

GET = b"GET / HTTP/1.1\r\nHost: x\r\n"
POST = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n"
SLOW = b"GET /slow HTTP/1.1\r\nHost: x\r\n"
LONG_HEADER = b"X: " + b"a" * 8000 + b"\r\n"
FLOODS = {
    "pipelined heads": SLOW + b"\r\n" + (GET + LONG_HEADER + b"\r\n") * 20,
    "many short headers": SLOW + b"\r\n" + (GET + b"X: a\r\n" * 100 + b"\r\n") * 20,
    "pipelined bodies": SLOW + b"\r\n" + (POST % 20_000 + bytes(20_000)) * 20,
    "one large head": SLOW + LONG_HEADER * 10 + b"\r\n",
    "an incomplete head": GET + LONG_HEADER * 100,
    "data after an upgrade": SLOW + b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n" + bytes(1 << 20),
}


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    """Connect to a server that returns the length of each body, and never responds at `/slow`."""

    async def handle(request: web.BaseRequest) -> web.Response:
        if request.path == "/slow":
            await asyncio.Event().wait()
        return web.Response(text=f"<{len(await request.content.read())}>")

    async with connected(handle) as streams:
        yield streams


@asynccontextmanager
async def connected(handle: Callable[[web.BaseRequest], Awaitable[web.Response]]) -> AsyncIterator[Client]:
    http = web.Server(handle, handler_cancellation=True, logger=server_log("test"))
    loop = asyncio.get_running_loop()
    async with await loop.create_server(
        lambda: BoundedConnection(http, allows_pipelining=True), "127.0.0.1", 0
    ) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        yield reader, writer
        writer.transport.abort()
        await http.shutdown(0.1)


@pytest.mark.parametrize("flood", FLOODS)
async def test_a_flood_ends_the_connection(client: Client, flood: str) -> None:
    reader, writer = client
    writer.write(FLOODS[flood])
    with suppress(ConnectionError):
        assert await asyncio.wait_for(reader.read(), 30) == b""


async def test_the_rest_of_a_chunked_body_is_not_parsed() -> None:
    bodies: asyncio.Queue[StreamReader] = asyncio.Queue()
    has_disconnected = asyncio.Event()

    async def handle(request: web.BaseRequest) -> web.Response:
        bodies.put_nowait(request.content)
        try:
            return web.Response(body=await request.content.read())
        finally:
            has_disconnected.set()

    async with connected(handle) as (_, writer):
        writer.write(GET + b"Transfer-Encoding: chunked\r\n\r\n")
        body = await bodies.get()
        writer.write(b"1\r\na\r\n" * 1000)
        writer.close()
        await has_disconnected.wait()
        assert body.total_bytes == 0


async def test_malformed_requests_are_freed_without_the_garbage_collector(client: Client) -> None:
    address, junk, connections = client[1].get_extra_info("peername"), b"\xff" * 30_000, 50
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(connections):
            reader, writer = await asyncio.open_connection(*address)
            writer.write(junk)
            assert b" 400 " in await reader.read()
            writer.close()
        retained_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert retained_bytes < connections * len(junk) / 2


async def test_a_closing_tls_connection_with_an_unread_response_can_be_evicted(tmp_path: Path) -> None:
    credentials = Credentials(tmp_path, ClusterAuthority.make("c1"), "n1", "")
    connection = BoundedConnection(web.Server(lambda request: asyncio.Future()), allows_pipelining=True)
    accepted, remote = socket.socketpair()
    (transport, _), client = await asyncio.gather(
        asyncio.get_running_loop().connect_accepted_socket(
            lambda: connection, accepted, ssl=credentials.server()
        ),
        asyncio.to_thread(credentials.client().wrap_socket, remote),
    )
    with client:
        transport.write(bytes(4 << 20))
        client.setblocking(False)
        with suppress(ssl.SSLError):
            client.unwrap()  # This sends close_notify, and then fails because of the unread data.
        await until(transport.is_closing)
        connection.force_close()
        abort_connection(connection)
        await until(lambda: accepted.fileno() == -1)


async def test_small_requests_can_be_pipelined(client: Client) -> None:
    reader, writer = client
    writer.write(b"".join(POST % length + bytes(length) for length in range(500)))
    for length in range(500):
        assert (await reader.readuntil(b">")).endswith(b"<%d>" % length)


async def test_large_bodies_do_not_count_towards_the_limit(client: Client) -> None:
    reader, writer = client
    for _ in range(3):
        writer.write(POST % 4_000_000 + bytes(4_000_000))
        assert (await reader.readuntil(b">")).endswith(b"<4000000>")
