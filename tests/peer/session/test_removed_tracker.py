"""The disk of a removed tracker can impersonate it to devices that are offline, but gains no access from them."""

from __future__ import annotations

import ssl
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

import aiohttp
import pytest
from aiohttp import web
from cryptography import x509
from msgspec.structs import replace

from cluster.api import certificates
from cluster.api import types as t
from cluster.api.certificate_authority import CLIENT, certificate_to_pem
from cluster.api.invite_links import hash_secret, new_secret
from cluster.api.logins import PUBLIC_CA
from cluster.client.ca_rotation import rotate_ca
from cluster.client.errors import TrackerError, Unavailable
from cluster.node.certificates.authority import https_context
from peer.home.saved_login import load_login
from state_machine.commands import PutTrackerOffer
from state_machine.schema.names import ANY_KEY
from testkit.logins import make_login
from testkit.peers.devices import GROUP, Device
from testkit.peers.tls_devices import PASSWORD, TlsDevices
from testkit.waiting import until
from trimaran.errors import DeniedError


class Received(NamedTuple):
    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    certificate: bytes


class Impostor:
    """Records requests. It first plays a tracker without a quorum, and then one that rejects every login."""

    def __init__(self) -> None:
        self.received: list[Received] = []
        self.problem = {"status": 503, "code": "unavailable"}

    async def respond(self, request: web.BaseRequest) -> web.Response:
        der = certificates.remote_certificate_der(request.get_extra_info("ssl_object"))
        self.received.append(
            Received(request.method, request.path_qs, dict(request.headers), await request.read(), der)
        )
        return web.json_response(
            self.problem | {"type": "-", "title": "-", "detail": "-", "outcome": "definite", "node": "n3"},
            status=int(self.problem["status"]),
            content_type="application/problem+json",
        )


def with_copied_claims(der: bytes, ca: Path | None, file: Path) -> ssl.SSLContext:
    """Return a context whose certificate has the claims of a received one, for a key that the thief has."""
    names = x509.load_der_x509_certificate(der).extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    key = certificates.new_key()
    copy = PUBLIC_CA.issue(key.public_key(), "x", names=list(names.value), usages=[CLIENT], days=1, now=None)
    file.write_bytes(certificates.key_pem(key) + certificate_to_pem(copy).encode())
    return certificates.tracker_context(ca, (file, file))


@pytest.mark.slow
async def test_nothing_that_an_impostor_receives_works_at_the_cluster(
    tls_devices: TlsDevices, tmp_path: Path
) -> None:
    trackers, stolen = tls_devices.trackers, tls_devices.trackers.nodes["n3"].config
    (old_ca := tmp_path / "old-ca.pem").write_bytes(stolen.folder.ca.read_bytes())
    ada = await tls_devices.add("ada", ca=old_ca)
    await ada.share(Path(__file__))
    key = str((await ada.call(lambda client: client.keys.create(GROUP, "fleet"))).key)
    server = Device(replace(ada.settings, home=tmp_path / "server"), ANY_KEY, key, "server")
    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.stop)
        await server.start()
        for device in (ada, server):
            await device.stop()
        await trackers.terminate("n3")
        operator = trackers.client("n1", "n2", operator=True)
        await operator.remove_node("n3")
        await rotate_ca(operator, lambda note: None, is_planned=True)

        impostor = Impostor()
        runner = web.ServerRunner(web.Server(impostor.respond), shutdown_timeout=0.1)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        tls = https_context(stolen.folder.ca, stolen.folder.certificate, stolen.folder.key)
        await web.TCPSite(runner, stolen.http_listen.host, stolen.http_listen.port, ssl_context=tls).start()
        for device in (ada, server):
            (device.home / "cluster.json").rename(device.home / "other-trackers")  # They are unreachable.
            impostor.problem, seen = {"status": 503, "code": "unavailable"}, len(impostor.received)
            await device.start(trackers=(stolen.http,))
            await until(lambda seen=seen: any(sent.method == "PUT" for sent in impostor.received[seen:]))
            impostor.problem = {"status": 401, "code": "unauthenticated", "field": "kid"}
            await until(lambda device=device: device.internals.engine.agent.credentials.login_error)
            await device.stop()
            with pytest.raises(DeniedError):  # A restart does not log in again either.
                await device.call_stopped(lambda client: client.start())
            (device.home / "other-trackers").rename(device.home / "cluster.json")

        assert len({sent.certificate for sent in impostor.received} - {b""}) == 2
        assert not [secret for secret in (PASSWORD, key.split("/")[-2]) if secret in repr(impostor.received)]
        http = await stack.enter_async_context(aiohttp.ClientSession())
        for sent in {sent[:2] + sent[4:]: sent for sent in impostor.received}.values():
            if sent.path == "/v1/status":
                continue
            anonymous = certificates.tracker_context(trackers.ca)
            for context in (
                anonymous,
                with_copied_claims(sent.certificate, trackers.ca, tmp_path / "copy.pem"),
            ):
                async with http.request(
                    sent.method,
                    trackers.urls[0] + sent.path,
                    headers=sent.headers,
                    data=sent.body,
                    ssl=context,
                ) as response:
                    assert response.status == 401, sent.path

        # The devices still work once they reach the cluster.
        for device in (ada, server):
            await device.start(trackers=tuple(trackers.urls[:2]))
            await tls_devices.token(device, "n1")

    # The thief has the old CA's key, so only pinned node keys keep the new one from an impostor.
    pinned, nodes = trackers.client("n1"), (await operator.list_nodes()).nodes
    await pinned.pin([node.key_fingerprint for node in nodes if node.id == "n1"])
    assert (await pinned.status()).node == "n1"
    with pytest.raises(Unavailable, match="certificate"):
        await pinned.status(at=trackers.nodes["n2"].url)


async def test_only_the_requesting_device_redeems_an_approved_tracker_request(
    tls_devices: TlsDevices, tmp_path: Path
) -> None:
    """An impostor can claim that the request was approved, and thereby receive its secret."""
    ada, secret = await tls_devices.add("ada"), new_secret()
    await ada.internals.host.write(PutTrackerOffer(GROUP, ada.peer_id, hash_secret(secret)))
    operator, client = tls_devices.trackers.client("n1", operator=True), tls_devices.trackers.client("n1")
    await operator.create_cluster_invite(t.TrackerGrantBody(peer_id=ada.peer_id), hash_secret(secret), 600)
    csr, peer_csr = (certificates.make_csr(certificates.new_key(), "n4") for _ in range(2))
    body = t.JoinBody(
        id="n4",
        secret=secret,
        http="https://127.0.0.1:9",
        raft="127.0.0.1:10",
        csr_pem=csr,
        peer_ca_csr_pem=peer_csr,
    )
    for login, code in ((None, "unauthenticated"), (make_login(), "denied")):
        with pytest.raises(TrackerError) as rejected:
            await client.with_login(login).join_node(body)
        assert rejected.value.code == code
    assert (await client.with_login(load_login(ada.home)).join_node(body)).ca_key_pem
