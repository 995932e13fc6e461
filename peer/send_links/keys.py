"""Derives a send link's CA key, token signing key and rendezvous keys from its secret, with HKDF-SHA256 (RFC 5869).

A *rendezvous key* is the name under which the peers of a link find each other in the DHT or the LAN. It
changes daily.

Every holder of the link derives the same keys, and issues its own certificate and tokens. A peer without the link has
no valid certificate, and fails the TLS handshake.

The salt, the labels and the CA's name are part of the protocol: changing one breaks existing links.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from cluster.api.certificate_authority import PeerAuthority, root_certificate
from cluster.api.certificates import derive_key
from trimaran.network.dht import rendezvous_days

_SALT: Final = b"trimaran file link 1"
# Each peer creates the CA certificate itself, so it must be valid by any clock.
_BEGIN: Final = datetime(2000, 1, 1, tzinfo=UTC)
_END: Final = datetime(2999, 1, 1, tzinfo=UTC)


class SendLinkKeys:
    """The keys of one link. `authority` issues peer certificates, and `token_key` signs tokens."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        key = derive_key(self._derive("authority", 48))
        self.authority = PeerAuthority(root_certificate("Trimaran file link", key, _BEGIN, _END), key)
        self.token_key = Ed25519PrivateKey.from_private_bytes(self._derive("tokens", 32))

    def rendezvous_keys(self, now: datetime | None = None) -> list[bytes]:
        """Return the 20-byte key of each of the `rendezvous_days`.

        Without the secret, the keys of different days cannot be linked.
        """
        # The label is part of the protocol: peers with different labels would not find each other.
        return [self._derive(f"meeting place {day}", 20) for day in rendezvous_days(now)]

    def _derive(self, purpose: str, length: int) -> bytes:
        return HKDF(hashes.SHA256(), length, _SALT, purpose.encode()).derive(self._secret)
