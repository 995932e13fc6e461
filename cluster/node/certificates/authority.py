"""The cluster's root CA, its certificate hierarchy, and a node's TLS contexts.

    cluster CA (EC P-256; the key is `ca/ca.key` in a node's data folder)
      ├── node certificate        URI trimaran:node:<id> and the node's hosts; server and client
      ├── operator certificate    URI trimaran:operator:<name>; client only
      └── a node's peer CA        pathlen 0; may not certify host names, so it cannot impersonate a tracker
            └── peer certificate  URI trimaran:peer:<peer_id>; server and client; valid for days

The CA sets the subject of every certificate itself; a CSR only proves possession of the key.

This module only proves who holds a certificate. Whether that key is still a Raft member or an unrevoked operator is
replicated state, which the caller must check.
"""

from __future__ import annotations

import ipaddress
import ssl
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from cluster.api import certificates
from cluster.api.certificate_authority import (
    CLIENT,
    NODE_DAYS,
    SERVER,
    CertificateAuthority,
    certificate_to_pem,
    root_certificate,
    utc_now,
)
from cluster.api.certificates import CA_NAME, NODE_URI, OPERATOR_URI, CertificateError, SSLInfo
from cluster.api.logins import PUBLIC_CA
from cluster.node.data_folder import DataFolder
from cluster.service.authority import AuthorityError, Operator
from trimaran.system.durable_files import write_durably

CA_BEGIN = datetime(1970, 1, 1, tzinfo=UTC)
"""The start of a cluster's first CA. With a real date, a clock that was ahead would make the cluster unusable."""
CA_DAYS = 20 * 365
OPERATOR_DAYS = 5 * 365
PEER_AUTHORITY_DAYS = 365
RENEW_AFTER = 2 / 3
"""The fraction of a certificate's lifetime after which it is renewed."""


class ClusterAuthority(CertificateAuthority):
    """The cluster's root CA. A node that has its key can certify new nodes and operators.

    `certificate` is always self-signed. `chain` is empty for the cluster's first CA, CA 0. After two
    rotations it is: CA 2's key signed by CA 1, CA 1's key signed by CA 0, and CA 0's self-signed certificate.

    The published CA is the one in `ca.pem`, which clients trust. A rotation replaces `ca/ca.key` first and
    `ca.pem` last, so in between a node signs with a successor of the published CA.
    """

    @classmethod
    def make(cls, cluster_id: str, *, now: datetime | None = None) -> ClusterAuthority:
        """Create a self-signed CA with a new key."""
        key = certificates.new_key()
        end = (now or utc_now()) + timedelta(days=CA_DAYS)
        root = root_certificate(CA_NAME + cluster_id, key, CA_BEGIN, end)
        return cls(root, key)

    def successor(self) -> ClusterAuthority:
        """Create the next CA for a rotation.

        The new CA has the same name, and this CA cross-signs its key ("new with old", RFC 4210, section 4.4).
        Clients that still trust this CA therefore accept certificates from the new CA.
        """
        key, now = certificates.new_key(), utc_now()
        name = str(self.certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value)
        # The start time orders the CAs, independently of any clock.
        begin = self.certificate.not_valid_before_utc + timedelta(seconds=1)
        root = root_certificate(name, key, begin, now + timedelta(days=CA_DAYS))
        new_with_old = self.issue(
            key.public_key(),
            name,
            names=[],
            usages=(SERVER, CLIENT),
            days=CA_DAYS,
            now=now,
            constraints=x509.BasicConstraints(ca=True, path_length=1),
        )
        path_to_first_ca = self.chain or [self.certificate]  # Without a chain, this is the first CA.
        return ClusterAuthority(root, key, [new_with_old, *path_to_first_ca])

    @property
    def key_pem(self) -> bytes:
        """The content of `ca/ca.key`.

        After a rotation it includes the certificates, so one write replaces both.
        """
        pem = certificates.key_pem(self.key)
        if self.chain:
            pem += (self.pem + self.chain_pem).encode()
        return pem

    @classmethod
    def parse(cls, key_pem: bytes, published: x509.Certificate) -> ClusterAuthority:
        """Parse `key_pem`. Raises `CertificateError` unless it is the `published` CA or one of its
        successors.
        """
        # The first CA's key file contains no certificates, so that key must belong to `published`. The
        # constructor checks that the key matches `root`.
        root, *chain = certificates.parse_certificates(key_pem) or [published]
        authority = cls(root, certificates.parse_key(key_pem, "the CA's key"), chain)
        # Each certificate must be signed by the key of the next one. That includes `root`, because `chain[0]`
        # certifies the same key. Keys are compared because one CA can have two certificates.
        is_linked = all(issued_by(lower, upper) for lower, upper in pairwise([root, *chain]))
        published_key = published.public_key()
        includes_published = any(ca.public_key() == published_key for ca in (root, *chain))
        if not is_linked or not includes_published:
            raise CertificateError("this is neither the cluster's CA nor a successor of it")
        return authority

    @classmethod
    def load(cls, certificate: Path, key: Path) -> ClusterAuthority:
        """Read the published CA certificate and `ca/ca.key`, as in `parse`. Raises `CertificateError`."""
        return cls.parse(
            certificates.read_file(key, "private key"), certificates.load_certificate(certificate)
        )

    def save(self, certificate: Path, key: Path) -> None:
        write_durably(key, self.key_pem, mode=0o600)
        write_durably(certificate, self.pem.encode())

    def issue_node(
        self, request_pem: str, node_id: str, hosts: Sequence[str], *, now: datetime | None = None
    ) -> str:
        """Return a node's certificate chain in PEM, valid for the host names and IP addresses in `hosts`."""
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(NODE_URI + node_id)]
        names.extend(_host_name(host) for host in dict.fromkeys(hosts))
        issued = self.issue(
            certificates.verify_csr(request_pem),
            f"Trimaran node {node_id}",
            names=names,
            usages=(SERVER, CLIENT),
            days=NODE_DAYS,
            now=now,
        )
        return certificate_to_pem(issued) + self.chain_pem

    def issue_operator(self, request_pem: str, name: str, *, now: datetime | None = None) -> str:
        """Return an operator's client certificate chain in PEM."""
        issued = self.issue(
            certificates.verify_csr(request_pem),
            f"Trimaran operator {name}",
            names=[x509.UniformResourceIdentifier(OPERATOR_URI + name)],
            usages=(CLIENT,),
            days=OPERATOR_DAYS,
            now=now,
        )
        return certificate_to_pem(issued) + self.chain_pem

    def issue_peer_authority(self, request_pem: str, node_id: str, *, now: datetime | None = None) -> str:
        """Return the certificate chain of a node's intermediate CA for peers, in PEM."""
        issued = self.issue(
            certificates.verify_csr(request_pem),
            f"Trimaran peers at {node_id}",
            names=[],
            usages=(SERVER, CLIENT),
            days=PEER_AUTHORITY_DAYS,
            now=now,
            constraints=x509.BasicConstraints(ca=True, path_length=0),
            forbidden=_NO_HOSTS,
        )
        return certificate_to_pem(issued) + self.chain_pem


