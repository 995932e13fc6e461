"""A hostile member that publishes versions without having their content. It shares no code with the daemon."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import msgspec
from aiohttp import web

from cluster.api import types as t
from cluster.client.client import TrackerClient
from peer.manifest import Manifest
from peer.swarm.messages import ListsBody, PagesBody
from state_machine.commands import PublishVersion
from testkit.logins import peer_key_of, peer_of
from testkit.peers.devices import GROUP, Devices
from testkit.peers.manifests import Forged
from testkit.tls import ca_file, peer_server_tls
from trimaran.chunks import ChunkList


class FakeSeeder:
    """Claims to have whole versions, but sends only their manifests and chunk lists."""

    def __init__(self, trackers: TrackerClient, peer_id: str) -> None:
        self.address = ""
        self.sent_manifests: set[str] = set()  # Manifest ids.
        self.sent_pages = 0
        self.page_requests: list[str] = []  # The manifest id of each request for pages, in order.
        self.trickled_manifests: set[str] = set()  # The ids of manifests whose pages never finish arriving.
        self.trackers = trackers
        self._peer_id = peer_id
        self._manifests: dict[str, Forged] = {}  # by id
        self._lists: dict[str, list[bytes]] = {}  # by manifest id and file number; empty if unknown

    async def publish(
        self,
        name: str,
        manifest: Manifest,
        lists: Sequence[ChunkList] = (),
        *,
        sent: Forged | None = None,
        **fields: Any,
    ) -> None:
        """Publish a manifest as the next version of a share.

        `lists` are the chunk lists that it can send. `fields` override those of `PublishVersion`, to forge the entry.
        With `sent`, the seeder publishes and sends that instead, and `manifest` only supplies the kind and the size.
        """
        pages = [page.compressed for page in manifest.pages[:-1]]
        sent = sent or Forged(manifest.id, manifest.encode_root(), pages)
        self._manifests[sent.id] = sent
        by_hash = {chunks.file_hash: chunks.encoded for chunks in lists}
        self._lists[sent.id] = [by_hash.get(file.file_hash, b"") for file in manifest.files]
        version = PublishVersion(
            GROUP,
            name,
            kind=manifest.kind,
            size_bytes=manifest.size_bytes,
            pieces=manifest.pieces,
            piece_bytes=manifest.piece_bytes,
            manifest_id=sent.id,
            replace=True,
            is_busy=bool(manifest.busy),
        )
        await self.trackers.publish_file(msgspec.structs.replace(version, **fields))
        fact = t.SwarmUpdateBody(group=GROUP, name=name, manifest_id=sent.id, complete=True)
        await self.trackers.announce(self._peer_id, t.AnnounceBody(addresses=[self.address], updates=[fact]))

    async def leave(self) -> None:
        """Leave all swarms, as a daemon does when it stops."""
        goodbye = t.AnnounceBody(addresses=[], updates=[], whole=True, leaving=True)
        await self.trackers.announce(self._peer_id, goodbye)

    async def answer(self, request: web.Request) -> web.StreamResponse:
        """Serve a manifest, its pages or its chunk lists. Every other request gets 404."""
        manifest_id, resource = request.match_info["manifest_id"], request.match_info["resource"]
        if manifest_id not in self._manifests or resource not in ("manifest", "pages", "lists"):
            return web.Response(status=404)
        if resource == "manifest":
            self.sent_manifests.add(manifest_id)
            return web.Response(body=self._manifests[manifest_id].root)
        if resource == "pages":
            pages = self._manifests[manifest_id].pages
            indexes = msgspec.msgpack.decode(await request.read(), type=PagesBody).pages
            self.page_requests.append(manifest_id)
            if manifest_id in self.trickled_manifests:
                return await _trickle(request)
            self.sent_pages += len(indexes)
            return web.Response(body=msgspec.msgpack.encode([pages[index] for index in indexes]))
        numbers = msgspec.msgpack.decode(await request.read(), type=ListsBody).files
        return web.Response(
            body=msgspec.msgpack.encode([self._lists[manifest_id][number] for number in numbers])
        )


async def _trickle(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Length": "1000000"})
    await response.prepare(request)
    with suppress(ConnectionError):
        while True:
            await response.write(bytes(100))
            await asyncio.sleep(0.1)
    return response


@asynccontextmanager
async def fake_seeder(devices: Devices, user: str) -> AsyncIterator[FakeSeeder]:
    """Register a member of the test's group, and run its fake seeder."""
    login = await devices.register(user)
    peer_id = peer_of(login)
    async with TrackerClient([devices.trackers[0].url], ca=ca_file(), login=login) as trackers:
        seeder, application = FakeSeeder(trackers, peer_id), web.Application()
        application.router.add_route("*", "/v2/swarms/{manifest_id}/{resource:.+}", seeder.answer)
        runner = web.AppRunner(application, access_log=None, shutdown_timeout=0.2)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=peer_server_tls(peer_key_of(login))).start()
            seeder.address = f"https://127.0.0.1:{runner.addresses[0][1]}"
            yield seeder
        finally:
            await runner.cleanup()
