"""Keys, certificate requests, the identities in certificates, and the TLS contexts of clients and peers.

Nodes (`cluster/node/`), peers (`peer/home/identity.py`) and the trackers' client load their keys and certificates with
this module. `cluster/node/certificates/authority.py` issues the certificates of nodes and operators, and owns the TLS
contexts of nodes. `certificate_authority.py` issues the certificates of peers.

A certificate names its holder by a URI in the subject alternative name: `trimaran:node:<id>`,
`trimaran:operator:<name>` or `trimaran:peer:<peer_id>`. A `peer_id` is the SHA-256 of the key's SubjectPublicKeyInfo
in base32 (RFC 4648, lower case, no padding). So it follows from the key, and no authority can give one peer's id to
another peer's key.
"""

from __future__ import annotations

import base64
import hashlib
import ssl
from pathlib import Path
from typing import Protocol, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.x509.oid import NameOID

from cluster.api.durable_files import write_durably

CA_NAME = "Trimaran cluster "  # followed by the cluster's id
NODE_URI = "trimaran:node:"
OPERATOR_URI = "trimaran:operator:"
PEER_URI = "trimaran:peer:"
DATE_ERRORS = (9, 10)  # `verify_code` of OpenSSL: a certificate is not valid yet, or has expired


class CertificateError(Exception):
    """A key, a certificate or a certificate request is not valid. The message says which one, and why."""


class SSLInfo(Protocol):
    """The common method of `ssl.SSLObject` and `ssl.SSLSocket` that this module needs."""

    def getpeercert(self, binary_form: bool = ...) -> object: ...


# --- keys ---------------------------------------------------------------------------------------


def new_key() -> ec.EllipticCurvePrivateKey:
    """Create an EC key on the curve P-256."""
    return ec.generate_private_key(ec.SECP256R1())


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def parse_key(data: bytes, where: str) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(data, password=None)
    except (ValueError, TypeError) as error:
        raise CertificateError(f"{where} does not hold a private key: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CertificateError(f"{where} holds a key of another kind; an EC key is needed")
    return key


def load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        data = path.read_bytes()
    except OSError as error:
        raise CertificateError(f"cannot read the private key {path}: {error.strerror}") from error
    return parse_key(data, str(path))


def load_or_make_key(path: Path) -> ec.EllipticCurvePrivateKey:
    if path.exists():
        return load_key(path)
    key = new_key()
    write_durably(path, key_pem(key), mode=0o600)
    return key


def spki(public_key: PublicKeyTypes) -> bytes:
    return public_key.public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )


def key_fingerprint(public_key: PublicKeyTypes) -> str:
    """Return the hex SHA-256 of the SubjectPublicKeyInfo. The cluster's membership lists a node's key by it."""
    return hashlib.sha256(spki(public_key)).hexdigest()


def peer_id_of_key(public_key: PublicKeyTypes) -> str:
    """Return the id of the peer that has this key: 52 characters."""
    digest = hashlib.sha256(spki(public_key)).digest()
    return base64.b32encode(digest).decode().rstrip("=").lower()


# --- certificate requests -----------------------------------------------------------------------


