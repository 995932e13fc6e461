"""The keys that follow from the secret of a file link: all who have the link derive the same.

`file_link_trackers.py` certifies this peer and signs its tokens with them. A peer that does not have the link
has no such certificate, and fails in the TLS handshake.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from cluster.api.certificate_authority import PeerAuthority, root_certificate

_SALT: Final = b"trimaran file link 1"
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
# The authority's certificate is made by each peer for itself, and must be valid by any clock.
_BEGIN: Final = datetime(2000, 1, 1, tzinfo=UTC)
_END: Final = datetime(2999, 1, 1, tzinfo=UTC)


class FileLinkKeys:
    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        # 16 bytes more than the order has, so that all keys are equally probable (FIPS 186-5, A.2.1).
        number = int.from_bytes(self._derive("authority", 48)) % (_P256_ORDER - 1) + 1
        key = ec.derive_private_key(number, ec.SECP256R1())
        self.authority = PeerAuthority(root_certificate("Trimaran file link", key, _BEGIN, _END), key)
        self.token_key = Ed25519PrivateKey.from_private_bytes(self._derive("tokens", 32))

    def meeting_places(self, now: datetime | None = None) -> list[bytes]:
        """Return the place at which the peers of the link meet today: 20 bytes. Around midnight (UTC) there are two, because
        clocks differ. Without the secret, the places of two days do not show that they belong together."""
        now = now or datetime.now(UTC)
        days = sorted({(now + timedelta(hours=hours)).date() for hours in (-1, 1)})
        return [self._derive(f"meeting place {day}", 20) for day in days]

    def _derive(self, purpose: str, length: int) -> bytes:
        return HKDF(hashes.SHA256(), length, _SALT, purpose.encode()).derive(self._secret)
