"""Stand-ins for TLS. There is no handshake and no encryption, but a server learns its client's certificate.

The tracker and the piece server therefore authenticate their clients as in production. Clients do not check the
server, because no host of the simulation answers in another's place.
"""

from __future__ import annotations

import math
import ssl
from functools import cache
from typing import Any, Final, Self

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from cluster.api.certificate_authority import CLIENT
from cluster.api.certificates import PEER_URI
from cluster.api.logins import PUBLIC_CA, Login
from cluster.client import tracker_pool
from peer.home.identity import Identity

from .loop import patch


class Certificate(ssl.SSLContext):
    """A certificate in DER. It serves as the client's TLS context, and as the server's `ssl_object`."""

    def __new__(cls, _der: bytes) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, der: bytes) -> None:
        self._der = der

    def getpeercert(self, binary_form: bool) -> bytes:
        return self._der

    # The other members are those of `TrustedCa`.

    has_ca_file = True

    def presenting(self, login: Login) -> Certificate:
        return _certificate(login.der)

    def switch_to(self, ca_pem: str) -> None:
        """Do nothing, because the CA is never rotated."""


_certificate: Final = cache(Certificate)  # A context is expensive, and aiohttp pools connections by context.
_NO_CERTIFICATE: Final = Certificate(b"")


class Authority:
    """The part of a node's `Authority` that the simulated requests use. It issues empty certificates."""

    ca_pem = ""
    names = ()
    handover = ""
    position_key = withdrawal_key = b"simulation"

    def new_cas(self) -> list[str]:
        return []

    def identify_client(self, connection: object, prefix: str) -> None:
        """Recognize no operator and no node, because the only simulated clients are devices."""

    def peer_client_context(self) -> Certificate:
        return _NO_CERTIFICATE

    async def certify_peer(self, peer_id: str, csr_pem: str) -> str:
        return ""


def install() -> None:
    """Give each peer one permanent certificate, because a real one would expire by the real clock."""
    by_peer_id: dict[str, Certificate] = {}

    def peer_certificate(identity: Identity) -> Certificate:
        if identity.peer_id not in by_peer_id:
            names = [x509.UniformResourceIdentifier(PEER_URI + identity.peer_id)]
            issued = PUBLIC_CA.issue(
                identity.key.public_key(), "peer", names=names, usages=[CLIENT], days=1, now=None
            )
            by_peer_id[identity.peer_id] = Certificate(issued.public_bytes(Encoding.DER))
        return by_peer_id[identity.peer_id]

    async def ignore(*_: Any) -> None:
        pass

    patch(tracker_pool, TrustedCa=lambda *_: _NO_CERTIFICATE)
    patch(
        Identity,
        client_context=peer_certificate,
        server_context=peer_certificate,
        has_certificate=True,
        certificate_request=lambda _: "",
        set_certificate=ignore,
        renewal_in_seconds=lambda _: math.inf,
    )
