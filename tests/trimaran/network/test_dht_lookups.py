"""DHT lookups among stand-ins that have the habits of the public DHT."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from testkit.network.dht_stand_ins import BootstrapServer, Crawler, Node
from trimaran.bencoding import bdecode, bencode
from trimaran.network.dht import CLOSEST, look_up_and_announce

INFO_HASH = bytes(range(20))
PORT = 7400


class Network:
    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self._stack = stack
        self.memory = folder / "nodes"
        self.found: set[str] = set()

    async def add[N: Node](self, node: N, host: str = "127.0.0.1") -> N:
        try:
            await asyncio.get_running_loop().create_datagram_endpoint(lambda: node, local_addr=(host, 0))
        except OSError:
            pytest.skip("optional: this machine has only one loopback address")
        self._stack.callback(node.transport.close)
        return node

    async def add_nodes(self, count: int) -> list[Node]:
        """Add nodes that know each other, each in a subnet of its own."""
        nodes = [await self.add(Node(), f"127.1.{number}.1") for number in range(count)]
        for node in nodes:
            node.contacts = nodes
        return nodes

    async def look_up(self, server: Node, port: int = 0) -> int:
        return await look_up_and_announce(
            [server.address], self.memory, socket.AF_INET, INFO_HASH, port, self.found.update
        )

    async def look_up_while_offline(self, server: Node, nodes: list[Node]) -> None:
        """Look up while no node responds, after which only the server stays down."""
        for node in (server, *nodes):
            node.is_up, node.queries = False, 0
        with patch("trimaran.network.dht.ANSWER_SECONDS", 0.01):
            assert await self.look_up(server) == 0
        for node in nodes:
            node.is_up = True


@pytest.fixture
async def network(tmp_path: Path) -> AsyncIterator[Network]:
    with ExitStack() as stack:
        yield Network(stack, tmp_path)


async def test_a_response_with_unsorted_keys_is_accepted(network: Network) -> None:
    node = await network.add(Node())
    assert await network.look_up(await network.add(BootstrapServer([node])), PORT) == 1
    assert INFO_HASH in node.peers


def test_keys_may_be_unsorted_at_any_depth() -> None:
    value = {b"b": [-1, 0, {b"z": b"", b"a": b"1:e"}], b"a": {}}
    assert bdecode(b"d1:bli-1ei0ed1:z0:1:a3:1:eee1:adee") == bdecode(bencode(value)) == value


@pytest.mark.parametrize(
    "data", [b"", b"e", b"ie", b"l", b"4:abc", b"lee", b"d1:ae", b"dlei1ee", b"d0:i0e-6:e", b"l" * 1500]
)
def test_invalid_bencode_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError):
        bdecode(data)


async def test_remembered_nodes_replace_a_bootstrap_server_that_is_down(network: Network) -> None:
    nodes = await network.add_nodes(12)
    server = await network.add(BootstrapServer(nodes[:2]))
    assert await network.look_up(server, PORT) == CLOSEST
    await network.look_up_while_offline(server, nodes)  # This must not make the device forget the nodes.
    assert await network.look_up(server) == CLOSEST
    assert network.found == {f"https://127.0.0.1:{PORT}"}


async def test_a_remembered_node_that_fails_is_forgotten(network: Network) -> None:
    stays, leaves = await network.add(Node()), await network.add(Node())
    server = await network.add(BootstrapServer([stays, leaves]))
    await network.look_up(server)
    server.contacts, leaves.is_up = [], False
    for _ in range(2):
        assert await network.look_up(server) == 1
    assert leaves.queries == 2


async def test_remembered_nodes_cannot_take_over_a_lookup_that_works(network: Network) -> None:
    crawlers = [await network.add(Crawler(), f"127.1.{number}.1") for number in range(CLOSEST)]
    server = await network.add(BootstrapServer(crawlers))
    await network.look_up(server)
    server.contacts = nodes = await network.add_nodes(12)
    assert await network.look_up(server, PORT) == sum(bool(node.peers) for node in nodes) == CLOSEST


async def test_a_private_dht_does_not_use_the_nodes_of_another(network: Network) -> None:
    public = await network.add(Node())
    await network.look_up(await network.add(BootstrapServer([public])))
    assert await network.look_up(await network.add(BootstrapServer())) == 0
    assert public.queries == 1


@pytest.mark.parametrize("content", [b"", b"{}", b'[["no address", 1]]', b'[["127.0.0.1", 65536]]', None])
async def test_a_damaged_memory_does_not_stop_a_lookup(content: bytes | None, network: Network) -> None:
    server = await network.add(BootstrapServer([await network.add(Node())]))
    await network.look_up(server)
    (file,) = network.memory.iterdir()
    if content is None:  # It can be neither read nor written.
        file.unlink()
        file.mkdir()
    else:
        file.write_bytes(content)
    assert await network.look_up(server) == 1


@pytest.mark.parametrize("hosts", [["127.2.0.1"] * 12, [f"127.2.0.{number + 1}" for number in range(12)]])
async def test_a_crawler_gets_only_one_announcement(hosts: list[str], network: Network) -> None:
    nodes = await network.add_nodes(12)
    crawlers = [await network.add(Crawler(), host) for host in hosts]
    for node in (*nodes, *crawlers):
        node.contacts = [*crawlers, *nodes]
    assert await network.look_up(await network.add(BootstrapServer(crawlers)), PORT) == CLOSEST
    assert sum(bool(node.peers) for node in crawlers) == 1
    assert sum(bool(node.peers) for node in nodes) == CLOSEST - 1


async def test_a_dht_on_one_host_stores_all_announcements(network: Network) -> None:
    nodes = [await network.add(Node()) for _ in range(12)]
    assert await network.look_up(await network.add(BootstrapServer(nodes)), PORT) == CLOSEST


async def test_an_announcement_counts_only_if_it_is_acknowledged(network: Network) -> None:
    class StoresNothing(Node):
        def result(self, method: bytes, arguments: dict[bytes, Any], host: str) -> dict[bytes, Any] | None:
            return None if method == b"announce_peer" else super().result(method, arguments, host)

    assert await network.look_up(await network.add(StoresNothing()), PORT) == 0
