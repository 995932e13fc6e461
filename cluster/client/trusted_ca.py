"""The CA that a client trusts, and its replacement after `trimaran cluster rotate-ca`.

`TrackerPool` (`tracker_pool.py`) opens its connections with `TrustedCa`, and shows it the CA that a tracker names in its
status. That answer came over a connection which the present CA has authenticated.

With a cluster's own CA, a tracker is known by its role, at any address (decision 407). Any other authority also certifies
strangers, so then the certificate must name the host.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Collection
from pathlib import Path
from typing import Any, Self, cast

from cryptography import x509

from cluster.api import certificates
from cluster.api.durable_files import write_durably

log = logging.getLogger("trimaran.client")


class _NodeConnection(ssl.SSLObject):
    """A connection whose handshake fails unless the other side is a node."""

    issuers: Collection[x509.Name]
    node_keys: Collection[str] | None

    def do_handshake(self) -> None:
        super().do_handshake()
        shown = certificates.certificate_of(cast(certificates.SSLInfo, self))
        # A node's peer authority can write any role into a certificate, but cannot issue in the name of the CA.
        if (
            shown is None
            or shown.issuer not in self.issuers
            or certificates.identity_of(shown, certificates.NODE_URI) is None
        ):
            raise ssl.SSLCertVerificationError("it is not a tracker's")
        key = certificates.key_fingerprint(shown.public_key())
        if self.node_keys is not None and key not in self.node_keys:
            raise ssl.SSLCertVerificationError("it is not that of a present node")


class TrustedCa(ssl.SSLContext):
    """A TLS context for connections to trackers. Raises `CertificateError`.

    OpenSSL cannot remove a CA from a context, and aiohttp keeps its context. So this one passes each new connection to
    an inner context, which it can replace. With `node_keys`, it accepts only the nodes that have them.
    """

    def __new__(cls, *_: object) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(
        self,
        ca: Path | None,
        client_certificate: tuple[Path, Path] | None,
        node_keys: Collection[str] | None = None,
    ) -> None:
        self._ca = ca
        self._client_certificate = client_certificate
        self._node_keys = node_keys
        self._load()

    def _load(self) -> None:
        inner = certificates.tracker_context(self._ca, self._client_certificate)
        trusted = inner.get_ca_certs(binary_form=True) if self._ca is not None else []
        names = [x509.load_der_x509_certificate(each).subject for each in trusted]
        self._issuers = [
            name for name in names if name.rfc4514_string().startswith(f"CN={certificates.CA_NAME}")
        ]
        if self._node_keys is not None or (names and names == self._issuers):
            inner.check_hostname = False
            inner.sslobject_class = _NodeConnection
        self._inner = inner

    def wrap_bio(self, *positional: Any, **named: Any) -> ssl.SSLObject:
        connection = self._inner.wrap_bio(*positional, **named)
        if isinstance(connection, _NodeConnection):
            connection.issuers, connection.node_keys = self._issuers, self._node_keys
        return connection

    def follow(self, ca_pem: str) -> None:
        """Trust only this CA from now on, also in the CA's file, if it is a successor of the trusted one. Blocks."""
        trusted = self._inner.get_ca_certs(binary_form=True)
        if self._ca is None or not ca_pem or len(trusted) != 1:
            return
        try:
            present = certificates.parse_certificate(ssl.DER_cert_to_PEM_cert(trusted[0]))
            named = certificates.parse_certificate(ca_pem)
            if named.subject == present.subject and named.not_valid_before_utc > present.not_valid_before_utc:
                if self._ca.read_text() != ca_pem:
                    write_durably(self._ca, ca_pem.encode())
                self._load()
        except (OSError, certificates.CertificateError) as error:
            log.warning("the cluster has a new CA, but %s cannot be replaced: %s", self._ca, error)
