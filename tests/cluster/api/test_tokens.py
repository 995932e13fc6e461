"""Token and session verification, the reasons for rejection, and revocation."""

from __future__ import annotations

import base64
import hashlib
import hmac

import jwt
import orjson
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st
from jwt.algorithms import OKPAlgorithm

from cluster.api.tokens import (
    Claims,
    Revocations,
    TokenError,
    TokenFault,
    VerifyingKey,
    sign_token,
    verify_token,
)

KEY = Ed25519PrivateKey.generate()
NOW_MS = 1_800_000_000_000
CLAIMS = Claims(
    user="anna",
    peer_id="p" * 52,
    group="boats",
    epoch=17,
    issued_at_ms=NOW_MS,
    expires_at_ms=NOW_MS + 1_800_000,
    key_id="n1-a",
)
KEYS = {"n1-a": VerifyingKey("n1-a", KEY.public_key().public_bytes_raw())}
TOKEN = sign_token(CLAIMS, KEY, "n1-a")


def fault(token: str, now_ms: int = NOW_MS, keys: dict[str, VerifyingKey] = KEYS) -> TokenFault:
    with pytest.raises(TokenError) as caught:
        verify_token(token, keys, now_ms)
    assert token[:20] not in str(caught.value), "the error must not quote the token"
    return caught.value.fault


def part(value: object) -> str:
    return base64.urlsafe_b64encode(orjson.dumps(value)).rstrip(b"=").decode()


def test_valid_token_returns_its_claims() -> None:
    assert verify_token(TOKEN, KEYS, NOW_MS) == CLAIMS


def test_token_is_valid_only_during_its_lifetime() -> None:
    last_ms = CLAIMS.expires_at_ms - 1
    assert verify_token(TOKEN, KEYS, last_ms) == CLAIMS
    assert fault(TOKEN, last_ms + 1) is TokenFault.EXPIRED
    assert verify_token(TOKEN, KEYS, NOW_MS - 60_000) == CLAIMS
    assert fault(TOKEN, NOW_MS - 60_001) is TokenFault.NOT_YET


def test_cached_token_is_rejected_after_its_key_is_replaced_or_removed() -> None:
    assert verify_token(TOKEN, KEYS, NOW_MS) == CLAIMS
    replaced = {"n1-a": VerifyingKey("n1-a", Ed25519PrivateKey.generate().public_key().public_bytes_raw())}
    assert fault(TOKEN, keys=replaced) is TokenFault.SIGNATURE
    assert fault(TOKEN, keys={}) is TokenFault.KEY_UNKNOWN


def test_unknown_and_retired_keys() -> None:
    assert fault(sign_token(CLAIMS, Ed25519PrivateKey.generate(), "n1-a")) is TokenFault.SIGNATURE
    assert fault(sign_token(CLAIMS, KEY, "n9-z")) is TokenFault.KEY_UNKNOWN
    retired = {"n1-a": VerifyingKey("n1-a", KEY.public_key().public_bytes_raw(), NOW_MS)}
    assert fault(TOKEN, NOW_MS, retired) is TokenFault.KEY_RETIRED
    assert verify_token(TOKEN, retired, NOW_MS - 1) == CLAIMS, "what it signed counts until it is retired"


def test_header_cannot_select_the_algorithm() -> None:
    _, payload, signature = TOKEN.split(".")
    public = KEY.public_key().public_bytes_raw()
    for algorithm in ("none", "None", "HS256", "ES256", "RS256", "", None, 7, ["EdDSA"]):
        forged = f"{part({'alg': algorithm, 'typ': 'JWT', 'kid': 'n1-a'})}.{payload}"
        mac = base64.urlsafe_b64encode(hmac.new(public, forged.encode(), hashlib.sha256).digest())
        for end in ("", signature, mac.rstrip(b"=").decode()):
            assert fault(f"{forged}.{end}") in (TokenFault.ALGORITHM, TokenFault.MALFORMED)
    confused = jwt.encode(
        {"aud": "pieces"}, jwt.Key.load(public, "HS256"), algorithm="HS256", headers={"kid": "n1-a"}
    )
    assert fault(confused) is TokenFault.ALGORITHM
    assert fault(f"{part({'alg': 'EdDSA'})}.{payload}.{signature}") is TokenFault.KEY_UNKNOWN
    assert fault(f"{part({'alg': 'EdDSA', 'kid': ['n1-a']})}.{payload}.{signature}") in (
        TokenFault.KEY_UNKNOWN,
        TokenFault.MALFORMED,
    )


