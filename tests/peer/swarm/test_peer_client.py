"""The client for requests to peers: it fills the caller's buffer, and keeps or closes the connection."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import time
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from peer.strategy.bandwidth import RateLimiter
from peer.strategy.events import RequestFailure
from peer.swarm.client import FetchError, PeerClient, PeerRequest, Response
from peer.swarm.dialer import Dialer, Endpoint
from testkit.logins import peer_key
from testkit.network.forgetful_proxy import forgetful_proxy
from testkit.tls import peer_client_tls, peer_server_tls
from testkit.waiting import HANG_SECONDS, until
from trimaran.tasks import cancel_and_wait

BODY = os.urandom(300_000)


class Peer:
    """A server that responds to each request with `answer`, and counts connections."""

    def __init__(self) -> None:
        self.answer = b"HTTP/1.1 200 OK\r\nTrimaran-Piece: 7\r\nContent-Length: %d\r\n\r\n%b" % (
            len(BODY),
            BODY,
        )
        self.requests = 0
        self.opened = 0
        self.closed = 0
        self.ended = asyncio.Event()

    async def talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.opened += 1
        self.writer = writer
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                await reader.readuntil(b"\r\n\r\n")
                self.requests += 1
                writer.write(self.answer)
        self.closed += 1
        self.ended.set()
        writer.close()


@pytest.fixture
async def peer() -> AsyncIterator[tuple[Peer, PeerClient, Endpoint]]:
    tls = peer_client_tls(peer_key("ben"))
    peer, client = Peer(), PeerClient(Dialer(lambda: tls))
    server = await asyncio.start_server(peer.talk, "127.0.0.1", 0, ssl=peer_server_tls(peer_key("ada")))
    port = server.sockets[0].getsockname()[1]
    yield peer, client, Endpoint("p", (f"https://127.0.0.1:{port}",))
    await client.close()
    server.close()


def request_into(buffer: bytearray, *limiters: RateLimiter) -> PeerRequest:
    def buffer_for(answer: Response) -> memoryview:
        assert (answer.piece, answer.length) == (7, len(BODY))
        return memoryview(buffer)

    return PeerRequest("/", "t", buffer_for, limiters=limiters)


async def test_the_body_arrives_in_the_buffer_and_the_connection_is_kept(
    peer: tuple[Peer, PeerClient, Endpoint],
) -> None:
    server, client, endpoint = peer
    for _ in range(3):
        buffer = bytearray(len(BODY))
        assert (await client.request(endpoint, request_into(buffer))).status == 200
        assert buffer == BODY
    assert server.opened == 1


async def test_a_connection_to_an_address_that_the_peer_has_left_is_not_used(
    peer: tuple[Peer, PeerClient, Endpoint],
) -> None:
    server, client, endpoint = peer
    moved = Endpoint("p", (endpoint.addresses[0].replace("127.0.0.1", "localhost"),))
    for target in (endpoint, moved):
        await client.request(target, request_into(bytearray(len(BODY))))
    assert server.opened == 2


async def test_a_rate_limit_also_applies_to_small_responses(peer: tuple[Peer, PeerClient, Endpoint]) -> None:
    _, client, endpoint = peer
    began, limiter = time.monotonic(), RateLimiter(1_000_000)
    for _ in range(3):
        await client.request(endpoint, request_into(bytearray(len(BODY)), limiter))
    assert time.monotonic() - began > 0.75


async def test_under_a_rate_limit_a_response_arrives_steadily(
    peer: tuple[Peer, PeerClient, Endpoint],
) -> None:
    """One large read would be followed by a long pause, in which the peer seems to have stopped sending."""
    _, client, endpoint = peer
    limit = RateLimiter(200_000)
    counts: list[int] = []
    buffer = bytearray(len(BODY))
    request = PeerRequest(
        "/", "t", lambda answer: memoryview(buffer), on_received=counts.append, limiters=[limit]
    )
    await client.request(endpoint, request)
    assert buffer == BODY
    assert max(counts) <= limit.bytes_per_second / 4


async def test_cancelling_a_request_closes_the_connection(peer: tuple[Peer, PeerClient, Endpoint]) -> None:
    server, client, endpoint = peer
    server.answer = server.answer[:-1]
    buffer = bytearray(len(BODY))
    asking = asyncio.create_task(client.request(endpoint, request_into(buffer)))
    await until(lambda: buffer[:100] == BODY[:100])
    asking.cancel()
    await asyncio.wait_for(server.ended.wait(), 10)


async def test_unrequested_bytes_close_the_connection(
    peer: tuple[Peer, PeerClient, Endpoint],
) -> None:
    server, client, endpoint = peer
    server.answer += b"more"
    await client.request(endpoint, request_into(bytearray(len(BODY))))
    await asyncio.wait_for(server.ended.wait(), 10)
    await client.request(endpoint, request_into(bytearray(len(BODY))))
    assert server.opened == 2


async def test_an_idle_connection_does_not_queue_responses(peer: tuple[Peer, PeerClient, Endpoint]) -> None:
    """aiohttp would keep any number of them in memory."""
    server, client, endpoint = peer
    await client.request(endpoint, request_into(bytearray(len(BODY))))
    server.writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
    await until(lambda: server.closed)


async def test_a_connection_is_not_reused_for_another_peer_at_the_same_address(
    peer: tuple[Peer, PeerClient, Endpoint],
) -> None:
    """A relay has one address for all of its peers, and only the TLS handshake checks the peer id."""
    server, client, endpoint = peer
    for target in [endpoint, Endpoint("other", endpoint.addresses)] * 2:
        await client.request(target, request_into(bytearray(len(BODY))))
    assert server.opened == 2


@pytest.mark.parametrize(
    "head",
    [
        b"HTTP/1.1 404 No\r\nX: " + b"y" * 2000 + b"\r\n",
        b"HTTP/1.1 404 No\r\n" + b"X: y\r\n" * 100,
        b"HTTP/1.1 200 OK\r\nTrimaran-Piece: seven\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n",
        b"HTTP/1.1 204 No Content\r\nContent-Length: 3\r\n",
        b"\r\n" * 10_000 + b"HTTP/1.1 204 No Content\r\n",
        b"HTTP/1.1 204 No Content\r\nX:" + b" " * 10_000 + b"y\r\n",
        b"HTTP/1.1 102 Wait\r\nContent-Length: 9999999\r\n\r\n" * 1000 + b"HTTP/1.1 204 No Content\r\n",
    ],
    ids=[
        "long header",
        "many headers",
        "bad piece",
        "chunked",
        "length without a body",
        "blank lines",
        "spaces",
        "interim responses",
    ],
)
async def test_unacceptable_headers_are_rejected(
    peer: tuple[Peer, PeerClient, Endpoint], head: bytes
) -> None:
    server, client, endpoint = peer
    server.answer = head + b"\r\n"
    with pytest.raises(FetchError) as raised:
        await client.request(endpoint, request_into(bytearray(len(BODY))))
    assert raised.value.failure is RequestFailure.MALFORMED


async def test_an_aborted_request_is_not_sent_again(peer: tuple[Peer, PeerClient, Endpoint]) -> None:
    server, client, endpoint = peer
    await client.request(endpoint, request_into(bytearray(len(BODY))))
    answer, server.answer = server.answer, b""
    asking = asyncio.create_task(client.request(endpoint, request_into(bytearray(len(BODY)))))
    await until(lambda: server.requests == 2)
    server.answer = answer
    client.abort_connections(endpoint.peer_id)
    with pytest.raises(FetchError):
        await asking


async def test_closing_the_client_ends_a_body(peer: tuple[Peer, PeerClient, Endpoint]) -> None:
    server, client, endpoint = peer
    server.answer, buffer = server.answer[:-1], bytearray(len(BODY))
    asking = asyncio.create_task(client.request(endpoint, request_into(buffer)))
    await until(lambda: buffer[:-1] == BODY[:-1])
    await client.close()
    with pytest.raises(FetchError) as raised:
        await asking
    assert raised.value.failure is RequestFailure.DISCONNECTED


async def test_a_redirect_is_not_followed(peer: tuple[Peer, PeerClient, Endpoint]) -> None:
    server, client, endpoint = peer
    server.answer = b"HTTP/1.1 307 Moved\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n"
    assert (await client.request(endpoint, request_into(bytearray()))).status == 307


@pytest.mark.skipif(sys.platform != "linux", reason="relies on the length of Linux's queue")
async def test_an_unresponsive_address_does_not_delay_the_next_one(
    peer: tuple[Peer, PeerClient, Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, client, endpoint = peer
    # The first address outlasts the test, so only an attempt that does not wait for it can succeed.
    monkeypatch.setattr("peer.swarm.dialer.OPEN_SECONDS", 10 * HANG_SECONDS)
    monkeypatch.setattr("peer.swarm.dialer.DIAL_SECONDS", 10 * HANG_SECONDS)
    # With a full queue, the kernel drops further attempts to connect, as a router does.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as full,
        socket.create_connection(full.getsockname()),
    ):
        both = Endpoint("p", (f"https://127.0.0.1:{full.getsockname()[1]}", *endpoint.addresses))
        async with asyncio.timeout(HANG_SECONDS):
            assert (await client.request(both, request_into(bytearray(len(BODY))))).status == 200


async def test_the_oldest_idle_connections_are_closed(
    peer: tuple[Peer, PeerClient, Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member can register ever new peers that never close a connection."""
    monkeypatch.setattr("peer.swarm.keep_alive.IDLE_CONNECTIONS_MAX", 3)
    server, client, endpoint = peer
    for number in range(10):
        for target in (endpoint, Endpoint(f"fake{number}", endpoint.addresses)):
            await client.request(target, request_into(bytearray(len(BODY))))
    assert server.opened == 11, "the connection that is in regular use stays open"
    await until(lambda: server.closed == 8)


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_one_silent_connection_discards_the_idle_ones(
    peer: tuple[Peer, PeerClient, Endpoint], monkeypatch: pytest.MonkeyPatch, is_cancelled: bool
) -> None:
    _, client, direct = peer
    async with forgetful_proxy(direct.addresses[0]) as proxy:
        endpoint = Endpoint(direct.peer_id, (proxy.url,))

        async def fetch() -> None:
            await client.request(endpoint, request_into(bytearray(len(BODY))))

        await asyncio.gather(*(fetch() for _ in range(5)))
        proxy.drop_connections()
        assert len(proxy.dropped) == 5
        with monkeypatch.context() as patch:
            if is_cancelled:  # The scheduler gives up on a request before the client does.
                patch.setattr("peer.swarm.client.SUSPECT_SECONDS", 0.0)
                request = asyncio.create_task(fetch())
                await until(lambda: proxy.tried)
                await cancel_and_wait(request)
            else:
                patch.setattr("peer.swarm.client.SILENCE_SECONDS_MAX", 0.05)
                with pytest.raises(FetchError):
                    await fetch()
        await fetch()
        assert len(proxy.tried) == 1


