"""Interfaces to the cluster's certificate authority (CA).

The service and the HTTP handlers depend only on these protocols. The node package, which owns the keys and
certificates on disk, provides the implementations.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from cluster.api import types as t
from cluster.api.certificates import SSLInfo
from cluster.api.signatures import Purpose


class AuthorityError(Exception):
    """The CA rejected a certificate request, an invite or a joining node. Nothing was changed.

    `field` names the invalid field of the request body, if any. `denied` is true if the invite's secret is
    invalid.
    """

    def __init__(self, message: str, *, field: str = "", denied: bool = False, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.field = field
        self.denied = denied
        self.hint = hint


@dataclass(frozen=True, slots=True)
class Operator:
    """An authenticated cluster operator: the name in the client certificate, and the hex SHA-256 of its key."""

    name: str
    key: str
    node_id: str | None = None  # Set, with an empty `key`, when a member node acts as an operator.


class Authority(Protocol):
    """Issues certificates for peers, operators and nodes. The async methods do their work in a thread."""

    # The certificate of the cluster's CA in PEM format.
    ca_pem: str
    # The additional host names under which clients reach this node.
    names: list[str]
    # The secret with which this node signs its positions and removals. It lasts as long as the node's TLS key.
    position_key: bytes
    # The secret with which all nodes sign withdrawals. It lasts as long as the CA's key, and is empty without that.
    withdrawal_key: bytes
    # The signature with which a former node has named this one as its successor, or "".
    handover: str

    def hand_over(self, key_fingerprint: str) -> str:
        """Record that the node with this key succeeds this one, and return a signature of that. Blocks."""

    def sign(self, purpose: Purpose, statement: str) -> str:
        """Sign a statement with this node's TLS key."""

    def new_cas(self) -> list[str]:
        """Return the hex SHA-256 key fingerprint of each CA from the rotations that this node took part in."""

    def published_new_ca(self) -> str | None:
        """Return the entry of `new_cas` that clients are told to trust, or None before the first rotation."""

    def identify_client(self, connection: SSLInfo | None, prefix: str) -> Operator | None:
        """Return the name and key in a verified client certificate, or None if it does not have the role `prefix`.

        `prefix` is `OPERATOR_URI` or `NODE_URI`. The caller must still check in the replicated state that the operator
        is registered and not revoked, or that the node is a member.
        """

    def certify_operator(self, csr_pem: str, name: str) -> tuple[str, str, int]:
        """Issue an operator certificate. Blocks, and raises `AuthorityError`.

        Returns the certificate in PEM format, the hex SHA-256 of its key, and its expiry in Unix epoch ms.
        """

    async def certify_peer(self, peer_id: str, csr_pem: str) -> str:
        """Issue a peer certificate, after checking that `peer_id` matches the key. Raises `AuthorityError`.

        Returns the certificate chain (peer, then issuer) in PEM format.
        """

    async def signing_pin(self) -> str:
        """Return the pin of the CA that this node signs with. Raises `AuthorityError` if it has no CA key."""

    async def certify_node(self, body: t.JoinBody) -> t.JoinNodeResponse:
        """Issue the certificates for a joining node, and return them together with the CA's private key.

        The caller must check the invite first. Raises `AuthorityError`.
        """


class CaRotation(Protocol):
    """One node's steps in a rotation of the cluster's CA. Both are safe to retry, and raise `AuthorityError`."""

    async def next_ca(self) -> str:
        """Generate a new CA, switch this node to it, and return its key and certificates in PEM format.

        A retry generates a fresh key, because a node that was lost in the meantime may have the previous key.
        """

    async def use_ca(self, key_pem: str, *, publish: bool) -> None:
        """Reissue this node's certificates from the given CA. With `publish`, make clients trust only it."""