def load_cluster_authority(folder: DataFolder) -> ClusterAuthority:
    """Read the cluster CA with its key. Raises `AuthorityError` when this node does not have the key."""
    try:
        return ClusterAuthority.load(folder.ca, folder.ca_key)
    except CertificateError as error:
        raise AuthorityError(
            f"this node does not hold the cluster CA's key: {error}",
            hint="ask a node that has ca/ca.key in its data folder",
        ) from error


def renewal_due(certificate: x509.Certificate, now: datetime) -> bool:
    """Return whether a node's certificate needs renewal, because it expires soon or is not yet valid."""
    # Count back from the expiry, because the start is backdated to that of the CA. The certificate of a peer
    # CA is checked here too, which assumes that `PEER_AUTHORITY_DAYS` equals `NODE_DAYS`.
    renew_at = certificate.not_valid_after_utc - timedelta(days=NODE_DAYS) * (1 - RENEW_AFTER)
    return now >= renew_at or now < certificate.not_valid_before_utc


def covers_hosts(certificate: x509.Certificate, hosts: Sequence[str]) -> bool:
    """Return whether the certificate's subject alternative names include all of `hosts`."""
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return all(_host_name(host) in names for host in hosts)


def issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    """Return whether `authority` signed the certificate directly, not through an intermediate CA."""
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def identify_client(
    connection: SSLInfo | None, prefix: str, authorities: Sequence[x509.Certificate]
) -> Operator | None:
    """Return the name and key fingerprint of the remote certificate, if it has an identity under `prefix`.

    The TLS handshake has verified the chain, but the chain may end at `PUBLIC_CA`, or pass through a
    node's peer CA. One of `authorities`, the cluster's current and former root CAs, must therefore have signed
    the certificate directly.
    """
    certificate = certificates.remote_certificate(connection)
    if certificate is None or not any(issued_by(certificate, authority) for authority in authorities):
        return None
    name = certificates.identity_in_certificate(certificate, prefix)
    return None if name is None else Operator(name, certificates.key_fingerprint(certificate.public_key()))


def https_context(ca: Path, certificate: Path, key: Path) -> ssl.SSLContext:
    """Return the server TLS context for the HTTP API. Client certificates are optional.

    Anyone can issue a certificate that this context accepts, so a completed handshake proves only that the client
    has the certificate's key.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_OPTIONAL
    context.set_alpn_protocols(["http/1.1"])
    context.num_tickets = 0  # Peers never resume TLS sessions.
    certificates.load_chain(context, certificate, key)
    certificates.trust_cas(context, ca, certificate)
    context.load_verify_locations(cadata=PUBLIC_CA.pem)
    return context


# These excluded subtrees match every host, so a peer CA cannot certify any (RFC 5280, section 4.2.1.10).
_NO_HOSTS = x509.NameConstraints(
    permitted_subtrees=None,
    excluded_subtrees=[
        x509.DNSName(""),
        x509.IPAddress(ipaddress.ip_network("0.0.0.0/0")),
        x509.IPAddress(ipaddress.ip_network("::/0")),
    ],
)


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host.encode("idna").decode() if not host.isascii() else host)
