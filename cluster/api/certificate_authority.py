"""X.509 certificate issuance: the base class of all certificate authorities (CAs), and the CA for peers.

In a cluster, each node has a `PeerAuthority`, an intermediate CA under the cluster's root CA. Peers that
transfer a file without a cluster derive their CA from the secret in the send link.

This module only signs: callers decide who may get a certificate.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from cluster.api import certificates
from cluster.api.certificates import PEER_URI, CertificateError

NODE_DAYS = 365
PEER_DAYS = 7
CLOCK_SKEW = timedelta(days=1)
"""How far certificates are backdated. A device with the wrong time zone can be hours behind."""

SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


def utc_now() -> datetime:
    return datetime.now(UTC)


class CertificateAuthority:
    """A CA certificate and its private key. Raises `CertificateError` if the two do not match.

    `chain` is empty until the cluster's CA is rotated. After a rotation it leads back to the first CA, and
    must be sent along with every issued certificate.
    """

    def __init__(
        self,
        certificate: x509.Certificate,
        key: ec.EllipticCurvePrivateKey,
        chain: Sequence[x509.Certificate] = (),
    ) -> None:
        if certificate.public_key() != key.public_key():
            raise CertificateError("the CA certificate does not match the CA key")
        self.certificate = certificate
        self.key = key
        self.chain = chain

    @property
    def chain_pem(self) -> str:
        return "".join(map(certificate_to_pem, self.chain))

    @property
    def pem(self) -> str:
        return certificate_to_pem(self.certificate)

    @classmethod
    def load(cls, certificate: Path, key: Path) -> Self:
        """Load a CA from PEM files. Any further certificates in `certificate` become the chain."""
        leaf = certificates.load_certificate(certificate)
        return cls(
            leaf, certificates.load_key(key), certificates.parse_certificates(certificate.read_bytes())[1:]
        )

    def issue(
        self,
        public_key: ec.EllipticCurvePublicKey,
        common_name: str,
        *,
        names: Sequence[x509.GeneralName],
        usages: Sequence[x509.ObjectIdentifier],
        days: float,
        now: datetime | None,
        constraints: x509.BasicConstraints | None = None,
        forbidden: x509.NameConstraints | None = None,
    ) -> x509.Certificate:
        """Sign a certificate that is valid for `days`. Raises `CertificateError` if this CA has expired.

        `names` are the subject alternative names, and `usages` the extended key usages. Pass `constraints` to
        issue an intermediate CA, and `forbidden` to restrict the names that the intermediate may certify.
        """
        # A certificate never outlives its issuer.
        now = now or utc_now()
        until = min(now + timedelta(days=days), self.certificate.not_valid_after_utc)
        if until <= now:
            raise CertificateError(f"the CA certificate expired at {until:%Y-%m-%d %H:%M} UTC")
        # Long-lived certificates are backdated to the start of the CA. Otherwise, a certificate issued while
        # the clock was ahead would be rejected as not yet valid after the clock is corrected.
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


class PeerAuthority(CertificateAuthority):
    """An intermediate CA that issues only peer certificates."""

    def certify(self, request_pem: str, peer_id: str, *, now: datetime | None = None) -> str:
        """Issue a peer certificate for `PEER_DAYS`. Return it in PEM, followed by the issuing CAs.

        Raises `CertificateError` if the CSR is not for the peer's key.
        """
        key = certificates.verify_csr(request_pem)
        if certificates.peer_id_from_key(key) != peer_id:
            raise CertificateError("the certificate request is for another peer's key")
        issued = self.issue(
            key,
            peer_id,
            names=[x509.UniformResourceIdentifier(PEER_URI + peer_id)],
            usages=(SERVER, CLIENT),
            days=PEER_DAYS,
            now=now,
        )
        return certificate_to_pem(issued) + self.pem + self.chain_pem


def root_certificate(
    common_name: str, key: ec.EllipticCurvePrivateKey, begin: datetime, end: datetime
) -> x509.Certificate:
    """Return a self-signed root CA certificate that is valid from `begin` to `end`."""
    builder = _builder(common_name, certificates.x509_name(common_name), key.public_key(), begin, end)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
    builder = builder.add_extension(_key_usage(is_authority=True), critical=True)
    builder = builder.add_extension(
        x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False
    )
    return builder.sign(key, hashes.SHA256())


def _builder(
    common_name: str,
    issuer: x509.Name,
    public_key: ec.EllipticCurvePublicKey,
    begin: datetime,
    end: datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(certificates.x509_name(common_name))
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


def certificate_to_pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()
