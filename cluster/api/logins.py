"""Login certificates, with which a device authenticates to the trackers over mutual TLS.

A device issues its certificate itself, from `PUBLIC_CA`, whose private key is no secret. The certificate therefore
grants nothing (see docs/design/access.md). TLS proves that the client has the login key, and the certificate
contains two signatures of that key:

- one by the peer key, which proves the peer id;
- optionally one by a key that is derived from an access key, which proves that the device once had its secret.

Python's `ssl` rejects client certificates from unknown issuers, which is why all devices use `PUBLIC_CA`. A
server learns nothing from a device's handshake that another server accepts.
"""

from __future__ import annotations

import hashlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import Final

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from cluster.api import certificates
from cluster.api.certificate_authority import (
    CLIENT,
    CertificateAuthority,
    certificate_to_pem,
    root_certificate,
)
from cluster.api.certificates import CertificateError
from trimaran.structs import FrozenStruct
from trimaran.system.durable_files import write_durably

_LOGIN_URI: Final = "trimaran:login:"
_CERTIFICATE_BYTES_MAX: Final = 2_048
_ECDSA: Final = ec.ECDSA(hashes.SHA256())

_PUBLIC_CA_KEY: Final = ec.derive_private_key(1, ec.SECP256R1())
PUBLIC_CA: Final = CertificateAuthority(
    root_certificate(
        "Trimaran self-issued logins",
        _PUBLIC_CA_KEY,
        datetime(1970, 1, 1, tzinfo=UTC),
        datetime(2999, 1, 1, tzinfo=UTC),
    ),
    _PUBLIC_CA_KEY,
)


class LoginClaims(FrozenStruct):
    """What a login certificate proves, and the user that the trackers have found for it."""

    peer_id: str
    key: str  # The fingerprint of the login key.
    name: str  # The name that the device has chosen.
    group: str = ""  # The group of the access key, if there is one.
    access_key_hash: str = ""
    user: str = ""


class _Endorsement(msgspec.Struct, frozen=True, array_like=True):
    """A signature of a login key, with the signer's public key as a compressed P-256 point."""

    signer: bytes
    signature: bytes

    @classmethod
    def sign(cls, signer: ec.EllipticCurvePrivateKey, login_key: str) -> _Endorsement:
        point = signer.public_key().public_bytes(
            serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint
        )
        return cls(point, signer.sign((_LOGIN_URI + login_key).encode(), _ECDSA))

    def verify(self, login_key: str) -> ec.EllipticCurvePublicKey:
        """Return the signer's key. Raises `InvalidSignature` and `ValueError`."""
        signer = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), self.signer)
        signer.verify(self.signature, (_LOGIN_URI + login_key).encode(), _ECDSA)
        return signer


class _Content(msgspec.Struct, frozen=True, array_like=True):
    """The content of a certificate's `trimaran:login:` URI, which is MessagePack in base64url."""

    name: str
    peer: _Endorsement
    access_key: tuple[str, _Endorsement] | None  # With the name of the key's group.


@dataclass(frozen=True, slots=True)
class Login:
    """A login certificate in DER, and the PEM file with it and its private key."""

    file: Path = field(compare=False)  # A login stays the same, with its connections, when its file is moved.
    der: bytes

    @classmethod
    def load(cls, file: Path) -> Login:
        """Read a login. Blocks. Raises `CertificateError`."""
        return cls(file, certificates.load_certificate(file).public_bytes(serialization.Encoding.DER))

    @classmethod
    def save(cls, file: Path, pem: bytes) -> Login:
        """Write the result of `new_login` or `cloned_login` durably. Blocks. Raises `OSError`."""
        write_durably(file, pem, mode=0o600)
        return cls.load(file)


def new_login(
    peer_key: ec.EllipticCurvePrivateKey, name: str, access_key: tuple[str, str] | None = None
) -> bytes:
    """Return a new login key and its certificate in PEM. `access_key` is a group and the secret of its key."""
    key, endorsement = certificates.new_key(), None
    if access_key is not None:
        group, secret = access_key
        fingerprint = certificates.key_fingerprint(key.public_key())
        endorsement = group, _Endorsement.sign(_signer_of(secret), fingerprint)
    return _certify(key, peer_key, name, endorsement)


def cloned_login(original: Login, peer_key: ec.EllipticCurvePrivateKey, name: str) -> bytes:
    """Return the login of an access key for another peer key, in PEM. Blocks. Raises `CertificateError`."""
    content = _content_of(x509.load_der_x509_certificate(original.der))
    return _certify(certificates.load_key(original.file), peer_key, name, content.access_key)


def _certify(
    key: ec.EllipticCurvePrivateKey,
    peer_key: ec.EllipticCurvePrivateKey,
    name: str,
    access_key: tuple[str, _Endorsement] | None,
) -> bytes:
    fingerprint = certificates.key_fingerprint(key.public_key())
    content = msgspec.msgpack.encode(_Content(name, _Endorsement.sign(peer_key, fingerprint), access_key))
    certificate = PUBLIC_CA.issue(
        key.public_key(),
        "Trimaran login",
        names=[x509.UniformResourceIdentifier(_LOGIN_URI + urlsafe_b64encode(content).decode())],
        usages=(CLIENT,),
        days=1000 * 365,
        now=None,
    )
    return certificates.key_pem(key) + certificate_to_pem(certificate).encode()


def hash_access_key(secret: str) -> str:
    """Return the hash under which the trackers store an access key. They cannot log in with it."""
    return certificates.key_fingerprint(_signer_of(secret).public_key())


def _signer_of(secret: str) -> ec.EllipticCurvePrivateKey:
    return certificates.derive_key(hashlib.sha384(f"trimaran access key {secret}".encode()).digest())


def verify_login(der: bytes) -> LoginClaims:
    """Return the claims of a login certificate. Raises `CertificateError`.

    The caller must know from the TLS handshake that the client has the certificate's key.
    """
    if len(der) > _CERTIFICATE_BYTES_MAX:
        raise CertificateError("this is not a login certificate")
    try:
        return _verify(der)
    except (
        ValueError,
        InvalidSignature,
        UnsupportedAlgorithm,
        msgspec.DecodeError,
        x509.InvalidVersion,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ) as error:
        raise CertificateError("this is not a login certificate") from error


@lru_cache(maxsize=16_384)  # Verification costs as much as the rest of a write.
def _verify(der: bytes) -> LoginClaims:
    certificate = x509.load_der_x509_certificate(der)
    content, key = _content_of(certificate), certificates.key_fingerprint(certificate.public_key())
    group = access_key_hash = ""
    if content.access_key is not None:
        group, endorsement = content.access_key
        access_key_hash = certificates.key_fingerprint(endorsement.verify(key))
    peer_id = certificates.peer_id_from_key(content.peer.verify(key))
    return LoginClaims(
        peer_id=peer_id, key=key, name=content.name, group=group, access_key_hash=access_key_hash
    )


def _content_of(certificate: x509.Certificate) -> _Content:
    text = certificates.identity_in_certificate(certificate, _LOGIN_URI) or ""
    return msgspec.msgpack.decode(urlsafe_b64decode(text), type=_Content)
