"""The holder of a send link can create any number of peers, which must not add up in the sender's daemon."""

from __future__ import annotations

import asyncio
import gc
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp

from cluster.api import certificates
from cluster.api.tasks import cancel_and_wait
from peer.send_links.keys import SendLinkKeys
from peer.send_links.link import SendLink, parse_send_link
from peer.send_links.trackers import GROUP, SendLinkTrackers
from peer.swarm.connection import SwarmConnection
from peer.swarm.messages import Hello, encode, swarm_path
from testkit.files import write
from testkit.peers.devices import Devices
from testkit.waiting import until
from trimaran.reports import SendResult


@asynccontextmanager
async def connected_as_new_peer(link: SendLink, folder: Path) -> AsyncIterator[str]:
    """Join the link's swarm with a new key, and yield the peer id."""
    keys, key = SendLinkKeys(link.secret), certificates.new_key()
    peer_id = certificates.peer_id_from_key(key.public_key())
    certificate = keys.authority.certify(certificates.make_peer_csr(key), peer_id)
    write(folder, ca=keys.authority.pem, certificate=certificate.pem, key=certificates.key_pem(key).decode())
    tls = certificates.mutual_context(
        ssl.PROTOCOL_TLS_CLIENT, folder / "ca", folder / "certificate", folder / "key"
    )
    token = (await SendLinkTrackers(keys, peer_id, lambda: tls, link).issue_token(GROUP, peer_id)).token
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
