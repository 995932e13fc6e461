"""The CA that a client trusts, and its replacement after `trimaran cluster ca rotate`.

`TrackerPool` (`tracker_pool.py`) opens its connections with `TrustedCa`, and shows it the CA that a tracker names in its
status. That answer came over a connection which the present CA has authenticated.
"""

from __future__ import annotations

import logging
import ssl
from pathlib import Path
from typing import Any, Self

from cluster.api import certificates
from cluster.api.durable_files import write_durably

log = logging.getLogger("trimaran.client")


class TrustedCa(ssl.SSLContext):
    """A TLS context for connections to trackers. Raises `CertificateError`.

    OpenSSL cannot remove a CA from a context, and aiohttp keeps its context. So this one passes each new connection to
    an inner context, which it can replace.
    """

    def __new__(cls, *_: object) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, ca: Path | None, client_certificate: tuple[Path, Path] | None) -> None:
        self._ca = ca
        self._client_certificate = client_certificate
        self._inner = certificates.tracker_context(ca, client_certificate)

    def wrap_bio(self, *positional: Any, **named: Any) -> ssl.SSLObject:
        return self._inner.wrap_bio(*positional, **named)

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
                self._inner = certificates.tracker_context(self._ca, self._client_certificate)
        except (OSError, certificates.CertificateError) as error:
            log.warning("the cluster has a new CA, but %s cannot be replaced: %s", self._ca, error)
