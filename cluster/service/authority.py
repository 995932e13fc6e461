"""The interfaces of the certificate authority that the service uses.

`cluster/node/join.py` implements `Authority`, and `cluster/node/certificates/renewal.py` implements `CaRotation`.
"""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from typing import Protocol

from cluster.api import types as t
from cluster.api.certificates import SSLInfo


class AuthorityError(Exception):
    """The authority refused a certificate, an invite, or a node that wants to join. Nothing was changed.

    `field` names the wrong field of the request body, if there is one. `denied` means that the invite's secret is not
    valid.
    """

    def __init__(self, message: str, *, field: str = "", denied: bool = False, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.field = field
        self.denied = denied
        self.hint = hint


@dataclass(frozen=True, slots=True)
class Operator:
    """The name in an operator's certificate, and the hex SHA-256 of its key."""

    name: str
    key: str
    node_id: str | None = None  # of a member node that acts like an operator, without a key in the list


class Authority(Protocol):
    """Issues certificates for peers and nodes. The coroutines do their work in a thread."""

    def ca_pem(self) -> str:
        """Return the certificate of the cluster's CA."""

    def new_cas(self) -> list[str]:
        """Return the CAs of all rotations in which this node's certificate took part, as hex SHA-256 of their keys."""

    def published_new_ca(self) -> str | None:
        """Return the one of `new_cas` that clients are told to trust; None before the first rotation."""

    def names(self) -> list[str]:
        """Return the hosts at which this node is dialled, besides that of its address."""

    def operator_of(self, connection: SSLInfo) -> Operator | None:
        """Return whom the CA has certified as an operator, at the other end of a verified connection; else None.

        The replicated state says whether that operator is listed.
        """

    def node_key_of(self, connection: SSLInfo) -> str | None:
        """Return the hex SHA-256 of the key of a node at the other end of a verified connection; None for others."""

    async def certify_operator(self, csr_pem: str, name: str) -> tuple[str, str, int]:
        """Return an operator's certificate, the hex SHA-256 of its key, and the end of its validity in Unix epoch ms.

        Raises `AuthorityError`.
        """

    def peer_client_context(self) -> ssl.SSLContext:
        """Return the context with which this node connects to a peer. Blocks while it reads files."""

    async def certify_peer(self, peer_id: str, csr_pem: str) -> tuple[str, int]:
        """Certify the key of a peer, after checking that `peer_id` belongs to it. Raises `AuthorityError`.

        Returns the peer's certificate and that of its issuer in PEM, and the expiry in Unix epoch ms.
        """

    async def signing_pin(self) -> str:
        """Return the pin of the CA whose key this node has. Raises `AuthorityError` if it has none."""

    async def certify_node(self, body: t.JoinBody) -> t.JoinAnswer:
        """Return all that a new node needs, with the CA's key. The caller checks the invite. Raises `AuthorityError`."""


class CaRotation(Protocol):
    """One node's part in a rotation of the cluster's CA. Both methods may be repeated, and raise `AuthorityError`."""

    async def next_ca(self) -> str:
        """Make and use the next CA, and return its key and certificates.

        The key is new also after an interrupted rotation, because a node that is lost since may have the earlier one.
        """

    async def use_ca(self, key_pem: str, *, publish: bool) -> None:
        """Issue this node's certificates with that CA. With `publish`, tell clients to trust only that CA."""
