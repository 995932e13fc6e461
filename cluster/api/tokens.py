"""Signing, verification and revocation of access tokens.

A token is a JWT (RFC 7519) that a tracker signs with Ed25519 (RFC 8037). See docs/design/access.md.

A revocation invalidates the tokens whose epoch is lower than its own. A user who is removed and joins again
gets a later epoch, so the new tokens are valid while the old ones stay revoked.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from functools import lru_cache
from typing import Any, Literal

import jwt
import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from jwt.algorithms import OKPAlgorithm
from msgspec import Struct

from trimaran.structs import FrozenStruct

ALGORITHM = "EdDSA"
TOKEN_CHARS_MAX = 2_048
SKEW_MS = 60_000  # The tolerated clock skew between trackers and peers.


class TokenFault(StrEnum):
    MALFORMED = "malformed"
    ALGORITHM = "algorithm"  # Not EdDSA, for example "none" or HMAC keyed with the public key.
    KEY_UNKNOWN = "key_unknown"  # The key may be new, so the verifier should fetch the keys again.
    KEY_RETIRED = "key_retired"
    SIGNATURE = "signature"
    EXPIRED = "expired"
    NOT_YET = "not_yet"  # Issued in the future by more than the tolerated skew.


class TokenError(Exception):
    """A token is invalid. The message never contains any part of the token."""

    def __init__(self, fault: TokenFault, message: str) -> None:
        super().__init__(message)
        self.fault = fault


class VerifyingKey(Struct, frozen=True):
    """A node's public signing key.

    A retired key has `valid_until_ms`, after which its signatures are rejected.
    """

    key_id: str
    public_key: bytes  # The 32 raw bytes of an Ed25519 key.
    valid_until_ms: int | None = None

    def is_valid_at(self, now_ms: int) -> bool:
        return self.valid_until_ms is None or now_ms < self.valid_until_ms

    @classmethod
    def from_raw(cls, key_id: str, raw: bytes, valid_until_ms: int | None = None) -> VerifyingKey:
        """Create a key from its 32 raw bytes. Raises `ValueError` if the bytes are invalid."""
        try:
            return cls(key_id, Ed25519PublicKey.from_public_bytes(raw).public_bytes_raw(), valid_until_ms)
        except UnsupportedAlgorithm as error:  # pragma: no cover - a build of OpenSSL without Ed25519
            raise ValueError("the installed OpenSSL does not support Ed25519") from error


class Claims(FrozenStruct):
    """The claims of an access token.

    `epoch` is the revision at which the user became a member, or a later one if the user's tokens have been
    revoked since. `group_id` distinguishes groups that have had the same name, and is 0 for send links.
    `key_id` names the signing key. Verification fills it in, and signing ignores it.
    """

    user: str
    peer_id: str
    group: str
    epoch: int
    issued_at_ms: int
    expires_at_ms: int
    key_id: str = ""
    group_id: int = 0


# The wire format, with times in Unix epoch seconds. `sign_token` must write the same
# fields. A new field needs a default, or tokens that were issued before an upgrade become invalid.
class _TokenPayload(Struct, frozen=True):
    aud: Literal["pieces"]
    sub: str
    peer: str
    group: str
    epoch: int
    iat: int
    exp: int
    gid: int


def sign_token(claims: Claims, key: Ed25519PrivateKey, key_id: str) -> str:
    """Return a signed token. Times are rounded down to whole seconds."""
    payload = {
        "aud": "pieces",
        "sub": claims.user,
        "peer": claims.peer_id,
        "group": claims.group,
        "gid": claims.group_id,
        "epoch": claims.epoch,
        "iat": claims.issued_at_ms // 1000,
        "exp": claims.expires_at_ms // 1000,
    }
    return jwt.encode(payload, _as_jwk(key), algorithm=ALGORITHM, headers={"kid": key_id})


def _as_jwk(key: Ed25519PrivateKey | Ed25519PublicKey) -> jwt.PyJWK:
    """Convert a key to a JSON Web Key (RFC 8037), which every supported release of PyJWT accepts without a warning."""
    return jwt.PyJWK.from_json(OKPAlgorithm.to_jwk(key), ALGORITHM)


def verify_token(token: str, keys: Mapping[str, VerifyingKey], now_ms: int) -> Claims:
    """Verify a token's signature and lifetime, and return its claims. Raises `TokenError`.

    The caller must still check the peer id, the group and `Revocations.is_revoked`.
    """
    if len(token) > TOKEN_CHARS_MAX or not token.isascii():
        raise TokenError(TokenFault.MALFORMED, "not a token")
    try:
        header = _header(token.partition(".")[0])
    except jwt.PyJWTError as error:
        raise TokenError(TokenFault.MALFORMED, "not a token") from error
    # The header is untrusted, so it must not select the algorithm (RFC 8725, section 3.1).
    if header.get("alg") != ALGORITHM:
        raise TokenError(TokenFault.ALGORITHM, "the token is not signed with EdDSA")
    key_id = header.get("kid")
    key = keys.get(key_id) if isinstance(key_id, str) else None
    if key is None or not isinstance(key_id, str):
        raise TokenError(TokenFault.KEY_UNKNOWN, "the token is signed with an unknown key")
    if not key.is_valid_at(now_ms):
        raise TokenError(TokenFault.KEY_RETIRED, "the token is signed with a retired key")
    payload = _signed_payload(token, key.public_key)
    # Skew is tolerated only for the issue time. Expiry is exact, because revocations are kept only until the
    # affected tokens expire.
    if now_ms >= payload.exp * 1000:
        raise TokenError(TokenFault.EXPIRED, "the token has expired")
    if payload.iat * 1000 > now_ms + SKEW_MS:
        raise TokenError(TokenFault.NOT_YET, "the token was issued in the future")
    return Claims(
        user=payload.sub,
        peer_id=payload.peer,
        group=payload.group,
        epoch=payload.epoch,
        issued_at_ms=payload.iat * 1000,
        expires_at_ms=payload.exp * 1000,
        key_id=key_id,
        group_id=payload.gid,
    )


@lru_cache(maxsize=4096)
def _signed_payload(token: str, public_key: bytes) -> _TokenPayload:
    """Verify a token's signature and return its payload. Raises `TokenError`.

    The result is cached, because every request for a piece carries a token.
    """
    try:
        decoded = jwt.decode(
            token,
            _as_jwk(Ed25519PublicKey.from_public_bytes(public_key)),
            algorithms=[ALGORITHM],
            # `verify_token` checks the times, with the caller's clock and more precise errors.
            options={
                "verify_exp": False,
                "verify_nbf": False,
                "verify_iat": False,
                "verify_aud": False,
                "verify_iss": False,
                "verify_sub": False,
                "verify_jti": False,
            },
        )
        return msgspec.convert(decoded, _TokenPayload, strict=True)
    except jwt.InvalidSignatureError as error:
        raise TokenError(TokenFault.SIGNATURE, "the token's signature is wrong") from error
    except (jwt.PyJWTError, msgspec.ValidationError, ValueError, TypeError) as error:
        raise TokenError(TokenFault.MALFORMED, "not a token") from error


@lru_cache(maxsize=256)
def _header(segment: str) -> dict[str, Any]:
    """Decode the header of a token. It is cached, because all tokens signed with the same key have the same header."""
    # PyJWT parses only whole tokens, so an empty payload ("e30" is `{}`) and an empty signature are appended.
    return jwt.get_unverified_header(f"{segment}.e30.")


class Revocations:
    """A peer's token revocation list.

    A revocation applies to a whole group, to one user, or to one version of a file. It invalidates the tokens
    in that scope that have a lower epoch.
    """

    def __init__(self) -> None:
        # Maps group -> (user, manifest id) -> epoch. "" in the scope means all users or all versions.
        self.epochs: dict[str, dict[tuple[str, str], int]] = {}

    def __len__(self) -> int:
        return sum(map(len, self.epochs.values()))

    def add(self, group: str, epoch: int, *, user: str = "", manifest_id: str = "") -> None:
        """Add a revocation. Within one scope, the highest epoch wins."""
        epochs = self.epochs.setdefault(group, {})
        epochs[user, manifest_id] = max(epoch, epochs.get((user, manifest_id), 0))

    def replace(self, group: str, revocations: Iterable[tuple[str, str, int]]) -> None:
        """Replace a group's revocations with a tracker's list of (user, manifest id, epoch)."""
        self.epochs.pop(group, None)
        for user, manifest_id, epoch in revocations:
            self.add(group, epoch, user=user, manifest_id=manifest_id)

    def lift(self, group: str, manifest_id: str, revision: int) -> bool:
        """Remove the revocation of a version that was published again at `revision`. Return whether there was one.

        A later revocation, which may have been delivered ahead of the stream order, stays in force.
        """
        epochs, scope = self.epochs.get(group, {}), ("", manifest_id)
        is_lifted = scope in epochs and epochs[scope] <= revision
        if is_lifted:
            del epochs[scope]
        return is_lifted

    def is_revoked(self, claims: Claims, manifest_id: str = "") -> bool:
        """Return whether the token is revoked, either entirely or for the file version `manifest_id`."""
        epochs = self.epochs.get(claims.group, {})
        # A revocation names a user or a version, never both.
        whole_group, this_user, this_version = ("", ""), (claims.user, ""), ("", manifest_id)
        scopes = (whole_group, this_user, this_version)
        return any(claims.epoch < epochs[scope] for scope in scopes if scope in epochs)
