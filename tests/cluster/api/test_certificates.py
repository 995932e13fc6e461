"""Certificate issuance and authentication, tested with real TLS handshakes."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import stat
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock, PropertyMock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519

from cluster.api import certificates as certs
from cluster.api.certificate_authority import (
    CLIENT,
    NODE_DAYS,
    SERVER,
    PeerAuthority,
    certificate_to_pem,
    root_certificate,
    utc_now,
)
from cluster.api.certificates import CertificateError
from cluster.client.trusted_ca import TrustedCa
from cluster.node.certificates import authority as tls
from cluster.node.certificates.authority import ClusterAuthority
from trimaran.system.durable_files import write_durably

HANDSHAKE_ERRORS = (ssl.SSLError, ConnectionError, asyncio.IncompleteReadError, OSError)


class Files:
    """A cluster's keys and certificates on disk."""

    def __init__(self, folder: Path, cluster_id: str = "c1") -> None:
        self.folder = folder
        self.ca = folder / "ca.pem"
        self.authority = ClusterAuthority.make(cluster_id)
        self.authority.save(self.ca, folder / "ca.key")
        key = certs.new_key()
        self.peer_authority = PeerAuthority(
            certs.parse_certificate(self.authority.issue_peer_authority(certs.make_csr(key, "x"), "n1")),
            key,
        )

    def put(self, name: str, pem: str, key: object) -> tuple[Path, Path]:
        write_durably(self.folder / f"{name}.pem", pem.encode())
        write_durably(self.folder / f"{name}.key", certs.key_pem(key), mode=0o600)  # type: ignore[arg-type]
        return self.folder / f"{name}.pem", self.folder / f"{name}.key"

    def node(self, node_id: str, hosts: list[str]) -> tuple[Path, Path]:
        key = certs.new_key()
        return self.put(node_id, self.authority.issue_node(certs.make_csr(key, "?"), node_id, hosts), key)

    def operator(self, name: str) -> tuple[Path, Path]:
        key = certs.new_key()
        return self.put(f"op-{name}", self.authority.issue_operator(certs.make_csr(key, "?"), name), key)

    def peer(self) -> tuple[str, tuple[Path, Path]]:
        key = certs.new_key()
        peer_id = certs.peer_id_from_key(key.public_key())
        return peer_id, self.put(
            peer_id[:8], self.peer_authority.certify(certs.make_peer_csr(key), peer_id), key
        )


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files(tmp_path)


