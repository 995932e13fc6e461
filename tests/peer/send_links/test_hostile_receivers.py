"""The holder of a send link can create any number of peers, which must not add up in the sender's daemon."""

from __future__ import annotations

import asyncio
import gc
import random
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import aiohttp
import msgspec
import pytest

from cluster.api import certificates
from peer.send_links.keys import SendLinkKeys
from peer.send_links.link import SendLink, parse_send_link
from peer.send_links.trackers import GROUP, SendLinkTrackers
from peer.swarm.connection import SwarmConnection
from peer.swarm.messages import LISTS_MAX, Hello, ListsBody, encode, swarm_path
from testkit.files import write
from testkit.peers.devices import Devices
from testkit.waiting import until
from trimaran.reports import SendResult
from trimaran.tasks import cancel_and_wait


async def new_peer(link: SendLink, folder: Path) -> tuple[str, ssl.SSLContext, str]:
    """Create a key, and return its peer id, TLS context and token for the link."""
    keys, key = SendLinkKeys(link.secret), certificates.new_key()
    peer_id = certificates.peer_id_from_key(key.public_key())
    certificate = keys.authority.certify(certificates.make_peer_csr(key), peer_id)
    write(folder, ca=keys.authority.pem, certificate=certificate, key=certificates.key_pem(key).decode())
    tls = certificates.mutual_context(
        ssl.PROTOCOL_TLS_CLIENT, folder / "ca", folder / "certificate", folder / "key"
    )
    token = (await SendLinkTrackers(keys, peer_id, lambda: tls, link).issue_token(GROUP, peer_id)).token
    return peer_id, tls, token


@asynccontextmanager
async def connected_as_new_peer(link: SendLink, folder: Path) -> AsyncIterator[str]:
    """Join the link's swarm with a new key, and yield the peer id."""
    peer_id, tls, token = await new_peer(link, folder)
    url, headers = (
        link.addresses[0] + swarm_path(link.manifest_id, "link"),
        {"Authorization": f"Bearer {token}"},
    )
    async with aiohttp.ClientSession() as http, http.ws_connect(url, headers=headers, ssl=tls) as socket:
        await socket.send_bytes(encode(Hello(peer_id, token, [], bytes(1))))
        yield peer_id


async def test_the_sender_releases_the_connections_of_peers_that_have_left(
    devices: Devices, tmp_path: Path
) -> None:
    ana, path = await devices.add("ana"), write(tmp_path, offer="public") / "offer"
    results: list[SendResult] = []
    notes: list[str] = []
    peer_ids: list[str] = []

    def are_released() -> bool:
        gc.collect()
        return not any(
            type(item) is SwarmConnection and item.peer_id in peer_ids for item in gc.get_objects()
        )

    sending = asyncio.create_task(
        ana.call(lambda client: client.send(path, on_ready=results.append, on_note=notes.append))
    )
    try:
        await until(lambda: results)
        for _ in range(3):
            async with connected_as_new_peer(parse_send_link(results[0].link), tmp_path / "mal") as peer_id:
                peer_ids.append(peer_id)
                await until(lambda: f"{peer_ids[-1][:12]} started downloading." in notes)
        await until(are_released, poll_seconds=0.2)
    finally:
        await cancel_and_wait(sending)


async def hold_chunk_lists(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, addresses: list[str]
) -> list[int]:
    """Request chunk lists as a new peer from each address, keep all responses open, and return their statuses."""
    ana, path = await devices.add("ana"), tmp_path / "offer"
    path.write_bytes(random.Random(0).randbytes(1 << 20))
    results: list[SendResult] = []
    statuses = []
    # The rate limit keeps the responses from finishing.
    sending = asyncio.create_task(
        ana.call(lambda client: client.send(path, on_ready=results.append, up_bytes_per_second=1000))
    )
    try:
        await until(lambda: results)
        link = parse_send_link(results[0].link)
        url = link.addresses[0] + swarm_path(link.manifest_id, "lists")
        body = msgspec.msgpack.encode(ListsBody([0] * LISTS_MAX))
        # The head start would also reject some of the requests, but only for a few seconds.
        monkeypatch.setattr("peer.sharing.server.HEAD_START_BYTES_MIN", 1 << 30)
        async with AsyncExitStack() as responses:
            for address in addresses:
                connector = aiohttp.TCPConnector(local_addr=(address, 0))
                http = await responses.enter_async_context(aiohttp.ClientSession(connector=connector))
                _, tls, token = await new_peer(link, tmp_path / "mal")
                request = http.post(url, data=body, headers={"Authorization": f"Bearer {token}"}, ssl=tls)
                statuses.append((await responses.enter_async_context(request)).status)
        return statuses
    finally:
        await cancel_and_wait(sending)


async def test_new_peer_ids_do_not_evade_the_limit_on_chunk_list_responses(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sharing.server.MANIFESTS_PER_GROUP_MAX", 2)
    addresses = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
    assert await hold_chunk_lists(devices, tmp_path, monkeypatch, addresses) == [200, 200, 429]


async def test_new_peer_ids_do_not_lock_out_another_network(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sharing.server.MANIFESTS_PER_USER_MAX", 2)
    monkeypatch.setattr("peer.sharing.server.MANIFESTS_PER_GROUP_MAX", 3)
    addresses = ["127.0.0.2", "127.0.0.2", "127.0.0.2", "127.0.0.3"]
    assert await hold_chunk_lists(devices, tmp_path, monkeypatch, addresses) == [200, 200, 429, 200]
