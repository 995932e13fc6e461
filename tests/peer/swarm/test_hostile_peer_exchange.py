"""A member who advertises fake peers can neither stall the daemon nor fill its memory."""

from __future__ import annotations

import asyncio
import os
import random
import socket
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from cluster.api.tokens import Claims
from peer.download.driver import DownloadDriver
from peer.home.records import GroupKey
from peer.swarm.connection import SwarmConnection
from peer.swarm.messages import PEX_PEERS_MAX, Hello, PexFrame, PexPeer, encode, frame_bytes_max
from peer.swarm.peer_exchange import PeerExchange
from peer.swarm.swarm import Swarm
from state_machine import limits
from testkit.logins import peer_id
from testkit.peers.devices import Device, Devices
from testkit.waiting import until

# Sends a full `pex` frame. The argument returns the addresses of each fake peer, given its number.
Advertise = Callable[[Callable[[int], list[str]]], None]
DEFAULT_THREADS = min(32, (os.cpu_count() or 1) + 4)


@pytest.fixture
async def victim(
    monkeypatch: pytest.MonkeyPatch, devices: Devices, tmp_path: Path
) -> AsyncIterator[tuple[Device, Advertise]]:
    """A device that downloads from a member who withholds the only piece until the test has ended."""
    source = tmp_path / "bait.bin"
    source.write_bytes(os.urandom(1000))
    mal, ben = await devices.add("mal"), await devices.add("ben")
    await mal.share(source, "boats")
    uploads = mal.internals.engine.server.uploads
    send_honestly, is_over = uploads.send, asyncio.Event()

    async def send(request, claims, swarm, body, headers, base_id=None):  # type: ignore[no-untyped-def]
        if "Trimaran-Piece" in headers:
            await is_over.wait()
        return await send_honestly(request, claims, swarm, body, headers)

    def advertise(addresses_of: Callable[[int], list[str]]) -> None:
        peers = [PexPeer(peer_id(f"fake{n}"), addresses_of(n), True) for n in range(PEX_PEERS_MAX)]
        swarm.connections[ben.peer_id].send(encode(PexFrame(peers)))

    monkeypatch.setattr(uploads, "send", send)
    (swarm,) = mal.internals.engine.swarms
    getting = asyncio.create_task(ben.get("boats/bait.bin", tmp_path / "there"))
    await until(lambda: ben.peer_id in swarm.connections)
    yield ben, advertise
    is_over.set()
    await getting


async def test_host_names_that_never_resolve_do_not_stall_the_daemon(
    monkeypatch: pytest.MonkeyPatch, devices: Devices, victim: tuple[Device, Advertise], tmp_path: Path
) -> None:
    ben, advertise = victim
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(100_000))
    await (await devices.add("ada")).share(source, "boats")
    blocked: list[str] = []
    is_over, getaddrinfo = threading.Event(), socket.getaddrinfo

    def look_up(host: Any, *arguments: Any, **options: Any) -> Any:
        if not str(host).endswith(".silent.example"):
            return getaddrinfo(host, *arguments, **options)
        blocked.append(host)
        is_over.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "the name server does not respond")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    try:
        advertise(lambda number: [f"https://{name}{number}.silent.example" for name in "abcdefgh"])
        await until(lambda: len(blocked) >= DEFAULT_THREADS)
        getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "other"))
        await until(getting.done, what="another download")
    finally:
        is_over.set()
    await getting
    assert (tmp_path / "other/hull.bin").read_bytes() == source.read_bytes()


async def test_only_the_latest_connection_failures_are_kept(victim: tuple[Device, Advertise]) -> None:
    ben, advertise = victim
    (swarm,) = ben.internals.engine.swarms
    (driver,) = swarm.drivers
    assert isinstance(driver, DownloadDriver)
    advertise(lambda number: ["not an address"])
    sources = driver.scheduler.peers.sources
    await until(lambda: sum(source.connect_failures > 0 for source in sources.values()) >= PEX_PEERS_MAX)
    assert 0 < len(swarm.connect_failures) < PEX_PEERS_MAX


async def test_oversized_addresses_do_not_make_a_pex_frame_invalid() -> None:
    """A peer closes the connection on a frame that is too large, so it would lose an honest seeder."""
    swarm = Swarm(peer_id("ada"), GroupKey("boats", 1), "0" * 64, 1)
    sockets = []
    for number in range(PEX_PEERS_MAX + 1):
        addresses = ["\N{SAILBOAT}" * limits.ADDRESS_CHARS_MAX] * limits.ADDRESSES_PER_PEER_MAX
        hello = Hello(peer_id(f"mal{number}"), "", addresses, b"")
        claims = Claims(
            user="mal", peer_id=hello.peer_id, group="boats", epoch=1, issued_at_ms=0, expires_at_ms=1
        )
        sockets.append(AsyncMock())
        swarm.connections[hello.peer_id] = SwarmConnection(sockets[-1], claims, hello, 0, is_outgoing=False)
    exchange = PeerExchange(lambda _, call, *arguments: call(*arguments), random.Random(7))
    exchange.schedule_peer_list(swarm, swarm.connections[hello.peer_id])
    await until(lambda: sockets[-1].send_bytes.called)
    for connection in swarm.connections.values():
        connection.close()
    (frame,) = sockets[-1].send_bytes.call_args.args
    assert len(frame) < frame_bytes_max(swarm.pieces)


async def test_the_shares_of_one_member_cause_a_limited_number_of_connection_attempts(
    monkeypatch: pytest.MonkeyPatch, devices: Devices, victim: tuple[Device, Advertise], tmp_path: Path
) -> None:
    """Each attempt holds file descriptors, and a member can stall many downloads at once."""
    monkeypatch.setattr("peer.swarm.connections.ATTEMPTS_PER_PUBLISHER_MAX", 3)
    monkeypatch.setattr("peer.swarm.connections.HELLO_SECONDS", 600)
    ben, advertise = victim
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(1000))
    ada = await devices.add("ada")
    await ada.share(source, "boats")
    attempts: list[asyncio.StreamWriter] = []
    async with await asyncio.start_server(lambda _, writer: attempts.append(writer), "127.0.0.1") as silent:
        try:
            advertise(lambda number: [f"https://127.0.0.1:{silent.sockets[0].getsockname()[1]}"])
            await until(lambda: len(attempts) >= 3)
            await ben.get("boats/hull.bin", tmp_path / "other")
            await until(
                lambda: any(ada.peer_id in swarm.connections for swarm in ben.internals.engine.swarms)
            )
            assert len(attempts) == 3
        finally:
            silent.close()
            for writer in attempts:
                writer.close()