async def meet(
    server: ssl.SSLContext, client: ssl.SSLContext, hostname: str = "localhost"
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Do a handshake over a real socket and send a byte each way. Return the (server, client) views."""
    arrived: asyncio.Future[ssl.SSLObject] = asyncio.get_running_loop().create_future()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await reader.readexactly(1)
            writer.write(b"y")
            await writer.drain()
            if not arrived.done():
                arrived.set_result(writer.get_extra_info("ssl_object"))
        except HANDSHAKE_ERRORS:
            pass
        finally:
            writer.close()

    listener = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=server)
    async with listener:
        port = listener.sockets[0].getsockname()[1]
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=client, server_hostname=hostname
        )
        try:
            writer.write(b"x")
            await asyncio.wait_for(reader.readexactly(1), 30)
            return await asyncio.wait_for(arrived, 30), writer.get_extra_info("ssl_object")
        finally:
            writer.close()


async def test_users_need_the_right_ca_and_host(files: Files, tmp_path: Path) -> None:
    server = tls.https_context(files.ca, *files.node("n1", ["localhost", "127.0.0.1"]))
    await meet(server, certs.tracker_context(files.ca))
    await meet(server, certs.tracker_context(files.ca), hostname="127.0.0.1")
    with pytest.raises(ssl.SSLCertVerificationError):
        await meet(server, certs.tracker_context(files.ca), hostname="elsewhere.example")
    with pytest.raises(ssl.SSLCertVerificationError):
        await meet(server, certs.tracker_context(Files(tmp_path / "other").ca))
    with pytest.raises(ssl.SSLCertVerificationError):
        await meet(server, certs.tracker_context(None))


async def test_client_accepts_a_node_certificate_at_any_address(files: Files, tmp_path: Path) -> None:
    client = TrustedCa(files.ca, None)
    await meet(tls.https_context(files.ca, *files.node("n1", ["localhost"])), client, hostname="10.9.0.77")

    key = certs.new_key()
    role = [x509.UniformResourceIdentifier(certs.NODE_URI + "n1")]
    forged = files.peer_authority.issue(
        key.public_key(), "n1", names=role, usages=(SERVER,), days=1, now=utc_now()
    )
    for pair in (
        files.peer()[1],
        files.operator("ada"),
        files.put("forged", certificate_to_pem(forged) + files.peer_authority.pem, key),
        Files(tmp_path / "other").node("n1", ["localhost"]),
    ):
        posing = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        posing.load_cert_chain(*pair)
        with pytest.raises(ssl.SSLCertVerificationError):
            await meet(posing, client)


async def test_foreign_ca_requires_a_matching_host_name(files: Files) -> None:
    """A foreign CA, such as a load balancer's, could put any role into an unrelated certificate."""
    key, now = certs.new_key(), utc_now()
    company = ClusterAuthority(root_certificate("Company", key, now - timedelta(1), now + timedelta(1)), key)
    files.ca.write_text(files.authority.pem + company.pem)
    files.authority = company
    server = tls.https_context(files.ca, *files.node("n1", ["trackers.example"]))
    await meet(server, TrustedCa(files.ca, None), hostname="trackers.example")
    with pytest.raises(ssl.SSLCertVerificationError):
        await meet(server, TrustedCa(files.ca, None), hostname="elsewhere.example")


async def test_operator_is_identified_by_client_certificate(files: Files) -> None:
    server = tls.https_context(files.ca, *files.node("n1", ["localhost"]))
    ca = files.authority.certificate
    seen, _ = await meet(server, certs.tracker_context(files.ca))
    assert tls.identify_client(seen, certs.OPERATOR_URI, [ca]) is None
    seen, _ = await meet(server, certs.tracker_context(files.ca, files.operator("ada")))
    operator = tls.identify_client(seen, certs.OPERATOR_URI, [ca])
    assert operator is not None
    assert operator.name == "ada"
    assert certs.remote_peer_id(seen) is None
    for other in (files.node("n2", ["localhost"]), files.peer()[1]):
        seen, _ = await meet(server, certs.tracker_context(files.ca, other))
        assert tls.identify_client(seen, certs.OPERATOR_URI, [ca]) is None


async def test_peer_ca_cannot_certify_operators_nodes_or_hosts(files: Files) -> None:
    """A stolen intermediate CA must not grant any further access."""
    key, ca = certs.new_key(), files.authority.certificate
    server = tls.https_context(files.ca, *files.node("n1", ["localhost"]))
    for uri in (certs.OPERATOR_URI + "eve", certs.NODE_URI + "n1"):
        forged = files.peer_authority.issue(
            key.public_key(),
            "eve",
            names=[x509.UniformResourceIdentifier(uri)],
            usages=(SERVER, CLIENT),
            days=1,
            now=utc_now(),
        )
        pair = files.put("forged", certificate_to_pem(forged) + files.peer_authority.pem, key)
        seen, _ = await meet(server, certs.tracker_context(files.ca, pair))
        assert tls.identify_client(seen, certs.OPERATOR_URI, [ca]) is None
        certificate = certs.remote_certificate(seen)
        assert certificate is not None
        assert not tls.issued_by(certificate, ca), "so it is no node's"
    for name in (x509.DNSName("localhost"), x509.IPAddress(__import__("ipaddress").ip_address("127.0.0.1"))):
        forged = files.peer_authority.issue(
            key.public_key(), "eve", names=[name], usages=(SERVER,), days=1, now=utc_now()
        )
        pair = files.put("posing", certificate_to_pem(forged) + files.peer_authority.pem, key)
        posing = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        posing.load_cert_chain(*map(str, pair))
        with pytest.raises(ssl.SSLCertVerificationError):
            await meet(posing, certs.tracker_context(files.ca), hostname=str(name.value))


async def test_ca_cannot_assign_a_peer_id_to_another_key(files: Files) -> None:
    victim, _ = files.peer()
    key = certs.new_key()
    forged = files.peer_authority.issue(
        key.public_key(),
        victim,
        names=[x509.UniformResourceIdentifier(certs.PEER_URI + victim)],
        usages=(SERVER, CLIENT),
        days=1,
        now=utc_now(),
    )
    pair = files.put("forged", certificate_to_pem(forged) + files.peer_authority.pem, key)
    me, mine = files.peer()
    seen, _ = await meet(
        certs.peer_server_context(files.ca, *mine), certs.peer_client_context(files.ca, *pair), hostname=me
    )
    assert certs.remote_peer_id(seen) is None


def test_connection_corrupted_after_the_handshake_has_no_identity(files: Files) -> None:
    one, one_files = files.peer()
    two, two_files = files.peer()
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = certs.peer_server_context(files.ca, *one_files).wrap_bio(to_server, to_client, server_side=True)
    client = certs.peer_client_context(files.ca, *two_files).wrap_bio(
        to_client, to_server, server_hostname=one
    )
    unfinished = [client, server]
    while unfinished:
        for side in list(unfinished):
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
                unfinished.remove(side)
    assert (certs.remote_peer_id(server), certs.remote_peer_id(client)) == (two, one)
    to_server.write(b"these are no records of TLS")
    with pytest.raises(ssl.SSLError):
        server.read()
    assert certs.remote_peer_id(server) is None


async def test_peers_authenticate_each_other(files: Files, tmp_path: Path) -> None:
    one, one_files = files.peer()
    two, two_files = files.peer()
    assert len(one) == 52
    seen, shown = await meet(
        certs.peer_server_context(files.ca, *one_files),
        certs.peer_client_context(files.ca, *two_files),
        hostname=one,
    )
    assert (certs.remote_peer_id(seen), certs.remote_peer_id(shown)) == (two, one)
    other = Files(tmp_path / "other", "c2")
    with pytest.raises(HANDSHAKE_ERRORS):
        await meet(
            certs.peer_server_context(files.ca, *one_files),
            certs.peer_client_context(other.ca, *other.peer()[1]),
            hostname=one,
        )
    with pytest.raises(ssl.SSLCertVerificationError):
        await meet(
            certs.peer_server_context(files.ca, *one_files),
            certs.peer_client_context(files.ca, *two_files),
            hostname=two,
        )
    with pytest.raises(HANDSHAKE_ERRORS):
        await meet(certs.peer_server_context(files.ca, *one_files), certs.tracker_context(files.ca))


async def test_nodes_authenticate_each_other(files: Files) -> None:
    one, two = files.node("n1", ["localhost"]), files.node("n2", ["localhost"])
    seen, shown = await meet(
        certs.mutual_context(ssl.PROTOCOL_TLS_SERVER, files.ca, *one),
        certs.mutual_context(ssl.PROTOCOL_TLS_CLIENT, files.ca, *two),
    )
    ca = files.authority.certificate
    fingerprint = certs.key_fingerprint(certs.load_key(two[1]).public_key())
    certificates = [certs.remote_certificate(end) for end in (seen, shown)]
    assert [certs.identity_in_certificate(c, certs.NODE_URI) for c in certificates if c is not None] == [
        "n2",
        "n1",
    ]
    assert certificates[0] is not None
    assert certs.key_fingerprint(certificates[0].public_key()) == fingerprint
    assert tls.issued_by(certificates[0], ca)
    # A peer's certificate is from the same cluster, but must not pass as a node's.
    seen, _ = await meet(
        certs.mutual_context(ssl.PROTOCOL_TLS_SERVER, files.ca, *one),
        certs.mutual_context(ssl.PROTOCOL_TLS_CLIENT, files.ca, *files.peer()[1]),
    )
    certificate = certs.remote_certificate(seen)
    assert certificate is not None
    assert not tls.issued_by(certificate, ca)


async def test_expired_certificate_is_rejected_and_renewal_applies_immediately(files: Files) -> None:
    key = certs.new_key()
    request = certs.make_csr(key, "?")
    long_ago = utc_now() - timedelta(days=NODE_DAYS + 1)
    authority = ClusterAuthority.make("old", now=long_ago)
    authority.save(files.ca, files.folder / "ca.key")
    old = authority.issue_node(request, "n1", ["localhost"], now=long_ago)
    server = tls.https_context(files.ca, *files.put("n1", old, key))
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        await meet(server, certs.tracker_context(files.ca))
    certs.load_chain(server, *files.put("n1", authority.issue_node(request, "n1", ["localhost"]), key))
    await meet(server, certs.tracker_context(files.ca))


def test_renewal_is_due_after_two_thirds(files: Files) -> None:
    key, now = certs.new_key(), utc_now()
    pem = files.authority.issue_node(certs.make_csr(key, "?"), "n1", ["h"], now=now)
    certificate = certs.parse_certificate(pem)
    assert not tls.renewal_due(certificate, now + timedelta(days=NODE_DAYS * 0.6))
    assert tls.renewal_due(certificate, now + timedelta(days=NODE_DAYS * 0.7))


def test_certificate_never_outlives_its_issuer(files: Files) -> None:
    late = files.authority.certificate.not_valid_after_utc
    key = certs.new_key()
    pem = files.authority.issue_operator(certs.make_csr(key, "?"), "o", now=late - timedelta(days=1))
    assert certs.parse_certificate(pem).not_valid_after_utc == late
    with pytest.raises(CertificateError, match="expired"):
        files.authority.issue_operator(certs.make_csr(key, "?"), "o", now=late + timedelta(days=1))


def test_a_peer_is_certified_for_its_own_key_only(files: Files) -> None:
    mine, other = certs.new_key(), certs.new_key()
    with pytest.raises(CertificateError, match="another peer"):
        files.peer_authority.certify(certs.make_peer_csr(mine), certs.peer_id_from_key(other.public_key()))
    for nonsense in (
        "",
        "x",
        "-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n",
    ):
        with pytest.raises(CertificateError):
            files.peer_authority.certify(nonsense, certs.peer_id_from_key(mine.public_key()))


def test_csr_must_be_self_signed_with_a_p256_key() -> None:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec, rsa

    for key in (rsa.generate_private_key(65537, 2048), ec.generate_private_key(ec.SECP384R1())):
        request = (
            x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
        )
        with pytest.raises(CertificateError):
            certs.verify_csr(request.public_bytes(serialization.Encoding.PEM).decode())
    good = x509.load_pem_x509_csr(certs.make_csr(certs.new_key(), "x").encode())
    der = bytearray(good.public_bytes(serialization.Encoding.DER))
    der[-1] ^= 1
    with pytest.raises((CertificateError, ValueError)):
        tampered = x509.load_der_x509_csr(bytes(der))
        certs.verify_csr(tampered.public_bytes(serialization.Encoding.PEM).decode())


def test_private_keys_are_readable_only_by_their_owner(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "node.key"
    key = certs.load_or_make_key(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert certs.spki(certs.load_or_make_key(path).public_key()) == certs.spki(key.public_key())
    assert [file.name for file in path.parent.iterdir()] == ["node.key"]
    path.write_text("garbage")
    with pytest.raises(CertificateError, match=r"node\.key"):
        certs.load_key(path)


def test_common_name_is_not_accepted_as_a_host_name() -> None:
    """The name constraints of a node's peer authority do not cover common names."""
    assert not certs.tracker_context(None).hostname_checks_common_name


@pytest.mark.parametrize(
    ("key", "verifications"),
    [
        (ed25519.Ed25519PrivateKey.generate(), 0),
        (ec.generate_private_key(ec.SECP521R1()), 0),
        (certs.new_key(), 1),
    ],
    ids=["Ed25519", "P-521", "P-256"],
)
def test_the_signature_of_a_request_is_verified_only_for_the_expected_key_type(
    monkeypatch: pytest.MonkeyPatch, key: ec.EllipticCurvePrivateKey, verifications: int
) -> None:
    """The sender chooses the key, and so could make the verification arbitrarily slow."""
    request, is_signature_valid = Mock(public_key=key.public_key), PropertyMock(return_value=False)
    type(request).is_signature_valid = is_signature_valid
    monkeypatch.setattr(x509, "load_pem_x509_csr", lambda _: request)
    with pytest.raises(CertificateError):
        certs.verify_csr("")
    assert is_signature_valid.call_count == verifications


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_certificates_and_keys_from_windows_are_read(tmp_path: Path, encoding: str) -> None:
    files = Files(tmp_path)
    certificate, key = files.operator("ana")
    for path in (files.ca, certificate, key):
        path.write_bytes(path.read_text().replace("\n", "\r\n").encode(encoding))
    assert len(certs.tracker_context(files.ca, (certificate, key)).get_ca_certs()) == 1
    assert len(certs.peer_server_context(files.ca, certificate, key).get_ca_certs()) == 1
    assert certs.load_certificate(certificate).public_key() == certs.load_key(key).public_key()
