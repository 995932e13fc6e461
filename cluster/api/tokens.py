"""Signed tokens and sessions: signing and verifying them, and the revocations that void tokens.

Trackers sign with this module (`cluster/service/signing_keys.py`) and check sessions (`cluster/service/sessions.py`).
Peers check each other's tokens (`peer/swarm/authorization.py`).

A token lets a peer fetch pieces of a group's files from other peers. A tracker signs it, and every peer can verify it
without asking a tracker. It states that `user` has been a member of `group` since revision `epoch`, and that the
user's peer `peer_id` may fetch pieces until `exp`. A revocation voids the tokens whose epoch is lower than its own. A
session lets a user call the trackers. Both are JWTs (RFC 7519), signed with Ed25519 (RFC 8037).

Trackers read the verifying keys and the revocations from the replicated state, and peers learn them from the event
stream.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from functools import lru_cache
from typing import Any, Literal, TypeVar

import jwt
import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from msgspec import Struct

ALGORITHM = "EdDSA"
TOKEN_CHARS_MAX = 2_048
SKEW_MS = 60_000  # how far the clocks of trackers and peers may differ

_P = TypeVar("_P")


class TokenFault(StrEnum):
    MALFORMED = "malformed"
    ALGORITHM = "algorithm"  # not EdDSA: "none", HMAC with the public key, ...
    KEY_UNKNOWN = "key_unknown"  # the key may be new: fetch the keys again
    KEY_RETIRED = "key_retired"
    SIGNATURE = "signature"
    PURPOSE = "purpose"  # a session in the place of a token, or a token in the place of a session
    EXPIRED = "expired"
    NOT_YET = "not_yet"  # issued in the future, beyond the allowed skew


class TokenError(Exception):
    """A token or a session is not valid. The message is for people, and contains no part of the token."""

    def __init__(self, fault: TokenFault, message: str) -> None:
        super().__init__(message)
        self.fault = fault


class VerifyingKey(Struct, frozen=True):
    """A node's public key. `valid_until_ms` is set for a retired key, whose signatures are valid until then."""

    key_id: str
    public_key: bytes  # raw Ed25519
    valid_until_ms: int | None = None

    @classmethod
    def from_raw(cls, key_id: str, raw: bytes, valid_until_ms: int | None = None) -> VerifyingKey:
        """Create a key from its 32 raw bytes. Raises `ValueError` when they are no key."""
        try:
            return cls(key_id, Ed25519PublicKey.from_public_bytes(raw).public_bytes_raw(), valid_until_ms)
        except UnsupportedAlgorithm as error:  # pragma: no cover - a build of OpenSSL without Ed25519
            raise ValueError("this computer's OpenSSL has no Ed25519") from error


class Claims(Struct, frozen=True, kw_only=True):
    """The content of a token. `epoch` is the revision at which the user became a member. `group_id` distinguishes groups
    that had the same name; 0 in file links."""

    user: str
    peer_id: str
    group: str
    epoch: int
    issued_at_ms: int
    expires_at_ms: int
    key_id: str = ""
    group_id: int = 0


class SessionClaims(Struct, frozen=True, kw_only=True):
    """The content of a session. A change of password raises the user's session epoch, and voids older sessions."""

    user: str
    session_id: str
    epoch: int
    issued_at_ms: int
    expires_at_ms: int
    key_id: str = ""


class _TokenPayload(Struct, frozen=True):
    aud: Literal["pieces"]
    sub: str
    peer: str
    group: str
    epoch: int
    iat: int
    exp: int
    gid: int


class _SessionPayload(Struct, frozen=True):
    aud: Literal["session"]
    sub: str
    sid: str
    epoch: int
    iat: int
    exp: int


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
    return jwt.encode(payload, key, algorithm=ALGORITHM, headers={"kid": key_id})


def sign_session(claims: SessionClaims, key: Ed25519PrivateKey, key_id: str) -> str:
    payload = {
        "aud": "session",
        "sub": claims.user,
        "sid": claims.session_id,
        "epoch": claims.epoch,
        "iat": claims.issued_at_ms // 1000,
        "exp": claims.expires_at_ms // 1000,
    }
    return jwt.encode(payload, key, algorithm=ALGORITHM, headers={"kid": key_id})


def verify_token(
    token: str, keys: Mapping[str, VerifyingKey], now_ms: int, *, skew_ms: int = SKEW_MS
) -> Claims:
    """Return the content of a valid token. Raises `TokenError`.

    The caller checks its peer and its group, and the revocations by `Revocations.covers`.
    """
    key_id, decoded = _verify(token, keys, now_ms)
    payload = _convert(decoded, _TokenPayload, "pieces")
    _check_times(payload.iat, payload.exp, now_ms, skew_ms)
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


def verify_session(
    token: str,
    keys: Mapping[str, VerifyingKey],
    now_ms: int,
    *,
    skew_ms: int = SKEW_MS,
    check_times: bool = True,
) -> SessionClaims:
    """Return the content of a valid session. Raises `TokenError`. The caller checks whether the session was revoked."""
    key_id, decoded = _verify(token, keys, now_ms)
    payload = _convert(decoded, _SessionPayload, "session")
    if check_times:
        _check_times(payload.iat, payload.exp, now_ms, skew_ms)
    return SessionClaims(
        user=payload.sub,
        session_id=payload.sid,
        epoch=payload.epoch,
        issued_at_ms=payload.iat * 1000,
        expires_at_ms=payload.exp * 1000,
        key_id=key_id,
    )


