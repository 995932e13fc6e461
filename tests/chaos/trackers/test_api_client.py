"""The chaos client never classifies an operation as failed if it may have taken effect."""

from __future__ import annotations

import asyncio

from chaos_tests.trackers.api_client import Api

ANSWER = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"


async def test_a_delete_lost_on_a_keep_alive_connection_is_unknown() -> None:
    """The node receives the request and dies, so there is no response and a retry could not connect."""
    request_count = 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal request_count
        while await reader.readuntil(b"\r\n\r\n"):
            request_count += 1
            if request_count == 2:
                server.close()
                writer.transport.abort()
                return
            writer.write(ANSWER)

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    api = Api({"n1": f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"}, None)
    try:
        assert (await api.call("n1", "DELETE", "/v1/a")).end == "ok"
        assert (await api.call("n1", "DELETE", "/v1/b")).end == "unknown"
    finally:
        await api.close()
        server.close()
    assert request_count == 2
