"""Tests that the relay forwards connections only to waiting peers, and enforces its limits."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from cluster.api import certificates, signatures
from cluster.api import types as t
from cluster.consensus import NodeInfo
from cluster.service.links import Links
from cluster.service.peers import relay as relay_module
from cluster.service.peers.forwarding import Forwarding
from cluster.service.peers.relay import RENDEZVOUS_BYTES_MAX, UNSENT_TICKETS_MAX, Relay, WaitingPeer
from cluster.service.settings import ServiceSettings
from testkit.logins import peer_id
from testkit.waiting import HANG_SECONDS
from trimaran.network.dialing import client_hello
from trimaran.tasks import cancel_and_wait

ADAS = peer_id("ada's")
OTHER_NODES_KEY = certificates.new_key()
Connect = Callable[[bytes], Awaitable[socket.socket]]


@asynccontextmanager
async def running(folder: Path, **changes: Any) -> AsyncIterator[tuple[Relay, Connect]]:
    settings = ServiceSettings(cluster_id="test", data_dir=folder, **changes)
    other_node = NodeInfo(
        "n2", "", "https://127.0.0.1:1", certificates.key_fingerprint(OTHER_NODES_KEY.public_key())
    )
    consensus = Mock(node_id="n1", status=lambda: Mock(nodes=[Mock(info=other_node)]))
    relay = Relay(settings, Forwarding(consensus, Mock(), Links()))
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
    async with asyncio.timeout(HANG_SECONDS):
        try:
            return await asyncio.get_running_loop().sock_recv(opened, count)
        except ConnectionError:
            return b""


async def ticket(peer: WaitingPeer) -> bytes:
    async with asyncio.timeout(HANG_SECONDS):
        while (message := await peer.messages.get()) is not None:
            if message.caller:
                return client_hello(message.ticket)
    raise AssertionError("the relay has ended the request")


async def test_bytes_are_relayed_in_both_directions(tmp_path: Path) -> None:
    async with running(tmp_path) as (relay, connect):
        with relay.register_target(ADAS, "ada", lambda: True, lambda: True) as peer:
            first = client_hello(ADAS)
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
        assert await received(await connect(client_hello(ADAS))) == b""
        with relay.register_target(ADAS, "ada", lambda: True, lambda: True) as peer:
            await connect(client_hello(ADAS))
            once = await ticket(peer)
            await connect(once)
            assert await received(await connect(once)) == b""


async def test_other_connections_are_left_unread(tmp_path: Path) -> None:
    async with running(tmp_path) as (relay, _):
        for first in (
            client_hello("tracker.example"),
            b"GET / HTTP/1.1\r\nHost: tracker.example\r\n\r\n" + b" " * 9,
        ):
            ours, theirs = socket.socketpair()
            with ours, theirs:
                ours.sendall(first)
                assert not await relay.receive(theirs, "198.51.100.7")
                assert theirs.recv(1 << 16) == first


async def test_the_oldest_connection_is_evicted_at_the_limit(tmp_path: Path) -> None:
    async with running(tmp_path, relay_user_connections_max=2) as (relay, connect):
        with relay.register_target(ADAS, "ada", lambda: True, lambda: True):
            first, *others = [await connect(client_hello(ADAS)) for _ in range(3)]
            assert await received(first) == b""
            for other in others:
                with pytest.raises(BlockingIOError):
                    other.recv(1)


async def test_tickets_do_not_pile_up_for_a_peer_that_does_not_read_them(tmp_path: Path) -> None:
    async with running(tmp_path, relay_user_connections_max=2) as (relay, connect):
        with relay.register_target(ADAS, "ada", lambda: True, lambda: True) as peer:
            first = client_hello(ADAS)
            for _ in range(2 * UNSENT_TICKETS_MAX):
                (await connect(first)).close()
            assert peer.messages.qsize() <= UNSENT_TICKETS_MAX

            while not peer.messages.empty():
                peer.messages.get_nowait()
            await connect(first)
            assert await received(await connect(await ticket(peer))) == first


async def test_a_user_over_the_daily_quota_keeps_a_bounded_allowance(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay_module, "NETWORK_ALLOWANCE_BYTES", 3 * RENDEZVOUS_BYTES_MAX)
    async with running(tmp_path, relay_user_bytes_per_day=1) as (relay, connect):
        with relay.register_target(ADAS, "ada", lambda: True, lambda: True) as peer:

            async def bytes_until_closed() -> int:
                caller = await connect(client_hello(ADAS))
                called, total = await connect(await ticket(peer)), 0
                while True:
                    with suppress(ConnectionError):
                        await asyncio.get_running_loop().sock_sendall(called, bytes(1000))
                    if not (data := await received(caller)):
                        return total
                    total += len(data)

            assert not relay.heartbeat(peer).is_over_quota
            sizes = [await bytes_until_closed() for _ in range(5)]
            assert all(RENDEZVOUS_BYTES_MAX // 2 < size <= RENDEZVOUS_BYTES_MAX for size in sizes[:3])
            assert sizes[-1] == 0
            assert relay.heartbeat(peer).is_over_quota
        with relay.register_target(peer_id("ben's"), "ben", lambda: True, lambda: True) as other:
            assert not relay.heartbeat(other).is_over_quota


@pytest.mark.parametrize("forgery", [None, "key", "nonce", "address", "recipient"])
async def test_only_a_node_can_state_the_address_of_a_caller(tmp_path: Path, forgery: str | None) -> None:
    async with running(tmp_path) as (relay, _):
        ours, theirs = socket.socketpair()
        with ours, relay.register_target(ADAS, "ada", lambda: True, lambda: True) as peer:
            ours.setblocking(False)
            ours.sendall(f"TRIMARAN-FIND {ADAS}\n".encode())
            receiving = asyncio.create_task(relay.receive(theirs, "198.51.100.7"))
            nonce = (await received(ours))[:: -1 if forgery == "nonce" else 1]
            key = certificates.new_key() if forgery == "key" else OTHER_NODES_KEY
            recipient = "n3" if forgery == "recipient" else "n1"
            signature = signatures.sign(key, "forwarding", f"{nonce.hex()} {ADAS} {recipient} 203.0.113.9 80")
            address = "10.0.0.1 80" if forgery == "address" else "203.0.113.9 80"
            ours.sendall(f"{signature} {address}".encode().ljust(320) + client_hello(ADAS))
            await receiving
            await peer.messages.get()  # This is the first heartbeat.
            if forgery:
                assert await received(ours) == b"" and peer.messages.empty()
            else:
                message = await peer.messages.get()
                assert message and message.caller and message.caller.ip == "203.0.113.9"


async def test_a_call_reaches_a_node_at_the_former_address_of_another() -> None:
    loop, caller = asyncio.get_running_loop(), t.SocketAddress(ip="203.0.113.9", port=80)
    keys = {node_id: certificates.new_key() for node_id in ("ana", "ben", "cho")}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        port = listener.getsockname()[1]
        nodes = [
            NodeInfo(name, "", f"https://127.0.0.1:{port}", certificates.key_fingerprint(key.public_key()))
            for name, key in keys.items()
        ]

        def forwarding(node_id: str) -> Forwarding:
            consensus = Mock(node_id=node_id, status=lambda: Mock(nodes=[Mock(info=node) for node in nodes]))
            return Forwarding(consensus, Mock(sign=partial(signatures.sign, keys[node_id])), Links())

        async def answer_as_cho() -> list[t.SocketAddress]:
            """Answer both queries, one after the other."""
            callers = []
            for _ in range(2):
                with (await loop.sock_accept(listener))[0] as connection, suppress(OSError):
                    await received(connection)
                    callers.append(await forwarding("cho").accept(connection, ADAS))
            return callers

        answering = asyncio.create_task(answer_as_cho())
        try:
            async with asyncio.timeout(HANG_SECONDS):
                with await forwarding("ana").find(ADAS, caller):
                    assert await answering == [caller]
        finally:
            await cancel_and_wait(answering)


async def test_a_call_reaches_a_node_whose_nonce_names_nobody() -> None:
    """The nonces of release 1.2 are entirely random."""
    loop, caller = asyncio.get_running_loop(), t.SocketAddress(ip="203.0.113.9", port=80)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        other_node = NodeInfo("n2", "", f"https://127.0.0.1:{listener.getsockname()[1]}", "")
        consensus = Mock(node_id="n1", status=lambda: Mock(nodes=[Mock(info=other_node)]))
        forwarding = Forwarding(consensus, Mock(sign=partial(signatures.sign, OTHER_NODES_KEY)), Links())
        finding = asyncio.create_task(forwarding.find(ADAS, caller))
        with (await loop.sock_accept(listener))[0] as connection:
            assert await received(connection) == f"TRIMARAN-FIND {ADAS}\n".encode()
            await loop.sock_sendall(connection, bytes(16))
            with await finding:
                signature = (await received(connection)).split()[0].decode()
    signer = signatures.signer_of(signature, "forwarding", f"{bytes(16).hex()} {ADAS} n2 203.0.113.9 80")
    assert signer == certificates.key_fingerprint(OTHER_NODES_KEY.public_key())
