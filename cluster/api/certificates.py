"""Helpers for keys, certificate signing requests (CSRs), certificate identities and TLS contexts.

A certificate identifies its holder by a URI in the subject alternative name: `trimaran:node:<id>`,
`trimaran:operator:<name>` or `trimaran:peer:<peer_id>`. A peer id is the SHA-256 of the key's
SubjectPublicKeyInfo in base32 (RFC 4648, lower case, no padding). Because the id is derived from the key, not
even a CA can assign one peer's id to another key.
"""

from __future__ import annotations

import base64
import hashlib
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Protocol, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.x509.oid import NameOID

from trimaran.system.durable_files import write_durably
from trimaran.system.temporary_files import temporary_directory
from trimaran.text_files import NotTextError, decode_text, read_text_file

CA_NAME = "Trimaran cluster "  # The prefix of a cluster CA's common name. The cluster id follows.
NODE_URI = "trimaran:node:"
OPERATOR_URI = "trimaran:operator:"
PEER_URI = "trimaran:peer:"
_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
DATE_ERRORS = (9, 10)  # OpenSSL verify codes for "not yet valid" and "expired".


class CertificateError(Exception):
    """A key, certificate or CSR is invalid or unreadable."""


class SSLInfo(Protocol):
    """The part of `ssl.SSLObject` and `ssl.SSLSocket` that gives access to the remote certificate."""

    def getpeercert(self, binary_form: bool = ...) -> object: ...


def new_key() -> ec.EllipticCurvePrivateKey:
    """Create an EC key on the curve P-256."""
    return ec.generate_private_key(ec.SECP256R1())


def derive_key(seed: bytes) -> ec.EllipticCurvePrivateKey:
    """Derive a P-256 key from 48 random bytes, which make the modulo bias negligible (FIPS 186-5, A.2.1)."""
    return ec.derive_private_key(int.from_bytes(seed) % (_P256_ORDER - 1) + 1, ec.SECP256R1())


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def parse_key(data: bytes, where: str) -> ec.EllipticCurvePrivateKey:
    """Parse an unencrypted EC private key in PEM. Raises `CertificateError`; `where` names the source in it."""
    try:
        key = serialization.load_pem_private_key(data, password=None)
    except (ValueError, TypeError) as error:
        raise CertificateError(f"{where} does not contain a private key: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CertificateError(f"{where} does not contain an EC key")
    return key


def read_file(path: Path, what: str) -> bytes:
    """Return the text of a PEM file as UTF-8. Raises `CertificateError`; `what` names the content in it."""
    try:
        return read_text_file(path).encode()
    except (OSError, NotTextError) as error:
        raise CertificateError(f"cannot read the {what} {path}: {_reason(error)}") from error


@contextmanager
def _for_openssl(path: Path) -> Iterator[str]:
    """Yield the name of a PEM file in UTF-8, which OpenSSL needs. Raises `OSError` and `NotTextError`.

    A file in another encoding gets a temporary copy, which only this user can read.
    """
    data = path.read_bytes()
    pem = decode_text(data).encode()
    if pem == data or (directory := temporary_directory()) is None:
        yield str(path)
        return
    with tempfile.NamedTemporaryFile(dir=directory, delete_on_close=False) as copy:
        copy.write(pem)
        copy.close()
        yield copy.name


def load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    return parse_key(read_file(path, "private key"), str(path))


def load_or_make_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Load the key at `path`. If the file does not exist, generate a key and save it with mode 0600."""
    if path.exists():
        return load_key(path)
    key = new_key()
    write_durably(path, key_pem(key), mode=0o600)
    return key


def spki(public_key: PublicKeyTypes) -> bytes:
    """Return the key's SubjectPublicKeyInfo in DER."""
    return public_key.public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )


def key_fingerprint(public_key: PublicKeyTypes) -> str:
    """Return the hex SHA-256 of the SubjectPublicKeyInfo, which identifies a node's key in the membership."""
    return hashlib.sha256(spki(public_key)).hexdigest()


def peer_id_from_key(public_key: PublicKeyTypes) -> str:
    digest = hashlib.sha256(spki(public_key)).digest()
    return base64.b32encode(digest).decode().rstrip("=").lower()


def x509_name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:64])])


def make_csr(key: ec.EllipticCurvePrivateKey, common_name: str) -> str:
    """Return a CSR in PEM. The CSR only proves possession of the key; CAs ignore its common name."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509_name(common_name))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def make_peer_csr(key: ec.EllipticCurvePrivateKey) -> str:
    return make_csr(key, peer_id_from_key(key.public_key()))


def verify_csr(request_pem: str) -> ec.EllipticCurvePublicKey:
    """Verify a CSR's signature and return its P-256 public key. Raises `CertificateError`."""
    try:
        request = x509.load_pem_x509_csr(request_pem.encode())
        key = request.public_key()
    except (ValueError, TypeError, InvalidSignature) as error:
        raise CertificateError("this is not a certificate request in PEM") from error
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise CertificateError("the certificate request is not for an EC key")
    if not isinstance(key.curve, ec.SECP256R1):
        raise CertificateError("the certificate request's key is not on the curve P-256")
    # The signature is checked last, because an attacker could choose a key type that is slow to verify.
    if not request.is_signature_valid:
        raise CertificateError("the certificate request is not signed by the key it names")
    return key


def parse_certificate(pem: bytes | str, where: str = "the certificate") -> x509.Certificate:
    """Return the first certificate in a PEM text. Raises `CertificateError`, whose message begins with `where`."""
    try:
        return x509.load_pem_x509_certificate(pem.encode() if isinstance(pem, str) else pem)
    except ValueError as error:
        raise CertificateError(f"{where} is not a certificate in PEM: {error}") from error