def make_request(key: ec.EllipticCurvePrivateKey, common_name: str) -> str:
    """Return a certificate request in PEM. It proves that the sender has the key; authorities ignore the name in it."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(
        x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:64])])
    )
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def peer_request(key: ec.EllipticCurvePrivateKey) -> str:
    """Return the certificate request of a peer, for `PeerBody.csr_pem`."""
    return make_request(key, peer_id_of_key(key.public_key()))


def request_key(request_pem: str) -> ec.EllipticCurvePublicKey:
    """Return the key of a certificate request, after checking its signature. Raises `CertificateError`."""
    try:
        request = x509.load_pem_x509_csr(request_pem.encode())
        key = request.public_key()
    except (ValueError, TypeError, InvalidSignature) as error:
        raise CertificateError("this is not a certificate request in PEM") from error
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise CertificateError("the certificate request is for a key of another kind than EC")
    if not isinstance(key.curve, ec.SECP256R1):
        raise CertificateError("the certificate request's key is not on the curve P-256")
    if not request.is_signature_valid:  # checked last, because other kinds of key can make this slow
        raise CertificateError("the certificate request is not signed by the key it names")
    return key


# --- certificates -------------------------------------------------------------------------------


def parse_certificate(pem: bytes | str, where: str = "the certificate") -> x509.Certificate:
    """Return the first certificate in a PEM text. Raises `CertificateError`, whose message begins with `where`."""
    try:
        return x509.load_pem_x509_certificate(pem.encode() if isinstance(pem, str) else pem)
    except ValueError as error:
        raise CertificateError(f"{where} is not a certificate in PEM: {error}") from error


def load_certificate(path: Path) -> x509.Certificate:
    try:
        data = path.read_bytes()
    except OSError as error:
        raise CertificateError(f"cannot read the certificate {path}: {error.strerror}") from error
    return parse_certificate(data, str(path))


def certificates_in(pem: bytes) -> list[x509.Certificate]:
    """Return all certificates in a PEM text; none if it has none, or is damaged."""
    try:
        return x509.load_pem_x509_certificates(pem)
    except ValueError:
        return []


def _uris_of(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return names.get_values_for_type(x509.UniformResourceIdentifier)


def identity_of(certificate: x509.Certificate, prefix: str) -> str | None:
    """Return the identity after `prefix`, such as `PEER_URI`. None when the certificate names none, or several."""
    found = [uri[len(prefix) :] for uri in _uris_of(certificate) if uri.startswith(prefix)]
    return found[0] if len(found) == 1 else None


def certificate_of(connection: SSLInfo | None) -> x509.Certificate | None:
    """Return the verified certificate of the other side of a TLS connection.

    None without a connection, without a certificate, or when the connection is broken. asyncio gives the `connection`
    as `transport.get_extra_info("ssl_object")`.
    """
    if connection is None:
        return None
    try:
        der = connection.getpeercert(True)
    except ValueError:  # OpenSSL undoes the handshake when the other side then sends something else than TLS
        return None
    return x509.load_der_x509_certificate(der) if isinstance(der, bytes) and der else None


def peer_id_of(connection: SSLInfo | None) -> str | None:
    """Return the id of the peer at the other end of a verified connection; None when it is no peer.

    The id in the certificate counts only if it belongs to the certificate's key.
    """
    certificate = certificate_of(connection)
    if certificate is None:
        return None
    peer_id = identity_of(certificate, PEER_URI)
    return peer_id if peer_id == peer_id_of_key(certificate.public_key()) else None


# --- contexts -----------------------------------------------------------------------------------


def tracker_context(ca: Path | None, client_certificate: tuple[Path, Path] | None = None) -> ssl.SSLContext:
    """Return the context for connections to trackers.

    A tracker's certificate must name the host in its URL, and be issued by `ca`, or without `ca` by an authority that
    the system trusts. `client_certificate` is (certificate, key) of an operator. Our own client also accepts a
    node at another address (`cluster/client/trusted_ca.py`).
    """
    try:
        context = ssl.create_default_context(ssl.Purpose.SERVER_AUTH, cafile=str(ca) if ca else None)
    except (OSError, ssl.SSLError) as error:
        raise CertificateError(f"cannot use {ca} as the cluster's CA: {_reason(error)}") from error
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # The name constraints of a node's peer authority cover only the alternative names, not the common name.
    context.hostname_checks_common_name = False
    if client_certificate is not None:
        load_chain(context, *client_certificate)
    return context


def peer_server_context(ca: Path, certificate: Path, key: Path) -> ssl.SSLContext:
    """Return the context with which a peer accepts connections. `peer_id_of` then tells which peer has connected."""
    return mutual_context(ssl.PROTOCOL_TLS_SERVER, ca, certificate, key)


def peer_client_context(ca: Path, certificate: Path, key: Path) -> ssl.SSLContext:
    """Return the context with which a peer connects to another peer.

    Pass the id of that peer as `server_hostname`. The handshake fails when another peer answers.
    """
    context = mutual_context(ssl.PROTOCOL_TLS_CLIENT, ca, certificate, key)
    context.sslobject_class = _PeerConnection
    return context


class _PeerConnection(ssl.SSLObject):
    def do_handshake(self) -> None:
        super().do_handshake()
        if peer_id_of(cast(SSLInfo, self)) != self.server_hostname:
            raise ssl.SSLCertVerificationError("another peer answers at this address")


def mutual_context(protocol: int, ca: Path, certificate: Path, key: Path) -> ssl.SSLContext:
    """Return a context in which both sides must show a certificate of the cluster.

    It does not check which node or peer the other side is. The caller does so after the handshake.
    """
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # no client resumes a session, and the tickets take a fifth of a handshake
    load_chain(context, certificate, key)
    trust(context, ca, certificate)
    return context


def trust(context: ssl.SSLContext, ca: Path, own_certificate: Path) -> None:
    """Accept the certificates of nodes, operators and peers from the cluster's CA, and from those before a rotation.

    A former CA's key gives no rights here, because the cluster knows all three by their keys. After a rotation every
    chain ends with the cluster's first CA.
    """
    try:
        context.load_verify_locations(cafile=str(ca))
        chain = certificates_in(own_certificate.read_bytes())
        if chain and (last := chain[-1]).subject == last.issuer:
            context.load_verify_locations(cadata=last.public_bytes(serialization.Encoding.DER))
    except (OSError, ssl.SSLError) as error:
        raise CertificateError(f"cannot use {ca} as the cluster's CA: {_reason(error)}") from error


def load_chain(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """Load a certificate and its key. A context in use shows them from the next handshake on."""
    try:
        context.load_cert_chain(str(certificate), str(key))
    except (OSError, ssl.SSLError) as error:
        raise CertificateError(
            f"cannot use the certificate {certificate} with the key {key}: {_reason(error)}"
        ) from error


def _reason(error: OSError) -> str:
    return error.strerror or str(error)
