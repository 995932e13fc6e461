"""A piece server without the rest of a peer and without trackers, and raw connections to it."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from raw_line import RawLine

from cluster.api.tokens import Claims, VerifyingKey, sign_token
from peer.bitfield import full_mask, to_wire
from peer.sharing.server import PieceServer
from peer.storage.content import Content, SourceChangedError
from peer.storage.scanner import Hasher, scan
from peer.storage.verification import is_piece_wrong
from peer.swarm.authorization import Authorizer
from peer.swarm.messages import NextBody
from peer.swarm.swarm import Swarm, Swarms

PIECE = 256 << 10
PIECES = 33
LAST = PIECES - 1  # a piece of a few bytes, for tests with many requests
LAST_BYTES = 1000
EPOCH = 100
LONG = "X-Long-Way: yes\r\n"
HELLO = b"GET /v1/hello HTTP/1.1\r\nHost: x\r\n\r\n"


def now_ms() -> int:
    return time.time_ns() // 1_000_000


@dataclass
class Seeder:
    server: PieceServer
    swarm: Swarm
    access: Authorizer
    source: Path
    bytes: bytes
    port: int
    key: Ed25519PrivateKey
    withdrawn: list[str] = field(default_factory=list)

    def token(
        self, peer: str = "b", *, group: str = "boats", epoch: int = EPOCH, ends_ms: int = 600_000
    ) -> str:
        now = now_ms()
        claims = Claims(
            user=peer, peer_id=peer * 52, group=group, epoch=epoch, issued_at_ms=now - 60_000,
            expires_at_ms=now + ends_ms,
        )  # fmt: skip
        return sign_token(claims, self.key, "k")

    def piece(
        self, index: int, more: str = "", *, token: str | None = None, manifest_id: str | None = None
    ) -> bytes:
        return (
            f"GET /v1/swarms/{manifest_id or self.swarm.manifest_id}/pieces/{index} HTTP/1.1\r\nHost: peer\r\n"
            f"Authorization: Bearer {token or self.token()}\r\n{more}\r\n"
        ).encode()

    def next(
        self, want: int, more: str = "", *, token: str | None = None, body: bytes | None = None
    ) -> bytes:
        if body is None:
            body = msgspec.msgpack.encode(NextBody(to_wire(want, PIECES)))
        return (
            f"POST /v1/swarms/{self.swarm.manifest_id}/next HTTP/1.1\r\nHost: peer\r\n"
            f"Authorization: Bearer {token or self.token()}\r\nContent-Length: {len(body)}\r\n{more}\r\n"
        ).encode() + body

    def data(self, index: int) -> bytes:
        return self.bytes[index * PIECE : (index + 1) * PIECE]

    def take_all_slots(self) -> list[int]:
        now = asyncio.get_running_loop().time()
        tickets = list(range(-8, 0))
        for ticket in tickets:
            assert self.server.slots.request(f"another{ticket}", ticket, now) is True
        return tickets


@asynccontextmanager
async def seeding(tmp_path: Path, *, file_bytes: int = 0) -> AsyncIterator[Seeder]:
    """Start a piece server that shares one file, or a folder with files of `file_bytes`."""
    source = tmp_path / "hull.bin"
    data = os.urandom(PIECE * (PIECES - 1) + LAST_BYTES)
    if file_bytes:
        source.mkdir()
        for number, start in enumerate(range(0, len(data), file_bytes)):
            (source / f"{number:04}").write_bytes(data[start : start + file_bytes])
    else:
        source.write_bytes(data)
    found = scan(source, "sha256")
    executor = ThreadPoolExecutor(2)
    manifest = await Hasher(found, 1).run(executor)
    assert manifest.pieces == PIECES
    swarm = Swarm(
        "s" * 52, "boats", 0, manifest, Content(source, manifest.layout, found.signatures), full_mask(PIECES)
    )
    swarm.names = {"hull.bin"}
    swarms, access, key = Swarms(), Authorizer(), Ed25519PrivateKey.generate()
    swarms.add(swarm)
    access.set_keys([VerifyingKey("k", key.public_key().public_bytes_raw())])
    withdrawn: list[str] = []

    def source_changed(swarm: Swarm, change: SourceChangedError) -> None:
        withdrawn.append(str(change))
        swarm.withdrawn_reason = str(change)

    async def find_damage(swarm: Swarm, index: int) -> bool:
        return is_piece_wrong(swarm.content, swarm.manifest, index)

    async def connection(request: web.BaseRequest, swarm: Swarm, claims: Claims) -> web.StreamResponse:
        return web.Response(text="connected")

    piece_server = PieceServer(
        peer_id="s" * 52, swarms=swarms, authorizer=access, executor=executor,
        manifest_file=lambda _: tmp_path / "manifest", source_changed=source_changed, find_damage=find_damage,
        connect=connection,
    )  # fmt: skip
    (tmp_path / "manifest").write_bytes(manifest.encode())
    _, port = await piece_server.start("127.0.0.1", 0, None)
    try:
        yield Seeder(piece_server, swarm, access, source, data, port, key, withdrawn)
    finally:
        await piece_server.stop()
        executor.shutdown()


class Line(RawLine):
    theirs: web.RequestHandler

    @classmethod
    async def open(cls, seeder: Seeder, *, room_bytes: int = 0) -> Line:
        return await cls.to(seeder.server, seeder.port, room_bytes=room_bytes)

    async def ended(self) -> int:
        """How many bytes came before the connection ended."""
        count = 0
        async with asyncio.timeout(10):
            try:
                while data := await self.reader.read(1 << 16):
                    count += len(data)
            except ConnectionError:
                pass
        return count
