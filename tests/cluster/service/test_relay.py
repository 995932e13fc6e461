"""Tests that the relay forwards connections only to waiting peers, and enforces its limits."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cluster.service.peers.relay import UNSENT_TICKETS_MAX, Relay, WaitingPeer
from cluster.service.problems import ProblemError
from cluster.service.settings import ServiceSettings
from testkit.logins import peer_id

ADAS = peer_id("ada's")
Connect = Callable[[bytes], Awaitable[socket.socket]]


def greeting(name: str) -> bytes:
    """Return a TLS ClientHello with the given server name."""
    sent = ssl.MemoryBIO()
    context = ssl.create_default_context()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=name).do_handshake()
    return sent.read()


@asynccontextmanager
async def running(folder: Path, **changes: Any) -> AsyncIterator[tuple[Relay, Connect]]:
    settings = ServiceSettings(cluster_id="test", data_dir=folder, **changes)
    relay = Relay(settings, lambda: "https://relay:7000")
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    loop = asyncio.get_running_loop()
    connections = []

    async def connect(first: bytes) -> socket.socket:
        """Connect and send `first`, and assert that the relay takes over the connection."""
        opened = socket.socket()
        opened.setblocking(False)
        connections.append(opened)
        await loop.sock_connect(opened, listener.getsockname())
        accepted, (address, _) = await loop.sock_accept(listener)
        receiving = asyncio.create_task(relay.receive(accepted, address))
        await loop.sock_sendall(opened, first[:7])  # A ClientHello may arrive in parts.
        await asyncio.sleep(0)
        await loop.sock_sendall(opened, first[7:])
        assert await receiving
        return opened

    try:
        yield relay, connect
    finally:
        relay.stop()
        for connection in (listener, *connections):
            connection.close()


async def received(opened: socket.socket, count: int = 1 << 16) -> bytes:
    async with asyncio.timeout(5):
        try:
            return await asyncio.get_running_loop().sock_recv(opened, count)
        except ConnectionError:
            return b""


async def ticket(peer: WaitingPeer) -> bytes:
    async with asyncio.timeout(5):
        while (message := await peer.messages.get()) is not None:
            if message.ticket:
                return message.ticket.encode()
    raise AssertionError("the relay has ended the request")


async def test_bytes_are_relayed_in_both_directions(tmp_path: Path) -> None:
    async with running(tmp_path) as (relay, connect):
        with relay.register_target(ADAS, "ada", lambda: True) as peer:
            first = greeting(ADAS)
            caller = await connect(first)
            called = await connect(await ticket(peer))
            loop = asyncio.get_running_loop()
            assert await received(called) == first
            await loop.sock_sendall(called, b"reply")
            assert await received(caller) == b"reply"
            called.shutdown(socket.SHUT_WR)
            assert await received(caller) == b""
            await loop.sock_sendall(caller, b"thanks")
            assert await received(called) == b"thanks"


async def test_invalid_tickets_and_unknown_peers_are_disconnected(tmp_path: Path) -> None:
    async with running(tmp_path) as (relay, connect):
        assert await received(await connect(greeting(ADAS))) == b""
        assert await received(await connect(b"TRIMARAN-RELAY %b\n" % (b"0" * 32))) == b""
        with relay.register_target(ADAS, "ada", lambda: True) as peer:
            await connect(greeting(ADAS))
            once = await ticket(peer)
            await connect(once)
            assert await received(await connect(once)) == b""


async def test_other_connections_are_left_unread(tmp_path: Path) -> None:
    async with running(tmp_path) as (relay, _):
        for first in (
            greeting("tracker.example"),
            b"GET / HTTP/1.1\r\nHost: tracker.example\r\n\r\n" + b" " * 9,
        ):
            ours, theirs = socket.socketpair()
            with ours, theirs:
                ours.sendall(first)
                assert not await relay.receive(theirs, "198.51.100.7")
                assert theirs.recv(1 << 16) == first


async def test_the_oldest_connection_is_evicted_at_the_limit(tmp_path: Path) -> None:
    async with running(tmp_path, relay_user_connections_max=2) as (relay, connect):
        with relay.register_target(ADAS, "ada", lambda: True):
            first, *others = [await connect(greeting(ADAS)) for _ in range(3)]
            assert await received(first) == b""
            for other in others:
                with pytest.raises(BlockingIOError):
                    other.recv(1)


async def test_tickets_do_not_pile_up_for_a_peer_that_does_not_read_them(tmp_path: Path) -> None:
    async with running(tmp_path, relay_user_connections_max=2) as (relay, connect):
        with relay.register_target(ADAS, "ada", lambda: True) as peer:
            first = greeting(ADAS)
            for _ in range(2 * UNSENT_TICKETS_MAX):
                (await connect(first)).close()
            assert peer.messages.qsize() <= UNSENT_TICKETS_MAX

            while not peer.messages.empty():
                peer.messages.get_nowait()
            await connect(first)
            assert await received(await connect(await ticket(peer))) == first


async def test_a_user_over_the_daily_quota_is_rejected(tmp_path: Path) -> None:
    async with running(tmp_path, relay_user_bytes_per_day=1000) as (relay, connect):
        with relay.register_target(ADAS, "ada", lambda: True) as peer:
            caller = await connect(greeting(ADAS))
            called = await connect(await ticket(peer))
            await asyncio.get_running_loop().sock_sendall(called, bytes(2000))
            await received(caller)
            assert await received(await connect(greeting(ADAS))) == b""
        with (
            pytest.raises(ProblemError, match="daily relay quota"),
            relay.register_target(ADAS, "ada", lambda: True),
        ):
            pass
        with relay.register_target(peer_id("ben's"), "ben", lambda: True):
            pass
