"""Addresses from peers and trackers cannot be used for request forgery: the client sends only peer protocol requests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from peer.swarm.client import PeerClient, PeerRequest
from peer.swarm.dialer import Dialer, Endpoint
from testkit.logins import peer_id, peer_key
from testkit.peers.devices import Devices
from testkit.tls import peer_server_tls
from testkit.waiting import until
from trimaran.network.addresses import HELLO_PATH, host_and_port, is_loopback_url


def test_a_host_name_that_only_starts_like_a_loopback_address_is_not_one() -> None:
    assert all(is_loopback_url(f"https://{host}:7000") for host in ("localhost", "127.0.0.2", "[::1]"))
    assert not any(is_loopback_url(f"https://{host}") for host in ("localhost.example", "127.example"))


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("https://files.example:7300", ("files.example", 7300)),
        ("https://files.example.:7300", ("files.example.", 7300)),
        ("https://10.0.0.7", ("10.0.0.7", 443)),
        ("https://[fd00::7]:7300", ("fd00::7", 7300)),
    ],
)
def test_a_peer_is_a_host_and_a_port(address: str, expected: tuple[str, int]) -> None:
    assert host_and_port(address) == expected


@pytest.mark.parametrize(
    "address",
    [
        "http://host:7300",
        "https://host:7300/",
        "https://host:7300/admin/reset?confirm=yes&x=",
        "https://host:7300?x=",
        "https://host:7300#",
        "https://user:password@host:7300",
        "https://host:0",
        "https://host:65536",
        "https://host:7300\n",
        "https://ho\r\nst:7300",
        "https://",
        "host:7300",
        "file:///etc/passwd",
        "https://[::1%eth0]:7300",
        "https://[..]:7300",
        "https://[1.2]:7300",
        "https://a..b:7300",
        "https://.:7300",
        f"https://{'a' * 64}.example:7300",
        "https://١.example:٧٣٠٠",
    ],
)
def test_any_other_url_is_rejected(address: str) -> None:
    with pytest.raises(ValueError, match=r"address|port"):
        host_and_port(address)


class Server:
    """An HTTP server with the certificate of the peer `mal`. It records the first line of each request."""

    def __init__(self) -> None:
        self.requests: list[bytes] = []
        self.answer = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
        self.url = ""

    async def talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.requests.append(await reader.readline())
        writer.write(self.answer)
        await writer.drain()
        writer.close()


@pytest.fixture
async def servers() -> AsyncIterator[list[Server]]:
    made, listening = [Server(), Server()], []
    for server in made:
        listening.append(
            await asyncio.start_server(server.talk, "127.0.0.1", 0, ssl=peer_server_tls(peer_key("mal")))
        )
        server.url = f"https://127.0.0.1:{listening[-1].sockets[0].getsockname()[1]}"
    yield made
    for listener in listening:
        listener.close()


async def test_a_forged_url_is_never_requested(
    devices: Devices, tmp_path: Path, servers: list[Server]
) -> None:
    """A member names a URL with a path, and a server that answers with a redirect."""
    redirecting, victim = servers
    redirecting.answer = (
        f"HTTP/1.1 302 Found\r\nLocation: {victim.url}/reset\r\nContent-Length: 0\r\n\r\n".encode()
    )
    source = tmp_path / "hull.bin"
    source.write_bytes(bytes(1000))
    ada = await devices.add("ada")
    await ada.share(source, "boats")
    engine = ada.internals.engine
    (swarm,) = engine.swarms
    invented = (f"{victim.url}/admin/reset?confirm=yes&x=", redirecting.url)
    engine.connections.open(swarm, Endpoint(peer_id("mal"), invented))
    await until(lambda: any(request.startswith(b"GET /v2/swarms/") for request in redirecting.requests))
    await until(lambda: swarm.connect_failures)
    assert victim.requests == []
    await (await devices.add("ben")).get("boats/hull.bin", tmp_path / "there")


async def test_a_peer_is_reached_by_its_host_name(devices: Devices, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(bytes(1000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source, "boats")
    await ben.get("boats/hull.bin", tmp_path / "there")
    engine = ben.internals.engine
    (swarm,) = engine.swarms
    endpoint = Endpoint(ada.peer_id, (f"https://localhost:{ada.address.rpartition(':')[2]}",))

    client = PeerClient(Dialer(ben.internals.session.identity.client_context))
    request = PeerRequest(HELLO_PATH, "", lambda answer: memoryview(bytearray(answer.length)))
    assert (await client.request(endpoint, request)).status == 200
    await client.close()

    await until(lambda: ada.peer_id in swarm.connections)
    engine.connections.drop_peer(swarm, ada.peer_id)
    await until(lambda: not swarm.connections)
    engine.connections.open(swarm, endpoint)
    await until(lambda: ada.peer_id in swarm.connections)