async def test_requests_share_the_open_connection_while_no_new_one_can_be_made() -> None:
    peer, tls = Peer(), peer_client_tls(peer_key("ben"))
    client = PeerClient(Dialer(lambda: tls))
    server = await asyncio.start_server(peer.talk, "127.0.0.1", 0, ssl=peer_server_tls(peer_key("ada")))
    endpoint = Endpoint("p", (f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}",))
    await client.request(endpoint, request_into(bytearray(len(BODY))))
    server.close()
    await asyncio.gather(*(client.request(endpoint, request_into(bytearray(len(BODY)))) for _ in range(5)))
    await client.close()
    assert (peer.opened, peer.requests) == (1, 6)


async def test_addresses_that_accept_and_stay_silent_do_not_block_the_others(
    peer: tuple[Peer, PeerClient, Endpoint], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.swarm.dialer.HANDSHAKE_SECONDS", 3600)
    monkeypatch.setattr("peer.swarm.dialer.HANDSHAKE_HEAD_START_SECONDS", 0.01)
    _, client, endpoint = peer
    with socket.create_server(("127.0.0.1", 0)) as silent:
        both = Endpoint("p", (f"https://127.0.0.1:{silent.getsockname()[1]}", *endpoint.addresses))
        assert (await client.request(both, request_into(bytearray(len(BODY))))).status == 200