def load_certificate(path: Path) -> x509.Certificate:
    return parse_certificate(read_file(path, "certificate"), str(path))


def parse_certificates(pem: bytes) -> list[x509.Certificate]:
    """Return all certificates in a PEM text, or an empty list if the text is invalid."""
    try:
        return x509.load_pem_x509_certificates(pem)
    except ValueError:
        return []


def identity_in_certificate(certificate: x509.Certificate, prefix: str) -> str | None:
    """Return the identity that follows `prefix` (such as `PEER_URI`), or None unless there is exactly one."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    found = [uri.removeprefix(prefix) for uri in uris if uri.startswith(prefix)]
    return found[0] if len(found) == 1 else None


def remote_certificate_der(connection: SSLInfo | None) -> bytes:
    """Return the verified certificate of the remote side of a TLS connection, in DER.

    Return b"" if there is no connection, no certificate, or the connection is broken. With asyncio, pass
    `transport.get_extra_info("ssl_object")`.
    """
    try:
        der = connection and connection.getpeercert(True)
    except ValueError:  # OpenSSL resets the handshake state if the remote side sends non-TLS data.
        return b""
    return der if isinstance(der, bytes) else b""


def remote_certificate(connection: SSLInfo | None) -> x509.Certificate | None:
    """Return the parsed result of `remote_certificate_der`, or None if it is empty or malformed."""
    try:
        return x509.load_der_x509_certificate(remote_certificate_der(connection))
    except ValueError, x509.InvalidVersion:
        return None


def remote_peer_id(connection: SSLInfo | None) -> str | None:
    """Return the peer id of the remote side of a verified connection, or None if the remote is not a peer.

    The id in the certificate is accepted only if it is derived from the certificate's key.
    """
    certificate = remote_certificate(connection)
    if certificate is None:
        return None
    peer_id = identity_in_certificate(certificate, PEER_URI)
    return peer_id if peer_id == peer_id_from_key(certificate.public_key()) else None


def tracker_context(ca: Path | None, client_certificate: tuple[Path, Path] | None = None) -> ssl.SSLContext:
    """Return a client TLS context for connections to trackers. Raises `CertificateError`.

    The tracker's certificate must match the host name and be issued by `ca`, or by a system CA if `ca` is
    None. `client_certificate` is a (certificate, key) pair. `TrustedCa` builds on this context, and
    replaces the host name check with a role check.
    """
    try:
        with _for_openssl(ca) if ca else nullcontext() as cafile:
            context = ssl.create_default_context(ssl.Purpose.SERVER_AUTH, cafile=cafile)
    except (OSError, NotTextError) as error:
        raise CertificateError(f"cannot use {ca} as the cluster's CA: {_reason(error)}") from error
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # The name constraints on a peer CA apply only to subject alternative names, so the common name must not
    # be accepted as a host name.
    context.hostname_checks_common_name = False
    if client_certificate is not None:
        load_chain(context, *client_certificate)
    return context


def peer_server_context(ca: Path, certificate: Path, key: Path) -> ssl.SSLContext:
    """Return the TLS context for a peer's incoming connections. Use `remote_peer_id` to identify the client."""
    return mutual_context(ssl.PROTOCOL_TLS_SERVER, ca, certificate, key)


def peer_client_context(ca: Path, certificate: Path, key: Path) -> ssl.SSLContext:
    """Return the TLS context for outgoing connections to peers.

    Pass the expected peer id as `server_hostname`. The handshake fails if a different peer responds.
    """
    context = mutual_context(ssl.PROTOCOL_TLS_CLIENT, ca, certificate, key)
    context.sslobject_class = _PeerConnection
    return context


class _PeerConnection(ssl.SSLObject):
    """A TLS connection that checks the remote peer id against `server_hostname`."""

    def do_handshake(self) -> None:
        super().do_handshake()
        if remote_peer_id(cast(SSLInfo, self)) != self.server_hostname:
            raise ssl.SSLCertVerificationError("another peer answers at this address")


def mutual_context(protocol: int, ca: Path, certificate: Path, key: Path) -> ssl.SSLContext:
    """Return a mutual TLS context that requires a certificate from the cluster's CA.

    The context does not check which node or peer is on the other side. The caller must do that after the
    handshake.
    """
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # Clients never resume sessions, and tickets cost a fifth of the handshake.
    load_chain(context, certificate, key)
    trust_cas(context, ca, certificate)
    return context


def trust_cas(context: ssl.SSLContext, ca: Path, own_certificate: Path) -> None:
    """Make `context` trust the cluster's current CA and, after a rotation, its first CA.

    After a rotation, every certificate chain ends with the first CA. The key of an old CA grants no access
    here, because the cluster identifies nodes, operators and peers by their own keys.
    """
    try:
        with _for_openssl(ca) as cafile:
            context.load_verify_locations(cafile=cafile)
        chain = parse_certificates(own_certificate.read_bytes())
        if chain and chain[-1].subject == chain[-1].issuer:
            context.load_verify_locations(cadata=chain[-1].public_bytes(serialization.Encoding.DER))
    except (OSError, NotTextError) as error:
        raise CertificateError(f"cannot use {ca} as the cluster's CA: {_reason(error)}") from error


def load_chain(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """Load a certificate chain and its key. A context that is in use presents them from the next handshake."""
    try:
        with _for_openssl(certificate) as certificate_file, _for_openssl(key) as key_file:
            context.load_cert_chain(certificate_file, key_file)
    except (OSError, NotTextError) as error:
        raise CertificateError(
            f"cannot use the certificate {certificate} with the key {key}: {_reason(error)}"
        ) from error


def _reason(error: OSError | NotTextError) -> str:
    return getattr(error, "strerror", None) or str(error)