@pytest.mark.parametrize(
    "change",
    [
        {"epoch": "17"},
        {"epoch": 17.5},
        {"exp": "x"},
        {"exp": 1e300},
        {"sub": None},
        {"peer": 1},
        {"iat": True},
    ],
)
def test_claims_of_wrong_types_are_malformed_even_when_signed(change: dict[str, object]) -> None:
    good = jwt.decode(TOKEN, options={"verify_signature": False})
    signed = jwt.encode(
        good | change,
        jwt.PyJWK.from_json(OKPAlgorithm.to_jwk(KEY)),
        algorithm="EdDSA",
        headers={"kid": "n1-a"},
    )
    assert fault(signed) is TokenFault.MALFORMED


def test_garbage_is_malformed() -> None:
    for garbage in ("", ".", "..", "a.b.c", "é" * 10, TOKEN + "x" * 3_000, TOKEN.replace(".", ""), "\0"):
        with pytest.raises(TokenError) as caught:
            verify_token(garbage, KEYS, NOW_MS)
        assert caught.value.fault is TokenFault.MALFORMED


@given(position=st.integers(0, len(TOKEN) - 1), letter=st.sampled_from("AbZz09-_.=\0é"))
def test_token_with_one_changed_character_is_rejected(position: int, letter: str) -> None:
    changed = TOKEN[:position] + letter + TOKEN[position + 1 :]
    try:
        claims = verify_token(changed, KEYS, NOW_MS)
    except TokenError:
        return
    # The last base64 character has unused bits, so changing it may leave the signed bytes the same.
    assert claims == CLAIMS
    assert changed == TOKEN or position in (len(TOKEN) - 1, TOKEN.index(".") - 1)


@given(text=st.text(max_size=200))
def test_arbitrary_text_raises_only_token_error(text: str) -> None:
    with pytest.raises(TokenError):
        verify_token(text, KEYS, NOW_MS)


def test_revocation_covers_older_tokens_in_its_scope() -> None:
    known = Revocations()
    assert not known.is_revoked(CLAIMS, "m")
    known.add("ships", 99)
    known.add("boats", 99, user="ben")
    known.add("boats", 99, manifest_id="other")
    known.add("boats", 17, user="anna")
    assert not known.is_revoked(CLAIMS, "m"), "a membership that began at the removal is not older"
    known.add("boats", 18, manifest_id="m")
    assert known.is_revoked(CLAIMS, "m")
    assert not known.is_revoked(CLAIMS, "n")
    assert not known.lift("boats", "m", 17), "the revocation is newer than the publication"
    assert known.lift("boats", "m", 18)
    assert not known.is_revoked(CLAIMS, "m")
    known.add("boats", 20, user="anna")
    known.add("boats", 19, user="anna")
    assert known.is_revoked(CLAIMS)
    known.replace("boats", [("", "", 16)])
    assert not known.is_revoked(CLAIMS)
    known.add("boats", 18)
    assert known.is_revoked(CLAIMS)


_NAMES = st.sampled_from(["", "a", "b"])
_ROWS = st.lists(st.tuples(st.sampled_from("gh"), _NAMES, _NAMES, st.integers(0, 9)), max_size=12)


@given(
    rows=_ROWS,
    group=st.sampled_from("gh"),
    user=st.sampled_from("ab"),
    manifest=_NAMES,
    epoch=st.integers(0, 9),
)
def test_revocations_match_a_reference_model(
    rows: list[tuple[str, str, str, int]], group: str, user: str, manifest: str, epoch: int
) -> None:
    known = Revocations()
    rows = [row for row in rows if not (row[1] and row[2])]
    for g, u, m, e in rows:
        known.add(g, e, user=u, manifest_id=m)
    claims = Claims(user=user, peer_id="p", group=group, epoch=epoch, issued_at_ms=0, expires_at_ms=1)
    expected = any(
        g == group and epoch < e and ((u == "" and m == "") or u == user or (m and m == manifest))
        for g, u, m, e in rows
    )
    assert known.is_revoked(claims, manifest) == expected
