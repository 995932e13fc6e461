"""A member who asks a peer for pieces without end, as a hostile program would after it lost its right.

Trimaran's own peer stops by itself when it loses its right, so it cannot show that seeders refuse. These requests go on
with the token that the member has.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import ssl
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from cluster.api import certificates
from cluster.api.durable_files import write_durably
from cluster.client.client import TrackerClient
from testkit.peers.processes import PASSWORD

READ_BYTES = 32 * 1024
AGAIN_SECONDS = 0.02
WHOLE_PIECE = b"\x80"  # the body of a request for all chunks of a piece: an empty msgpack map


def chunks_in(answer: bytes) -> bytes:
    """Return the content in the answer with a piece, without the ranges after it."""
    return answer[: -4 - int.from_bytes(answer[-4:])]


class Member:
    """A user with a key, a certificate and, once admitted, a token."""

    def __init__(self, user: str, folder: Path, ca: Path, urls: list[str]) -> None:
        self.user, self.ca = user, ca
        self.folder = folder / user
        self.folder.mkdir(parents=True, exist_ok=True)
        self.key = certificates.load_or_make_key(self.folder / "peer.key")
        self.peer_id = certificates.peer_id_of_key(self.key.public_key())
        self.trackers = TrackerClient(urls, ca=ca)
        self.token = ""
        self.expires_at_ms = 0

    async def sign_up(self) -> None:
        await self.trackers.register(self.user, PASSWORD)
        signed_in = await self.trackers.login(self.user, PASSWORD)
        self.trackers = self.trackers.as_session(signed_in.session)
        answer = await self.trackers.put_peer(self.peer_id, certificates.peer_request(self.key))
        write_durably(self.folder / "peer.pem", answer.certificate_pem.encode())

    async def join(self, group: str, owner: TrackerClient) -> None:
        """Be admitted by the owner, and get a token for the group."""
        await self.trackers.request_join(group)
        await owner.accept_request(group, self.user)
        await self.renew(group)

    async def renew(self, group: str) -> None:
        answer = await self.trackers.issue_token(group, self.peer_id)
        self.token, self.expires_at_ms = answer.token, answer.expires_at_ms

    def tls(self) -> ssl.SSLContext:
        context = certificates.peer_client_context(
            self.ca, self.folder / "peer.pem", self.folder / "peer.key"
        )
        context.sslobject_class = ssl.SSLObject  # whoever answers
        return context

    async def close(self) -> None:
        await self.trackers.close()


class PieceRequester:
    """Asks one peer for all pieces of a file, again and again, until `stop`. Times are monotonic seconds.

    `tls` is None for a peer without TLS. With a `peer_id` the peer's certificate must have it.
    """

    def __init__(
        self,
        address: str,
        manifest_id: str,
        pieces: int,
        token: Callable[[], str],
        tls: ssl.SSLContext | None,
        *,
        peer_id: str | None = None,
        connections: int = 1,
    ) -> None:
        self._host, _, self._port = address.rpartition(":")
        self._manifest_id, self._token = manifest_id, token
        self._tls, self._server_name = tls, (peer_id or self._host) if tls else None
        self.last_status = 0
        self.bytes = 0
        self.last_byte_at = 0.0
        self.last_byte_wall_ms = 0
        self.answers: Counter[int] = Counter()  # by status
        self.cut = 0  # answers that broke off in the middle
        self._indexes = itertools.cycle(range(pieces))
        self._tasks = [asyncio.create_task(self._ask_on()) for _ in range(connections)]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    @property
    def refused(self) -> int:
        return self.answers[401] + self.answers[403] + self.answers[404]

    async def _ask_on(self) -> None:
        while True:
            writer: asyncio.StreamWriter | None = None
            inside = False
            try:
                reader, writer = await asyncio.open_connection(
                    self._host, int(self._port), ssl=self._tls, server_hostname=self._server_name
                )
                while True:
                    inside = False
                    path = f"/v2/swarms/{self._manifest_id}/pieces/{next(self._indexes)}"
                    head = (
                        f"POST {path} HTTP/1.1\r\nHost: peer\r\nAuthorization: Bearer {self._token()}\r\n"
                        f"Content-Length: {len(WHOLE_PIECE)}\r\n\r\n"
                    )
                    writer.write(head.encode() + WHOLE_PIECE)
                    lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").lower().split("\r\n")
                    status = int(lines[0].split()[1])
                    self.answers[status] += 1
                    self.last_status = status
                    left = next(int(line[15:]) for line in lines if line.startswith("content-length:"))
                    inside = status == 200
                    while left:
                        data = await reader.read(min(left, READ_BYTES))
                        if not data:
                            raise ConnectionResetError
                        left -= len(data)
                        if inside:
                            self.bytes += len(data)
                            self.last_byte_at = time.monotonic()
                            self.last_byte_wall_ms = time.time_ns() // 1_000_000
                    if not inside:
                        await asyncio.sleep(AGAIN_SECONDS)
            except (OSError, asyncio.IncompleteReadError, ssl.SSLError):
                self.cut += inside
                await asyncio.sleep(AGAIN_SECONDS)
            finally:
                if writer is not None:
                    with contextlib.suppress(OSError, RuntimeError):
                        writer.transport.abort()
