"""Swarm connections: frames arrive in order, slow readers delay no other peer, and peer exchange works."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import msgspec
import pytest
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from cluster.api.tokens import Claims, VerifyingKey, sign_token
from peer.swarm.connection import FRAMES_WAITING_MAX, SwarmConnection
from peer.swarm.messages import Hello, encode
from peer.swarm.swarm import Swarm
from testkit.logins import peer_id, peer_key
from testkit.peers.devices import Devices
from testkit.peers.raw_member import raw_member
from testkit.tls import peer_client_tls
from testkit.waiting import HANG_SECONDS, until
from trimaran import __version__

FRAME = 64 << 10
CLAIMS = Claims(user="ana", peer_id="p" * 20, group="crew", epoch=1, issued_at_ms=0, expires_at_ms=1)


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[SwarmConnection, aiohttp.ClientWebSocketResponse]]:
    """Return a connection, and the socket at its other end."""
    made: asyncio.Future[SwarmConnection] = asyncio.get_running_loop().create_future()
    over = asyncio.Event()

    async def serve(request: web.BaseRequest) -> web.StreamResponse:
        socket = web.WebSocketResponse(compress=False, timeout=0.2)
        await socket.prepare(request)
        made.set_result(SwarmConnection(socket, CLAIMS, Hello("p" * 20, "", [], b""), 0, is_outgoing=False))
        await over.wait()
        return socket

    runner = web.ServerRunner(web.Server(serve), shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    host, port = runner.addresses[0][:2]
    async with aiohttp.ClientSession() as session:
        reader = await session.ws_connect(f"http://{host}:{port}/", compress=0, max_msg_size=1 << 20)
        connection = await made
        try:
            yield connection, reader
        finally:
            connection.close()
            over.set()
            await reader.close()
            await runner.cleanup()


async def test_a_reader_that_pauses_loses_nothing_and_delays_no_other_connection() -> None:
    async with asyncio.timeout(30), connected() as (slow, slow_reader), connected() as (quick, quick_reader):
        frames = [number.to_bytes(4, "big") * (FRAME // 4) for number in range(FRAMES_WAITING_MAX)]
        for frame in frames:
            slow.send(frame)
            quick.send(frame[:4])
        for frame in frames:
            assert await quick_reader.receive_bytes() == frame[:4]
        for frame in frames:
            assert await slow_reader.receive_bytes() == frame
        slow.send(b"and on")
        assert await slow_reader.receive_bytes() == b"and on"


async def test_the_connection_to_a_peer_that_never_reads_is_closed() -> None:
    async with asyncio.timeout(30), connected() as (connection, reader):
        sent = 0
        transport = reader._response.connection.transport  # type: ignore[union-attr]
        assert transport is not None
        transport.pause_reading()
        while not connection.is_closed:
            connection.send(bytes(FRAME))
            sent += 1
            assert sent < 10 * FRAMES_WAITING_MAX, "it grows without end"
            await asyncio.sleep(0)
        assert sent > FRAMES_WAITING_MAX
        transport.resume_reading()
        with_close = 0
        while (await reader.receive()).type is aiohttp.WSMsgType.BINARY:
            with_close += 1
        assert with_close < sent


async def test_peer_exchange_introduces_connected_peers_and_newcomers(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.swarm.connections.MAINTENANCE_SECONDS", 0.1)
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(100_000))
    ada, ben, cleo = await devices.add("ada"), await devices.add("ben"), await devices.add("cleo")
    await ada.share(source, "boats")
    heard: dict[str, set[str]] = {"ben": set(), "cleo": set()}
    for name, who in (("ben", ben), ("cleo", cleo)):
        monkeypatch.setattr(
            who.internals.engine.connections,
            "_on_pex",
            lambda swarm, connection, told, to=name: heard[to].update(peer.peer_id for peer in told),
        )
    bens, cleos = ben.peer_id, cleo.peer_id
    await ben.get("boats/hull.bin", tmp_path / "bens")
    (swarm,) = ada.internals.engine.swarms
    await until(lambda: bens in swarm.connections and swarm.connections[bens].is_introduced)
    await cleo.get("boats/hull.bin", tmp_path / "cleos")
    await until(lambda: bens in heard["cleo"])
    await until(lambda: cleos in heard["ben"])


@pytest.mark.parametrize(
    ("bound", "connections"),
    [
        ("peer.swarm.swarm.LEECHER_CONNECTIONS_ACCEPTED_MAX", 1),
        ("peer.swarm.swarm.CONNECTIONS_PER_SWARM_MAX", 2),
    ],
)
async def test_a_connection_that_is_being_accepted_counts_toward_the_limit(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bound: str, connections: int
) -> None:
    """Many peers may come at once. (Ben also has a connection to ada, who is a seeder.)"""
    monkeypatch.setattr("peer.swarm.connections.HELLO_SECONDS", HANG_SECONDS)  # Cleo must keep her place.
    monkeypatch.setattr(bound, connections)
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(3_000_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    manifest_id = (await ada.share(source, "boats")).manifest_id
    getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "bens", down_bytes_per_second=100_000))
    engine = ben.internals.engine
    await until(lambda: any(swarm.connections for swarm in engine.swarms))
    members = []
    for name in ("cleo", "dan"):
        await devices.register(name)
        members.append(await raw_member(devices, name))
    url = f"https://{ben.address}/v2/swarms/{manifest_id}/link"
    async with aiohttp.ClientSession() as session:
        cleos, dans = (
            {"headers": {"Authorization": f"Bearer {member.token}"}, "ssl": member.tls} for member in members
        )
        silent = await session.ws_connect(url, **cleos)
        with pytest.raises(aiohttp.WSServerHandshakeError) as rejected:
            await session.ws_connect(url, **dans)
        assert rejected.value.status == 409
        await silent.close()
        await until(lambda: not any(swarm.accepting for swarm in engine.swarms))
        await (await session.ws_connect(url, **dans)).close()
    getting.cancel()
    await asyncio.gather(getting, return_exceptions=True)


async def test_a_peer_that_floods_a_connection_with_pings_is_banned(devices: Devices, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(100_000))
    ada = await devices.add("ada")
    manifest_id = (await ada.share(source, "boats")).manifest_id
    await devices.register("mal")
    mal = await raw_member(devices, "mal")
    url = f"https://{ada.address}/v2/swarms/{manifest_id}/link"
    headers = {"Authorization": f"Bearer {mal.token}"}
    async with asyncio.timeout(HANG_SECONDS), aiohttp.ClientSession() as session:
        connection = await session.ws_connect(url, headers=headers, ssl=mal.tls, autoping=False)
        await connection.send_bytes(encode(Hello(mal.peer_id, mal.token, [], b"\0")))
        await connection.receive_bytes()
        await connection.ping(b"one")
        assert (await connection.receive()).data == b"one"
        with suppress(ConnectionError):
            for _ in range(20_000):
                await connection.ping()
        async for _ in connection:  # Read until the peer closes the connection.
            pass
        with pytest.raises(aiohttp.WSServerHandshakeError) as rejected:
            await session.ws_connect(url, headers=headers, ssl=mal.tls)
        assert rejected.value.status == 403


@pytest.mark.parametrize("sends_hello", [True, False])
@pytest.mark.parametrize(
    "limit",
    [
        "peer.swarm.swarm.LEECHER_CONNECTIONS_ACCEPTED_MAX",
        "peer.swarm.swarm.CONNECTIONS_PER_SWARM_MAX",
    ],
)
async def test_one_user_cannot_hold_all_connections_of_a_swarm(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str, sends_hello: bool
) -> None:
    monkeypatch.setattr(limit, 3)
    monkeypatch.setattr("peer.swarm.connections.HELLO_SECONDS", 60.0)
    (tmp_path / "hull.bin").write_bytes(b"planks")
    ada = await devices.add("ada")
    await ada.share(tmp_path / "hull.bin", "boats")
    engine, key = ada.internals.engine, Ed25519PrivateKey.generate()
    engine.authorizer.keys["test"] = VerifyingKey("test", key.public_key().public_bytes_raw())
    (swarm,) = engine.swarms
    # Only a leecher limits its connections to leechers. A refresh of the offers would undo a change of `swarm.have`.
    monkeypatch.setattr(Swarm, "is_complete", False)
    url = f"https://{ada.address}/v2/swarms/{swarm.manifest_id}/link"

    async def connect(user: str, device: str, *, sends_hello: bool) -> aiohttp.ClientWebSocketResponse:
        claims = replace(CLAIMS, user=user, peer_id=peer_id(device), group="boats", group_id=swarm.group.id)
        token = sign_token(replace(claims, expires_at_ms=1 << 50), key, "test")
        socket = await session.ws_connect(
            url, headers={"Authorization": f"Bearer {token}"}, ssl=peer_client_tls(peer_key(device))
        )
        if sends_hello:
            await socket.send_bytes(encode(Hello(claims.peer_id, token, [], b"\0")))
            await until(lambda: claims.peer_id in swarm.connections)
        return socket

    async with aiohttp.ClientSession() as session:
        sockets = [await connect("mal", f"mal{number}", sends_hello=sends_hello) for number in range(3)]
        sockets.append(await connect("ben", "ben", sends_hello=True))
        if sends_hello:
            await until(lambda: peer_id("mal0") not in swarm.connections)
        with pytest.raises(aiohttp.WSServerHandshakeError) as rejected:
            await connect("mal", "mal3", sends_hello=False)
        assert rejected.value.status == 409
        assert peer_id("ben") in swarm.connections


async def test_other_work_runs_between_buffered_frames() -> None:
    async with connected() as (connection, remote):
        for _ in range(10):
            await remote.send_bytes(b"frame")
        frames = connection.received_frames()
        await anext(frames)
        for _ in range(9):
            has_run = asyncio.Event()
            asyncio.get_running_loop().call_soon(has_run.set)
            await anext(frames)
            assert has_run.is_set()


async def test_what_a_later_release_adds_is_skipped(devices: Devices, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(100_000))
    ada = await devices.add("ada")
    manifest_id = (await ada.share(source, "boats")).manifest_id
    await devices.register("nia")
    nia = await raw_member(devices, "nia")
    url, headers = f"https://{ada.address}/v2/swarms/{manifest_id}", {"Authorization": f"Bearer {nia.token}"}
    async with aiohttp.ClientSession() as session:
        connection = await session.ws_connect(f"{url}/link", headers=headers, ssl=nia.tls, autoping=False)
        hello = ["hello", nia.peer_id, nia.token, [], b"\0", "7.1.0\x1b[2J", "a new field"]
        await connection.send_bytes(msgspec.msgpack.encode(hello))
        assert msgspec.msgpack.decode(await connection.receive_bytes())[5] == __version__
        await connection.send_bytes(msgspec.msgpack.encode(["a new frame", {"with": "fields"}]))
        await connection.ping(b"still open")
        while (message := await connection.receive()).type is aiohttp.WSMsgType.BINARY:
            pass
        assert message.data == b"still open"
        status = await ada.call(lambda client: client.status())
        assert [(peer.user, peer.version) for peer in status.peers] == [("nia", "7.1.0")]

        body = msgspec.msgpack.encode({"compress": False, "a new field": 1})
        async with session.post(f"{url}/pieces/0", data=body, headers=headers, ssl=nia.tls) as response:
            assert (await response.read()).startswith(source.read_bytes())
