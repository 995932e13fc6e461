"""Signatures with a node's TLS key, for statements that travel outside of a TLS connection to that node."""

from __future__ import annotations

from typing import Literal

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from cluster.api.certificates import key_fingerprint

# The purpose is signed too, so that a signature cannot be reused for another one.
type Purpose = Literal["forwarding", "handover"]


def sign(key: ec.EllipticCurvePrivateKey, purpose: Purpose, statement: str) -> str:
    """Return the public key and its ECDSA signature, as at most 211 ASCII characters without spaces."""
    point = key.public_key().public_bytes(
        serialization.Encoding.X962, serialization.PublicFormat.CompressedPoint
    )
    signature = key.sign(_signed_bytes(purpose, statement), ec.ECDSA(hashes.SHA256()))
    return f"{point.hex()}.{signature.hex()}"


def signer_of(signature: str, purpose: Purpose, statement: str) -> str | None:
    """Return the fingerprint of the key that has signed a statement, or None if the signature is invalid."""
    try:
        point, der = map(bytes.fromhex, signature.split("."))
        key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)
        key.verify(der, _signed_bytes(purpose, statement), ec.ECDSA(hashes.SHA256()))
    except ValueError, InvalidSignature:
        return None
    return key_fingerprint(key)


def _signed_bytes(purpose: Purpose, statement: str) -> bytes:
    return f"trimaran {purpose}\n{statement}".encode()
