"""The authority that certifies peers, and what it shares with other authorities.

In a cluster, each node has a `PeerAuthority`, which the cluster's CA has certified
(`cluster/node/certificates/authority.py`). Peers without a cluster derive theirs from the secret of a file link
(`peer/trackerless/keys.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cluster.api import certificates
from cluster.api.certificates import PEER_URI, CertificateError

NODE_DAYS = 365
PEER_DAYS = 7
CLOCK_SKEW = timedelta(days=1)
"""Certificates are valid from this long before they were made, because the clocks of other machines may be behind: by
hours, where a time zone is set wrong."""

SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


def utc_now() -> datetime:
    return datetime.now(UTC)


class CertificateAuthority:
    """A certificate that may issue others, with its key.

    After a rotation of the cluster's CA, `chain` leads back to the first CA. Every issued certificate comes with it.
    """

    def __init__(
        self,
        certificate: x509.Certificate,
        key: ec.EllipticCurvePrivateKey,
        chain: Sequence[x509.Certificate] = (),
    ) -> None:
        if certificates.spki(certificate.public_key()) != certificates.spki(key.public_key()):
            raise CertificateError("the authority's certificate and key do not belong together")
        self.certificate = certificate
        self.key = key
        self.chain = chain

    @property
    def chain_pem(self) -> str:
        return "".join(map(pem_of, self.chain))

    @property
    def pem(self) -> str:
        return pem_of(self.certificate)

    @classmethod
    def load(cls, certificate: Path, key: Path) -> Self:
        own = certificates.load_certificate(certificate)
        return cls(
            own, certificates.load_key(key), certificates.certificates_in(certificate.read_bytes())[1:]
        )

    def issue(
        self,
        public_key: ec.EllipticCurvePublicKey,
        common_name: str,
        *,
        names: Sequence[x509.GeneralName],
        usages: Sequence[x509.ObjectIdentifier],
        days: float,
        now: datetime,
        constraints: x509.BasicConstraints | None = None,
        forbidden: x509.NameConstraints | None = None,
    ) -> x509.Certificate:
        # No certificate outlives that of its issuer.
        until = min(now + timedelta(days=days), self.certificate.not_valid_after_utc)
        if until <= now:
            raise CertificateError(f"the authority's own certificate ended at {until:%Y-%m-%d %H:%M} UTC")
        # A clock that is ahead for a moment must not make certificates that are refused as not yet valid afterwards.
        begin = now - CLOCK_SKEW
        if days >= NODE_DAYS:
            begin = min(begin, self.certificate.not_valid_before_utc)
        builder = _builder(common_name, self.certificate.subject, public_key, begin, until)
        builder = builder.add_extension(
            constraints or x509.BasicConstraints(ca=False, path_length=None), critical=True
        )
        builder = builder.add_extension(_key_usage(is_authority=constraints is not None), critical=True)
        builder = builder.add_extension(x509.ExtendedKeyUsage(list(usages)), critical=False)
        builder = builder.add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), critical=False
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        if forbidden is not None:
            builder = builder.add_extension(forbidden, critical=True)
        return builder.sign(self.key, hashes.SHA256())


@dataclass(frozen=True, slots=True)
class PeerCertificate:
    pem: str  # the chain that a peer shows: its certificate, then that of the node's peer authority
    expires_at: datetime


class PeerAuthority(CertificateAuthority):
    """A node's own authority, which certifies peers only."""

    def certify(self, request_pem: str, peer_id: str, *, now: datetime | None = None) -> PeerCertificate:
        """Certify a peer for `PEER_DAYS`. Raises `CertificateError` when the request is not for that peer's key."""
        key = certificates.request_key(request_pem)
        if certificates.peer_id_of_key(key) != peer_id:
            raise CertificateError("the certificate request is for another peer's key")
        issued = self.issue(
            key,
            peer_id,
            names=[x509.UniformResourceIdentifier(PEER_URI + peer_id)],
            usages=(SERVER, CLIENT),
            days=PEER_DAYS,
            now=now or utc_now(),
        )
        return PeerCertificate(pem_of(issued) + self.pem + self.chain_pem, issued.not_valid_after_utc)


def root_certificate(
    common_name: str, key: ec.EllipticCurvePrivateKey, begin: datetime, end: datetime
) -> x509.Certificate:
    """Return the certificate of an authority that no other has certified."""
    builder = _builder(common_name, _name(common_name), key.public_key(), begin, end)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
    builder = builder.add_extension(_key_usage(is_authority=True), critical=True)
    builder = builder.add_extension(
        x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False
    )
    return builder.sign(key, hashes.SHA256())


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:64])])


def _builder(
    common_name: str,
    issuer: x509.Name,
    public_key: ec.EllipticCurvePublicKey,
    begin: datetime,
    end: datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(_name(common_name))
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )


def _key_usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        encipher_only=False,
        decipher_only=False,
    )


def pem_of(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()
