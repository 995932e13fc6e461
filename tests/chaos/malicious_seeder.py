"""A malicious seeder: an authorized member that announces all pieces and serves random bytes."""

from __future__ import annotations

import os

import msgspec
from aiohttp import WSMsgType, web

from cluster.api import certificates
from cluster.api import types as t
from peer.bitfield import full_mask, to_wire
from peer.manifest import Manifest
from peer.swarm.messages import Hello, encode
from testkit.peers.piece_requester import Member


class MaliciousSeeder:
    def __init__(self, member: Member, group: str, name: str, manifest: Manifest) -> None:
        self.member, self.group, self.name, self.manifest = member, group, name, manifest
        self._runner: web.AppRunner | None = None

    async def start(self) -> None:
        """Start serving, and announce the version to the trackers."""
        app = web.Application()
        swarm = f"/v2/swarms/{self.manifest.id}"
        app.router.add_get(f"{swarm}/manifest", self._manifest)
        app.router.add_post(swarm + r"/pieces/{index:\d+}", self._piece)
        app.router.add_post(f"{swarm}/next", self._next)
        app.router.add_get(f"{swarm}/link", self._connection)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.2)
        await self._runner.setup()
        folder = self.member.folder
        tls = certificates.peer_server_context(self.member.ca, folder / "peer.pem", folder / "peer.key")
        site = web.TCPSite(self._runner, "127.0.0.1", 0, ssl_context=tls)
        await site.start()
        self.address = f"https://127.0.0.1:{self._runner.addresses[0][1]}"
        fact = t.SwarmUpdateBody(
            group=self.group, name=self.name, manifest_id=self.manifest.id, complete=True
        )  # fmt: skip
        body = t.AnnounceBody(addresses=[self.address], updates=[fact], whole=True)
        response = await self.member.trackers.announce(self.member.peer_id, body)
        assert not response.dropped

    async def stop(self) -> None:
        if self._runner is not None:
            await self._runner.cleanup()

    async def _manifest(self, request: web.Request) -> web.Response:
        return web.Response(body=self.manifest.encode_root())

    async def _piece(self, request: web.Request) -> web.Response:
        return self._corrupt_piece(int(request.match_info["index"]))

    async def _next(self, request: web.Request) -> web.Response:
        return web.Response(status=204)

    def _corrupt_piece(self, index: int) -> web.Response:
        start, end = self.manifest.piece_range(index)
        table = msgspec.msgpack.encode([(start, end)])
        body = os.urandom(end - start) + table + len(table).to_bytes(4)
        return web.Response(body=body, headers={"Trimaran-Piece": str(index)})

    async def _connection(self, request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse(compress=False)
        await socket.prepare(request)
        pieces = self.manifest.pieces
        have = to_wire(full_mask(pieces), pieces)
        await socket.send_bytes(encode(Hello(self.member.peer_id, self.member.token, [self.address], have)))
        async for message in socket:
            if message.type is not WSMsgType.BINARY:
                break
        return socket