def _verify(token: str, keys: Mapping[str, VerifyingKey], now_ms: int) -> tuple[str, dict[str, Any]]:
    if len(token) > TOKEN_CHARS_MAX or not token.isascii():
        raise TokenError(TokenFault.MALFORMED, "not a token")
    try:
        header = _header(token.partition(".")[0])
    except jwt.PyJWTError as error:
        raise TokenError(TokenFault.MALFORMED, "not a token") from error
    # The sender writes the header, so the sender must not choose the algorithm (RFC 8725, 3.1).
    if header.get("alg") != ALGORITHM:
        raise TokenError(TokenFault.ALGORITHM, "the token is not signed with EdDSA")
    key_id = header.get("kid")
    key = keys.get(key_id) if isinstance(key_id, str) else None
    if key is None or not isinstance(key_id, str):
        raise TokenError(TokenFault.KEY_UNKNOWN, "the token is signed with an unknown key")
    if key.valid_until_ms is not None and now_ms >= key.valid_until_ms:
        raise TokenError(TokenFault.KEY_RETIRED, "the token is signed with a retired key")
    return key_id, _signed_payload(token, key.public_key)


@lru_cache(maxsize=4096)
def _signed_payload(token: str, public_key: bytes) -> dict[str, Any]:
    """Check the signature of a token, and return its payload. Raises `TokenError`.

    It is cached, because a session comes with every request, and the check costs as much as the rest of a write.
    """
    try:
        decoded: dict[str, Any] = jwt.decode(
            token,
            Ed25519PublicKey.from_public_bytes(public_key),
            algorithms=[ALGORITHM],
            # `_check_times` and `_convert` check the payload, with the caller's clock and more precise errors.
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
    except jwt.InvalidSignatureError as error:
        raise TokenError(TokenFault.SIGNATURE, "the token's signature is wrong") from error
    except (jwt.PyJWTError, ValueError, TypeError) as error:
        raise TokenError(TokenFault.MALFORMED, "not a token") from error
    return decoded


@lru_cache(maxsize=256)
def _header(segment: str) -> dict[str, Any]:
    """Decode the header of a token. It is cached, because all tokens signed with the same key have the same header."""
    return jwt.get_unverified_header(f"{segment}.e30.")


def _convert(decoded: dict[str, Any], payload: type[_P], audience: str) -> _P:
    try:
        return msgspec.convert(decoded, payload, strict=True)
    except msgspec.ValidationError as error:
        fault = TokenFault.MALFORMED if decoded.get("aud") in (audience, None) else TokenFault.PURPOSE
        raise TokenError(fault, "the token is for another purpose") from error


def _check_times(issued_at: int, expires_at: int, now_ms: int, skew_ms: int) -> None:
    # A token ends exactly at its expiry, because a revocation is kept no longer than that. Differing clocks are
    # allowed for only in the time of issue.
    if now_ms >= expires_at * 1000:
        raise TokenError(TokenFault.EXPIRED, "the token has expired")
    if issued_at * 1000 > now_ms + skew_ms:
        raise TokenError(TokenFault.NOT_YET, "the token was issued in the future")


class Revocations:
    """The revocations that a peer knows.

    A revocation voids the older tokens of a group: all of them, those of one user, or those for one version of a file.
    """

    def __init__(self) -> None:
        # By group, and then by (user, manifest id). None means all users, or all versions.
        self._epochs: dict[str, dict[tuple[str | None, str | None], int]] = {}

    def __len__(self) -> int:
        return sum(map(len, self._epochs.values()))

    def add(self, group: str, epoch: int, *, user: str | None = None, manifest_id: str | None = None) -> None:
        """Add a revocation. Of several for the same tokens, the one with the highest epoch counts."""
        epochs = self._epochs.setdefault(group, {})
        scope = (user or None, manifest_id or None)  # trackers send "" for all
        epochs[scope] = max(epoch, epochs.get(scope, epoch))

    def replace(self, group: str, revocations: Iterable[tuple[str, str, int]]) -> None:
        """Replace all revocations of a group by those that a tracker listed: (user, manifest id, epoch)."""
        self._epochs.pop(group, None)
        for user, manifest_id, epoch in revocations:
            self.add(group, epoch, user=user, manifest_id=manifest_id)

    def lift(self, group: str, *, manifest_id: str) -> None:
        """Remove the revocation of one version of a file, because the version was published again."""
        self._epochs.get(group, {}).pop((None, manifest_id), None)

    def covers(self, claims: Claims, manifest_id: str | None = None) -> bool:
        """Whether a token with these claims is void, for the group or for this version of a file."""
        epochs = self._epochs.get(claims.group, {})
        scopes = ((None, None), (claims.user, None), (None, manifest_id))
        return any(claims.epoch < epochs[scope] for scope in scopes if scope in epochs)
