"""Each proxy fault affects real sockets in one direction, and can be healed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator

import pytest

from testkit.network.tcp_proxy import NetworkLink


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    except ConnectionError:
        pass
    finally:
        writer.close()


@pytest.fixture
async def link() -> AsyncIterator[tuple[NetworkLink, int]]:
    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    proxy = NetworkLink("a-b", server.sockets[0].getsockname()[:2], seed=1)
    port = await proxy.start()
    yield proxy, port
    await proxy.stop()
    server.close()


async def round_trip(port: int, data: bytes, within: float = 30.0) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(data)
        return await asyncio.wait_for(reader.readexactly(len(data)), within)
    finally:
        writer.close()


async def test_bytes_pass_unchanged(link: tuple[NetworkLink, int]) -> None:
    data = bytes(range(256)) * 4096
    assert await round_trip(link[1], data) == data


@pytest.mark.parametrize("direction", ["forward", "backward"])
async def test_a_partition_blocks_one_direction_and_heals_without_loss(
    link: tuple[NetworkLink, int], direction: str
) -> None:
    proxy, port = link
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"before")
    assert await asyncio.wait_for(reader.readexactly(6), 30) == b"before"
    proxy.cut(forward=direction == "forward", backward=direction == "backward")
    writer.write(b"during")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.readexactly(6), 0.3)
    proxy.heal()
    assert await asyncio.wait_for(reader.readexactly(6), 30) == b"during"
    assert getattr(proxy, direction).fault_hits
    writer.close()


async def test_a_delay_is_not_a_bandwidth_limit(link: tuple[NetworkLink, int]) -> None:
    proxy, port = link
    proxy.forward.set(delay_seconds=0.2)
    started_at = time.monotonic()
    data = b"x" * (2 << 20)
    # A cumulative delay per chunk would exceed the timeout.
    assert await asyncio.wait_for(round_trip(port, data), 6) == data
    assert time.monotonic() - started_at >= 0.2


async def test_a_throttle_limits_the_bandwidth(link: tuple[NetworkLink, int]) -> None:
    proxy, port = link
    proxy.backward.set(bytes_per_second=1 << 20)
    started_at = time.monotonic()
    await round_trip(port, b"x" * (1 << 19))
    assert time.monotonic() - started_at > 0.35


async def test_a_reset_ends_the_connection(link: tuple[NetworkLink, int]) -> None:
    proxy, port = link
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"hello")
    await asyncio.wait_for(reader.readexactly(5), 30)
    assert proxy.reset() == 1
    with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
        await asyncio.wait_for(reader.readexactly(1), 30)


async def test_corruption_and_duplication_change_the_bytes(link: tuple[NetworkLink, int]) -> None:
    proxy, port = link
    proxy.forward.set(corrupt_chance=1.0)
    assert await round_trip(port, b"x" * 1000) != b"x" * 1000
    proxy.forward.heal()
    proxy.forward.set(duplicate_chance=1.0)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"once")
    assert await asyncio.wait_for(reader.readexactly(8), 30) == b"onceonce"
    writer.close()
