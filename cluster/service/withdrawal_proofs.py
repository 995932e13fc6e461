"""Signs the records of withdrawn content, so that any member's device can have a lost one repeated.

The key is derived from the CA's, which all nodes share and a restored cluster keeps. Unlike the proof of a member's
removal, this proof therefore also works after `tracker restore`, unless that creates a new CA.
"""

from __future__ import annotations

import hmac

import msgspec

from cluster.api.types import WithdrawalProof
from state_machine.schema.withdrawals import Withdrawal


def sign(key: bytes, group_id: int, name: str, withdrawal: Withdrawal) -> WithdrawalProof:
    """Return the proof of a withdrawal. A node without the CA's key has an empty `key`, and cannot sign."""
    statement = msgspec.msgpack.encode((group_id, name, msgspec.structs.astuple(withdrawal)))
    signature = hmac.digest(key, statement, "sha256")[:16].hex() if key else ""
    return WithdrawalProof(name=name, withdrawal=withdrawal, signature=signature)


def is_genuine(key: bytes, group_id: int, proof: WithdrawalProof) -> bool:
    expected = sign(key, group_id, proof.name, proof.withdrawal).signature
    return bool(expected) and hmac.compare_digest(expected.encode(), proof.signature.encode())
