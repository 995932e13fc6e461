"""A hostile client that keeps requesting pieces after its permission has been revoked.

The real daemon stops requesting once it loses access, so it cannot show that seeders enforce a revocation. This
client keeps using the token that it has.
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
from cluster.client.client import TrackerClient
from state_machine import commands as c
from testkit.logins import log_in, make_login
from testkit.peers.processes import PASSWORD
from trimaran.system.durable_files import write_durably

READ_BYTES = 32 * 1024
RETRY_SECONDS = 0.02
WHOLE_PIECE = b"\x80"  # An empty msgpack map requests all chunks of a piece.


def chunks_in(response: bytes) -> bytes:
    """Return the chunk data of a piece response, without the trailer that lists the ranges."""
    return response[: -4 - int.from_bytes(response[-4:])]


class Member:
    """A user with a peer key, a certificate and, after joining a group, an access token."""

    def __init__(self, user: str, folder: Path, ca: Path, urls: list[str]) -> None:
        self.user, self.ca = user, ca
        self.folder = folder / user
        self.folder.mkdir(parents=True, exist_ok=True)
        self.key = certificates.load_or_make_key(self.folder / "peer.key")
        self.peer_id = certificates.peer_id_from_key(self.key.public_key())
        self.trackers = TrackerClient(urls, ca=ca)
        self.token = ""
        self.expires_at_ms = 0

    async def sign_up(self) -> None:
        """Register the account, sign in, and save a certificate for the peer key."""
        await self.trackers.register(self.user, PASSWORD)
        self.trackers = await log_in(self.trackers, self.user, PASSWORD, make_login(self.key))
        response = await self.trackers.put_peer(self.peer_id, certificates.make_peer_csr(self.key))
        write_durably(self.folder / "peer.pem", response.certificate_pem.encode())

    async def join(self, group: str, owner: TrackerClient) -> None:
        """Join a group with the owner's approval, and fetch a token for the group."""
        await self.trackers.send(c.RequestJoin(group))
        await owner.send(c.AcceptRequest(group, self.user))
        await self.renew(group)

    async def renew(self, group: str) -> None:
        response = await self.trackers.issue_token(group, self.peer_id)
        self.token, self.expires_at_ms = response.token, response.expires_at_ms

    def tls(self) -> ssl.SSLContext:
        context = certificates.peer_client_context(
            self.ca, self.folder / "peer.pem", self.folder / "peer.key"
        )
        # Use the plain class, which does not check the server's peer id.
        context.sslobject_class = ssl.SSLObject
        return context

    async def close(self) -> None:
        await self.trackers.close()


class PieceRequester:
    """Requests all pieces of a share from one peer in a loop, until `stop` is called.

    `peer_id` is passed as the TLS server name. `token` is called for every request.
    """

    def __init__(
        self,
        address: str,
        manifest_id: str,
        pieces: int,
        token: Callable[[], str],
        tls: ssl.SSLContext,
        *,
        peer_id: str | None = None,
        connections: int = 1,
    ) -> None:
        self._host, _, self._port = address.rpartition(":")
        self._manifest_id, self._token = manifest_id, token
        self._tls, self._server_name = tls, peer_id or self._host
        self.last_status = 0
        self.bytes = 0
        self.last_byte_at = 0.0  # From `time.monotonic`.
        self.last_byte_wall_ms = 0
        self.answers: Counter[int] = Counter()  # Counts responses by HTTP status.
        self.cut = 0  # Counts piece responses that were cut off midway.
        self._indexes = itertools.cycle(range(pieces))
        self._tasks = [asyncio.create_task(self._request_forever()) for _ in range(connections)]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    @property
    def rejected(self) -> int:
        return self.answers[401] + self.answers[403] + self.answers[404]

    async def _request_forever(self) -> None:
        while True:
            writer: asyncio.StreamWriter | None = None
            is_receiving_piece = False
            try:
                reader, writer = await asyncio.open_connection(
                    self._host, int(self._port), ssl=self._tls, server_hostname=self._server_name
                )
                while True:
                    is_receiving_piece = False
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
                    remaining_bytes = next(
                        int(line[15:]) for line in lines if line.startswith("content-length:")
                    )
                    is_receiving_piece = status == 200
                    while remaining_bytes:
                        data = await reader.read(min(remaining_bytes, READ_BYTES))
                        if not data:
                            raise ConnectionResetError
                        remaining_bytes -= len(data)
                        if is_receiving_piece:
                            self.bytes += len(data)
                            self.last_byte_at = time.monotonic()
                            self.last_byte_wall_ms = time.time_ns() // 1_000_000
                    if not is_receiving_piece:
                        await asyncio.sleep(RETRY_SECONDS)
            except OSError, asyncio.IncompleteReadError, ssl.SSLError:
                if is_receiving_piece:
                    self.cut += 1
                await asyncio.sleep(RETRY_SECONDS)
            finally:
                if writer is not None:
                    with contextlib.suppress(OSError, RuntimeError):
                        writer.transport.abort()
