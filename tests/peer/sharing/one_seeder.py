"""A standalone piece server, without an engine or trackers, and raw connections to it.

The connections have no TLS layer, whose buffers would hide the flow control that these tests depend on. Each stands for
the peer whose token it sends. `test_peer_routes.py` covers certificates.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path

import msgspec
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from raw_line import RawLine

from cluster.api.tokens import Claims, VerifyingKey, sign_token, verify_token
from peer.bitfield import to_wire
from peer.home.home import Home
from peer.home.records import GroupKey, WorkingCopy
from peer.home.state_db import StateDatabase
from peer.sharing.local_content import LocalContent
from peer.sharing.server import PieceServer
from peer.storage.hasher import Hasher
from peer.storage.index import Index
from peer.storage.store import Store
from peer.storage.threads import FileThreads
from peer.storage.tree_walk import ScanOptions, scan
from peer.swarm.authorization import Authorizer
from peer.swarm.messages import NextBody
from peer.swarm.swarm import Swarm, Swarms
from peer.sync.planning.next_version import apply_changes, manifest_from_tree
from testkit.peers.piece_requester import WHOLE_PIECE
from trimaran.chunks import SMALL_BYTES_MAX

PIECE = 256 << 10
PIECES = 5
LAST = PIECES - 1  # A piece of a few bytes, for tests with many requests.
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
    swarms: Swarms
    access: Authorizer
    source: Path
    bytes: bytes
    port: int
    key: Ed25519PrivateKey
    doubted: list[str]  # The files in which the store has missed a chunk.

    def token(
        self,
        peer: str = "b",
        *,
        group: str = "boats",
        epoch: int = EPOCH,
        ends_ms: int = 600_000,
        user: str = "",
    ) -> str:
        now = now_ms()
        claims = Claims(
            user=user or peer, peer_id=peer * 52, group=group, epoch=epoch, issued_at_ms=now - 60_000,
            expires_at_ms=now + ends_ms,
        )  # fmt: skip
        return sign_token(claims, self.key, "k")

    def piece(
        self, index: int, more: str = "", *, token: str | None = None, manifest_id: str | None = None
    ) -> bytes:
        return (
            f"POST /v2/swarms/{manifest_id or self.swarm.manifest_id}/pieces/{index} HTTP/1.1\r\nHost: peer\r\n"
            f"Authorization: Bearer {token or self.token()}\r\nContent-Length: 1\r\n{more}\r\n"
        ).encode() + WHOLE_PIECE

    def next(
        self, want: int, more: str = "", *, token: str | None = None, body: bytes | None = None
    ) -> bytes:
        if body is None:
            body = msgspec.msgpack.encode(NextBody(to_wire(want, PIECES), to_wire(0, PIECES)))
        return (
            f"POST /v2/swarms/{self.swarm.manifest_id}/next HTTP/1.1\r\nHost: peer\r\n"
            f"Authorization: Bearer {token or self.token()}\r\nContent-Length: {len(body)}\r\n{more}\r\n"
        ).encode() + body

    def data(self, index: int) -> bytes:
        """Return the response that carries a whole piece."""
        content = self.bytes[index * PIECE : (index + 1) * PIECE]
        table = msgspec.msgpack.encode([(index * PIECE, index * PIECE + len(content))])
        return content + table + len(table).to_bytes(4)

    def take_all_slots(self) -> list[int]:
        now = asyncio.get_running_loop().time()
        tickets = list(range(-8, 0))
        for ticket in tickets:
            assert self.server.slots.request(f"another{ticket}", ticket, now) is True
        return tickets


@asynccontextmanager
async def piece_server(
    tmp_path: Path,
    data: bytes,
    peer_id: str,
    access: Authorizer,
    connect: Callable[[web.BaseRequest, Claims, Swarm], Awaitable[web.StreamResponse]],
    on_suspect: Callable[[str], None] = lambda path: None,
    swarms: Swarms | None = None,
) -> AsyncIterator[tuple[PieceServer, Swarm]]:
    """Share `data` as the folder `hull`. Each file is one chunk, so that all pieces have the same size.

    The manifest is sent from the file in `tmp_path` that has its id as its name. The caller starts the server.
    """
    (source := tmp_path / "hull").mkdir()
    for number, start in enumerate(range(0, len(data), SMALL_BYTES_MAX)):
        (source / f"{number:04}").write_bytes(data[start : start + SMALL_BYTES_MAX])
    copy = WorkingCopy(id=1, user="ada", group=GroupKey("boats", 0), name="hull", path=str(source))
    with ThreadPoolExecutor(2) as executor, closing(StateDatabase(tmp_path / "state.db")) as database:
        store = Store(Home(tmp_path / "home"), Index(database), {1: copy}, lambda _, path: on_suspect(path))
        found = scan(source, ScanOptions())
        hasher = Hasher(found, found.files, copy.group, store.index)
        with closing(FileThreads(2)) as threads:
            await hasher.run(threads, 1)
        manifest = manifest_from_tree("folder", apply_changes({}, {}, hasher.rows)[0])
        store.database.put_copy(copy)
        store.index.apply_row_changes(copy, hasher.rows)
        store.save_manifest(manifest)
        (tmp_path / manifest.id).write_bytes(manifest.encode_root())
        swarm, swarms = Swarm(peer_id, copy.group, manifest.id, manifest.pieces), swarms or Swarms()
        swarm.names, swarm.is_whole = {"hull"}, True
        swarm.add_pieces(swarm.all_pieces)
        swarms.add(swarm)
        server = PieceServer(
            peer_id=peer_id, swarms=swarms, authorizer=access, executor=executor, store=store, compress="never",
            manifest_file=lambda manifest_id: tmp_path / manifest_id, on_lack=lambda swarm: None, connect=connect,
            threads_per_user=1, local_content=LocalContent(store, swarms, 1.0),
        )  # fmt: skip
        try:
            yield server, swarm
        finally:
            await server.stop()


@asynccontextmanager
async def seeding(tmp_path: Path) -> AsyncIterator[Seeder]:
    data = os.urandom(PIECE * (PIECES - 1) + LAST_BYTES)
    access, key, doubted = Authorizer(), Ed25519PrivateKey.generate(), list[str]()
    access.set_keys([VerifyingKey("k", key.public_key().public_bytes_raw())])

    async def connection(request: web.BaseRequest, claims: Claims, swarm: Swarm) -> web.StreamResponse:
        return web.Response(text="connected")

    swarms = Swarms()
    serving = piece_server(tmp_path, data, "s" * 52, access, connection, doubted.append, swarms)
    async with serving as (server, swarm):
        _, port = await server.http.listen("127.0.0.1", 0)
        yield Seeder(server, swarm, swarms, access, tmp_path / "hull", data, port, key, doubted)


class Line(RawLine):
    theirs: web.RequestHandler
    seeder: Seeder

    @classmethod
    async def open(cls, seeder: Seeder, *, buffer_bytes: int = 0) -> Line:
        line = await cls.to(seeder.server, seeder.port, buffer_bytes=buffer_bytes)
        line.seeder = seeder
        return line

    def feed(self, data: bytes) -> None:
        if token := re.search(rb"Bearer (\S+)", data):
            claims = verify_token(token[1].decode(), self.seeder.access.keys, now_ms())
            self.theirs.peer_id = claims.peer_id
        super().feed(data)

    async def ended(self) -> int:
        """Return the number of bytes received before the connection closed."""
        count = 0
        async with asyncio.timeout(10):
            try:
                while data := await self.reader.read(1 << 16):
                    count += len(data)
            except ConnectionError:
                pass
        return count
