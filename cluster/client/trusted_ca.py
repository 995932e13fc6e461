"""The client's TLS trust in the cluster CA, including automatic updates after a CA rotation.

`TrackerPool` passes in the CA from each status response. That response is trustworthy, because the current CA
authenticated the connection.

With a cluster's own CA, a tracker is authenticated by the node role in its certificate, so its address may
change. Any other CA also certifies unrelated servers, so the usual host name check applies.

A rotated CA keeps its name and has a later start time, which is how `switch_to` recognizes a successor.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Collection
from pathlib import Path
from typing import Any, Self, cast

from cryptography import x509

from cluster.api import certificates
from cluster.api.logins import Login
from trimaran.system.durable_files import write_durably

log = logging.getLogger("trimaran.client")


class _NodeConnection(ssl.SSLObject):
    """A TLS connection whose handshake fails unless the server is a cluster node."""

    # `TrustedCa.wrap_bio` sets both fields before the handshake.
    issuers: Collection[x509.Name]  # The names of the trusted cluster CAs.
    node_keys: Collection[str] | None  # The accepted key fingerprints. None accepts any node.

    def do_handshake(self) -> None:
        super().do_handshake()
        certificate = certificates.remote_certificate(cast(certificates.SSLInfo, self))
        # A node's peer CA could put any role into a certificate, so the issuer must be the cluster CA itself.
        if (
            certificate is None
            or certificate.issuer not in self.issuers
            or certificates.identity_in_certificate(certificate, certificates.NODE_URI) is None
        ):
            raise ssl.SSLCertVerificationError("not a tracker certificate")
        key = certificates.key_fingerprint(certificate.public_key())
        if self.node_keys is not None and key not in self.node_keys:
            raise ssl.SSLCertVerificationError("not the certificate of a current node")


class TrustedCa(ssl.SSLContext):
    """A TLS context for tracker connections whose CA can be replaced. Raises `CertificateError`.

    OpenSSL cannot remove a CA from a context, and aiohttp keeps the context that it was given. This class
    therefore delegates each new connection to a replaceable inner context. If `node_keys` is given, only
    nodes with those key fingerprints are accepted.
    """

    def __new__(cls, *_: object) -> Self:
        # `SSLContext.__new__` would take `ca` for the protocol. Pass all arguments by position.
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(
        self,
        ca: Path | None,
        client_certificate: tuple[Path, Path] | None,
        node_keys: Collection[str] | None = None,
    ) -> None:
        self._ca = ca
        self.has_ca_file = ca is not None
        self._client_certificate = client_certificate
        self._node_keys = node_keys
        self._load()

    def pin(self, node_keys: Collection[str]) -> None:
        """Accept only nodes with these key fingerprints in new connections. Blocks."""
        self._node_keys = node_keys
        self._load()

    def _load(self) -> None:
        """Build the inner context from the CA file, or from the system's CAs if `ca` is None."""
        inner = certificates.tracker_context(self._ca, self._client_certificate)
        trusted = inner.get_ca_certs(binary_form=True) if self._ca is not None else []
        names = [x509.load_der_x509_certificate(der).subject for der in trusted]
        self._issuers = [
            name for name in names if name.rfc4514_string().startswith(f"CN={certificates.CA_NAME}")
        ]
        trusts_only_cluster_cas = bool(names) and names == self._issuers
        # Exactly one check must identify the server. `_NodeConnection` replaces the host name check, so the
        # two settings below must always change together.
        if self._node_keys is not None or trusts_only_cluster_cas:
            inner.check_hostname = False
            inner.sslobject_class = _NodeConnection
        self._inner = inner
        self._by_login: dict[Login, TrustedCa] = {}

    def presenting(self, login: Login) -> TrustedCa:
        """Return a context with the same trust that presents a login certificate. Raises `CertificateError`.

        aiohttp pools connections by context, so a connection is never reused for another login.
        """
        if (context := self._by_login.get(login)) is None:
            context = self._by_login[login] = TrustedCa(self._ca, (login.file, login.file), self._node_keys)
        return context

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Create a connection from the inner context. asyncio calls this; `wrap_socket` is not delegated."""
        connection = self._inner.wrap_bio(*args, **kwargs)
        if isinstance(connection, _NodeConnection):
            connection.issuers, connection.node_keys = self._issuers, self._node_keys
        return connection

    def switch_to(self, ca_pem: str) -> None:
        """Switch to `ca_pem` and overwrite the CA file, if `ca_pem` is a successor of the trusted CA. Blocks."""
        trusted = self._inner.get_ca_certs(binary_form=True)
        # Only a file with a single CA is replaced. Overwriting a bundle would drop its other CAs.
        if self._ca is None or len(trusted) != 1:
            return
        try:
            current = certificates.parse_certificate(ssl.DER_cert_to_PEM_cert(trusted[0]))
            offered = certificates.parse_certificate(ca_pem)
            if (
                offered.subject == current.subject
                and offered.not_valid_before_utc > current.not_valid_before_utc
            ):
                # Another client may have replaced the file already.
                if self._ca.read_bytes() != ca_pem.encode():
                    write_durably(self._ca, ca_pem.encode())
                self._load()
        except (OSError, certificates.CertificateError) as error:
            log.warning("the cluster has a new CA, but %s cannot be replaced: %s", self._ca, error)
