"""Determines which cluster a home belongs to, so that one cluster cannot add to or read another's part of a cache.

The CA file alone proves nothing, because a tracker can replace it with any certificate by announcing a rotation. A CA
counts only if it has certified this device, through a chain of CAs that includes those before a rotation.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from cluster.api.certificate_authority import certificate_to_pem
from cluster.api.certificates import CertificateError, load_key, parse_certificates, read_file
from cluster.api.invite_links import ca_pin_from_pem
from peer.home.home import Home
from trimaran.home import load_ca_pins, save_ca_pins


def update_ca_pins(home: Home, ca: Path | None) -> list[str]:
    """Return the pins of the cluster's CAs, the current one first, and save them for the library. Blocks.

    After a rotation, the saved pins apply until the device's certificate is renewed. There may be none.
    """
    saved, pins = load_ca_pins(home.folder), []
    with suppress(OSError, CertificateError):
        authorities = parse_certificates(read_file(ca, "CA certificate")) if ca else []
        chain = parse_certificates(home.certificate_file.read_bytes())
        # A tracker can also respond with the public chain of a device in another cluster.
        if chain and chain[0].public_key() == load_key(home.key_file).public_key():
            pins = _pins_of_issuers(chain, authorities)
    if not pins or not set(pins).isdisjoint(saved):
        pins = list(dict.fromkeys([*pins, *saved]))
    if pins != saved:
        with suppress(OSError):  # The disk may be full.
            save_ca_pins(home.folder, pins)
    return pins


def _pins_of_issuers(chain: list[x509.Certificate], authorities: list[x509.Certificate]) -> list[str]:
    """Follow the signatures from the first certificate of a chain, and return the pins of the CAs on the way."""
    pins, subject, candidates = [], chain[0], [*chain[1:], *authorities]
    while issuer := next((candidate for candidate in candidates if _has_issued(candidate, subject)), None):
        candidates.remove(issuer)
        subject = issuer
        if _constraints(issuer).path_length != 0:  # Otherwise it is one node's CA for peers.
            pins.append(ca_pin_from_pem(certificate_to_pem(issuer)))
    return pins


def _has_issued(issuer: x509.Certificate, subject: x509.Certificate) -> bool:
    try:
        subject.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature:
        return False
    return _constraints(issuer).ca  # Any member has a certified key with which to sign.


def _constraints(certificate: x509.Certificate) -> x509.BasicConstraints:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
    except x509.ExtensionNotFound:
        return x509.BasicConstraints(ca=False, path_length=None)
