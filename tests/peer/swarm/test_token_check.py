"""A peer accepts a token only from the peer, and for the group, that it names."""

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from cluster.api.tokens import Claims, VerifyingKey, sign_token
from peer.swarm.authorization import Authorizer, RequestRejectedError


@pytest.mark.parametrize(
    ("peer_id", "group", "code"), [("q", "boats", "token-other_peer"), ("p", "ships", "token-other_group")]
)
def test_a_token_is_for_one_peer_and_one_group(peer_id: str, group: str, code: str) -> None:
    key = Ed25519PrivateKey.generate()
    claims = Claims(user="ben", peer_id="p", group="boats", epoch=1, issued_at_ms=0, expires_at_ms=9000)
    token = sign_token(claims, key, "k")
    authorizer = Authorizer(wall_ms=lambda: 1000)
    authorizer.set_keys([VerifyingKey("k", key.public_key().public_bytes_raw())])
    assert authorizer.check(token, "p", "boats").user == "ben"
    with pytest.raises(RequestRejectedError) as rejected:
        authorizer.check(token, peer_id, group)
    assert (rejected.value.status, rejected.value.code) == (403, code)
