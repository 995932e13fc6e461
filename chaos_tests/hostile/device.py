"""A device without a daemon: a key pair, a certificate, and direct use of the HTTP API and the peer protocol."""

from __future__ import annotations

import secrets
import ssl
import tempfile
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import aiohttp

from cluster.api import certificates
from cluster.api import types as t
from cluster.api.logins import Login
from cluster.client.client import TrackerClient
from peer.swarm.messages import swarm_path
from state_machine.commands import PublishVersion
from testkit.logins import log_in, make_login
from testkit.peers.piece_requester import WHOLE_PIECE
from testkit.peers.processes import PASSWORD


@dataclass(frozen=True)
class Seeder:
    """An honest peer, and a version that it serves."""

    peer_id: str
    url: str
    manifest_id: str
    pieces: int


class Device:
    """A fake device. After `register` or `sign_in_with_key`, `client` acts for the device."""

    client: TrackerClient
    login: Login
    _certificate_pem: str

    def __init__(self) -> None:
        self._key = certificates.new_key()
        self.peer_id = certificates.peer_id_from_key(self._key.public_key())
        self.csr_pem = certificates.make_peer_csr(self._key)

    async def register(self, client: TrackerClient, user: str) -> Self:
        self.login = make_login(self._key)
        return await self._certify(await log_in(client, user, PASSWORD, self.login))

    async def sign_in_with_key(self, client: TrackerClient, group: str, secret: str) -> Self:
        self.login = make_login(self._key, name="server", access_key=(group, secret))
        return await self._certify(client.with_login(self.login))

    async def _certify(self, client: TrackerClient) -> Self:
        self.client = client
        self._certificate_pem = (await client.put_peer(self.peer_id, self.csr_pem)).certificate_pem
        return self

    def tls(
        self,
        ca: Path,
        create: Callable[[Path, Path, Path], ssl.SSLContext] = certificates.peer_client_context,
    ) -> ssl.SSLContext:
        with tempfile.TemporaryDirectory() as folder:
            certificate, key = Path(folder, "peer.pem"), Path(folder, "peer.key")
            certificate.write_text(self._certificate_pem)
            key.write_bytes(certificates.key_pem(self._key))
            return create(ca, certificate, key)

    async def announce(
        self, group: str, versions: Iterable[tuple[str, str]], *, port: int = 9, is_in_replica: bool = False
    ) -> None:
        """Claim to have exactly these versions, given as (name, manifest id). Nothing listens on the default port."""
        updates = [
            t.SwarmUpdateBody(
                group=group, name=name, manifest_id=manifest_id, complete=True, is_in_replica=is_in_replica
            )
            for name, manifest_id in versions
        ]
        machine = self.peer_id.encode().hex()[:32]
        body = t.AnnounceBody(
            addresses=[f"https://127.0.0.1:{port}"], updates=updates, whole=True, machine=machine
        )
        await self.client.announce(self.peer_id, body)

    async def authorize(self, group: str, ca: Path) -> Credentials:
        token = (await self.client.issue_token(group, self.peer_id)).token
        return Credentials(self.peer_id, token, self.tls(ca))


@dataclass(frozen=True)
class Credentials:
    """What a device presents to other peers. It can keep presenting them after they are revoked."""

    peer_id: str
    token: str
    tls: ssl.SSLContext

    @property
    def headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.token}"}

    async def request_piece(self, http: aiohttp.ClientSession, seeder: Seeder) -> int:
        """Request the first piece, and return the HTTP status."""
        url = seeder.url + swarm_path(seeder.manifest_id, "pieces/0")
        async with http.post(
            url, data=WHOLE_PIECE, headers=self.headers, ssl=self.tls, server_hostname=seeder.peer_id
        ) as response:
            await response.read()
            return response.status


def invented_version(group: str, name: str, *, message: str = "") -> PublishVersion:
    """Return a version with a random manifest id, which no peer can serve."""
    return PublishVersion(
        group,
        name,
        kind="file",
        size_bytes=1,
        pieces=1,
        piece_bytes=256 << 10,
        manifest_id=secrets.token_hex(32),
        replace=True,
        message=message,
    )
