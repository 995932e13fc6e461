"""Peers with mutual TLS and three real tracker processes: certificates, stolen tokens, and revocations during a tracker
failure."""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

import aiohttp
import pytest

from cluster.api import certificates
from cluster.api.certificate_authority import PEER_DAYS, PeerAuthority, utc_now
from peer.settings import PeerSettings
from testkit.peers.piece_requester import WHOLE_PIECE, PieceRequester
from testkit.peers.sessions import Session, get, open_session, share
from testkit.trackers.in_memory import PASSWORD
from testkit.trackers.processes import Trackers
from testkit.waiting import until


class Cluster:
    def __init__(self, trackers: Trackers, folder: Path) -> None:
        self.trackers = trackers
        self.folder = folder
        self.sessions: dict[str, Session] = {}

    async def peer(self, user: str, *, first: str = "n1", up: int = 0) -> Session:
        """A signed-in member of `boats` that prefers one tracker."""
        order = sorted(self.trackers.nodes, key=lambda node: (node != first, node))
        settings = PeerSettings(
            home=self.folder / user, trackers=tuple(self.trackers.nodes[node].url for node in order), ca=self.trackers.ca,
            listen="127.0.0.1:0", up_bytes_per_second=up,
        )  # fmt: skip
        session = await open_session(settings)
        assert isinstance(session, Session)
        self.sessions[user] = session
        await session.register(user, PASSWORD)
        await session.login(user, PASSWORD)
        client = self.trackers.client().as_session(self.token(user))
        if user == "ada":
            await client.create_group("boats")
        else:
            await client.request_join("boats")
            await self.trackers.client().as_session(self.token("ada")).accept_request("boats", user)
        return session

    def token(self, user: str) -> str:
        sign_in = self.sessions[user].identity.sign_in
        assert sign_in is not None
        return sign_in.session


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    trackers = Trackers(tmp_path / "trackers")
    made = Cluster(trackers, tmp_path)
    try:
        await trackers.start()
        yield made
    finally:
        for session in made.sessions.values():
            await asyncio.wait_for(session.close(), 20)
        await trackers.close()


async def test_a_stolen_token_is_refused(cluster: Cluster, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(3 << 20))
    ada, ben, cleo = await cluster.peer("ada"), await cluster.peer("ben"), await cluster.peer("cleo")
    shared = await share(ada, source)
    report = await get(ben, "hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
    assert report.received_bytes == 3 << 20
    await get(cleo, "hull.bin", tmp_path / "cleos")
    url = f"https://{ada.listen_address}/v2/swarms/{shared.manifest_id}/pieces/0"
    engine = ben.engine
    assert engine is not None
    bens = engine.agent.credentials.token("boats")
    async with aiohttp.ClientSession() as http:
        own, adas = ben.identity.client_context(), ada.identity.peer_id
        async with http.post(
            url, data=WHOLE_PIECE, ssl=own, server_hostname=adas, headers={"Authorization": f"Bearer {bens}"}
        ) as answer:
            assert answer.status == 200
        stolen = cleo.identity.client_context()
        async with http.post(
            url,
            data=WHOLE_PIECE,
            ssl=stolen,
            server_hostname=adas,
            headers={"Authorization": f"Bearer {bens}"},
        ) as answer:
            assert answer.status == 403
        # The client does not send its token to another peer.
        with pytest.raises(aiohttp.ClientConnectorCertificateError):
            async with http.get(url, ssl=own, server_hostname="x" * 52):
                pass
    async with aiohttp.ClientSession() as http:  # without a certificate, the connection is refused
        strange = ssl.create_default_context()
        strange.check_hostname, strange.verify_mode = False, ssl.CERT_NONE
        with pytest.raises((aiohttp.ClientError, ConnectionError)):
            async with http.get(url, ssl=strange, headers={"Authorization": f"Bearer {bens}"}):
                pass


async def test_a_certificate_is_renewed_while_the_peer_serves(cluster: Cluster, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(12 << 20))
    ada, ben = await cluster.peer("ada", up=4 << 20), await cluster.peer("ben")
    await share(ada, source)
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there"))
    await until(lambda: ada.engine is not None and len(ada.engine.server.uploads))
    identity = ada.identity
    folder = cluster.trackers.nodes["n1"].config.folder
    authority = PeerAuthority.load(folder.peer_authority, folder.peer_authority_key)
    long_ago = utc_now() - timedelta(days=PEER_DAYS * 0.9)
    await identity.set_certificate(
        authority.certify(identity.certificate_request(), identity.peer_id, now=long_ago).pem
    )
    assert identity.renewal_in_seconds() == 0
    # New connections soon get the new certificate, and the running download continues.
    host, _, port = ada.listen_address.rpartition(":")
    shown = None
    async with asyncio.timeout(20):
        while shown is None or shown.not_valid_before_utc < long_ago + timedelta(days=PEER_DAYS * 0.5):
            tls = ben.identity.client_context()
            _, writer = await asyncio.open_connection(
                host, int(port), ssl=tls, server_hostname=identity.peer_id
            )
            shown = certificates.certificate_of(writer.get_extra_info("ssl_object"))
            writer.transport.abort()
            await asyncio.sleep(0.05)
    assert identity.renewal_in_seconds() > 0
    await getting
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_a_revocation_reaches_a_seeder_whose_tracker_has_failed(
    cluster: Cluster, tmp_path: Path
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(40 << 20))
    leader = await cluster.trackers.leader()
    near = next(node for node in sorted(cluster.trackers.nodes) if node != leader)  # the seeder's tracker
    process = cluster.trackers.nodes[near].process
    assert process is not None
    ada = await cluster.peer("ada", first=near, up=4 << 20)
    shared = await share(ada, source)
    others = {"none": "ben", "paused": "cleo", "killed": "dora"}
    for user in others.values():
        await cluster.peer(user, first=leader)
    kicker = cluster.trackers.client(leader).as_session(cluster.token("ada"))
    for trouble, user in others.items():
        other = cluster.sessions[user]
        engine = await other.start_engine()
        token = await engine.agent.ensure_token("boats")
        asker = PieceRequester(
            ada.listen_address,
            shared.manifest_id,
            shared.pieces,
            lambda token=token: token,  # type: ignore[misc]
            other.identity.client_context(),
            peer_id=ada.identity.peer_id,
        )
        await until(lambda asker=asker: asker.bytes > 1 << 20)
        if trouble == "paused":  # the tracker stands still when the right is withdrawn
            process.pause()
        elif trouble == "killed":
            process.kill()
        await kicker.kick_member("boats", user)
        await until(lambda asker=asker: asker.last_status == 403, what=f"a refusal, with trouble {trouble}")
        await asker.stop()
        if trouble == "paused":
            process.resume()
