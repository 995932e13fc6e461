"""Peers with mutual TLS and three real tracker processes: certificates, stolen tokens, and revocations during a tracker
failure."""

from __future__ import annotations

import asyncio
import os
import ssl
from datetime import timedelta
from pathlib import Path

import aiohttp
import pytest

from cluster.api import certificates
from cluster.api.certificate_authority import PEER_DAYS, PeerAuthority, utc_now
from peer.home.saved_login import load_login
from state_machine import commands as c
from testkit.peers.piece_requester import WHOLE_PIECE, PieceRequester
from testkit.peers.tls_devices import TlsDevices
from testkit.waiting import until


async def test_a_stolen_token_is_rejected(tls_devices: TlsDevices, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(3 << 20))
    ada, ben, cleo = [await tls_devices.add(user) for user in ("ada", "ben", "cleo")]
    shared = await ada.share(source, "boats")
    report = await ben.get("boats/hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
    assert report.received_bytes == 3 << 20
    await cleo.get("boats/hull.bin", tmp_path / "cleos")
    url = f"https://{ada.address}/v2/swarms/{shared.manifest_id}/pieces/0"
    bens = await tls_devices.token(ben)
    async with aiohttp.ClientSession() as http:
        own, adas = tls_devices.client_context(ben), ada.peer_id
        async with http.post(
            url, data=WHOLE_PIECE, ssl=own, server_hostname=adas, headers={"Authorization": f"Bearer {bens}"}
        ) as answer:
            assert answer.status == 200
        stolen = tls_devices.client_context(cleo)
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
    async with aiohttp.ClientSession() as http:  # A connection without a certificate is rejected.
        strange = ssl.create_default_context()
        strange.check_hostname, strange.verify_mode = False, ssl.CERT_NONE
        with pytest.raises((aiohttp.ClientError, ConnectionError)):
            async with http.get(url, ssl=strange, headers={"Authorization": f"Bearer {bens}"}):
                pass


async def test_a_certificate_is_renewed_while_the_peer_serves(
    tls_devices: TlsDevices, tmp_path: Path
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(12 << 20))
    ada, ben = await tls_devices.add("ada", up_bytes_per_second=4 << 20), await tls_devices.add("ben")
    await ada.share(source, "boats")
    getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there"))
    await ada.until_transfers(lambda rows: rows[0].uploaded_bytes)
    identity = ada.internals.session.identity
    folder = tls_devices.trackers.nodes["n1"].config.folder
    authority = PeerAuthority.load(folder.peer_authority, folder.peer_authority_key)
    long_ago = utc_now() - timedelta(days=PEER_DAYS * 0.9)
    await identity.set_certificate(
        authority.certify(identity.certificate_request(), identity.peer_id, now=long_ago)
    )
    assert identity.renewal_in_seconds() == 0
    # New connections soon get the new certificate, and the running download continues.
    host, _, port = ada.address.rpartition(":")
    shown = None
    async with asyncio.timeout(20):
        while shown is None or shown.not_valid_before_utc < long_ago + timedelta(days=PEER_DAYS * 0.5):
            tls = tls_devices.client_context(ben)
            _, writer = await asyncio.open_connection(
                host, int(port), ssl=tls, server_hostname=identity.peer_id
            )
            shown = certificates.remote_certificate(writer.get_extra_info("ssl_object"))
            writer.transport.abort()
            await asyncio.sleep(0.05)
    assert identity.renewal_in_seconds() > 0
    await getting
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_a_revocation_reaches_a_seeder_whose_tracker_has_failed(
    tls_devices: TlsDevices, tmp_path: Path
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(40 << 20))
    leader = await tls_devices.trackers.leader()
    # This is the seeder's tracker.
    near = next(node for node in sorted(tls_devices.trackers.nodes) if node != leader)
    process = tls_devices.trackers.nodes[near].process
    assert process is not None
    ada = await tls_devices.add("ada", first=near, up_bytes_per_second=4 << 20)
    shared = await ada.share(source, "boats")
    others = {"none": "ben", "paused": "cleo", "killed": "dora"}
    members = {user: await tls_devices.add(user, first=leader) for user in others.values()}
    kicker = tls_devices.trackers.client(leader).with_login(load_login(ada.home))
    for trouble, user in others.items():
        other = members[user]
        token = await tls_devices.token(other, leader)
        asker = PieceRequester(
            ada.address,
            shared.manifest_id,
            shared.pieces,
            lambda token=token: token,  # type: ignore[misc]
            tls_devices.client_context(other),
            peer_id=ada.peer_id,
        )
        await until(lambda asker=asker: asker.bytes > 1 << 20)
        if trouble == "paused":  # The tracker is frozen at the time of the revocation.
            process.pause()
        elif trouble == "killed":
            process.kill()
        await kicker.send(c.RemoveMember("boats", user))
        await until(lambda asker=asker: asker.last_status == 403, what=f"a rejection, with trouble {trouble}")
        await asker.stop()
        if trouble == "paused":
            process.resume()
