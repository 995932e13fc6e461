"""Commands of the nodes themselves, and for operators."""

from __future__ import annotations

from typing import Final

from state_machine.limits import PARTITIONS
from state_machine.operations import Access, Done, Operation, Route
from state_machine.timestamps import Milliseconds

from .base import Command


class PutSigningKey(Command, tag="key.put"):
    """Add a node's public key, which verifies the sessions and tokens that the node signs."""

    key_id: str
    node_id: str
    public_key: bytes  # Ed25519, raw, 32 bytes
    at_ms: Milliseconds


class RetireSigningKey(Command, tag="key.retire"):
    """Accept the key's signatures only until `valid_until_ms`. The key is pruned after that."""

    key_id: str
    valid_until_ms: Milliseconds


ALL_PARTITIONS: Final = tuple(range(PARTITIONS))


class Prune(Command, tag="prune"):
    """Remove revocations, revoked sessions, retired keys, invites and rejections that expired before `before_ms`.

    The leader proposes it at intervals, with a margin for wrong clocks. The nodes then compare their states.
    """

    before_ms: Milliseconds
    is_clock_new: bool = False  # the leader has just started, or its clock was set: only make room
    partitions: tuple[int, ...] = ALL_PARTITIONS  # only the keys in these partitions of each table


class ForgetNode(Command, tag="node.forget"):
    """Revoke the invites of a removed node, and the permissions that its user had as its owner."""

    node_id: str


class ClaimTracker(Command, tag="node.claim"):
    """Note once that a node runs in a user's home. The first claim closes the registration, unless a policy was chosen."""

    node_id: str
    user: str
    is_founder: bool
    invite_hash: str | None  # with which the user registers at the first start


class PutOperator(Command, tag="operator.put"):
    """List an operator by the key of the certificate, or change when the certificate ends."""

    key: str  # hex SHA-256 of the public key
    name: str
    node_id: str  # of the node whose data folder has the private key; "" if it is elsewhere
    at_ms: Milliseconds
    expires_ms: Milliseconds  # when the certificate ends


@Route("DELETE", "/v1/cluster/operators/{key}", Access.OPERATOR, retry="safe")
class RevokeOperator(Command, Operation[Done], tag="operator.revoke"):
    """Revoke an operator."""

    key: str
    at_ms: Milliseconds = 0


class RecordAct(Command, tag="operator.act"):
    """Note what an operator is about to do. Refused for an operator who is not listed, or was revoked."""

    key: str  # of the operator; "" for a node, and for programs on the machine of an insecure node
    who: str
    address: str
    action: str
    parameters: dict[str, str]
    at_ms: Milliseconds


class EndAct(Command, tag="operator.act.end"):
    """Note how an operator's act ended. `number` is the value of its `RecordAct`."""

    number: int
    is_done: bool  # else it was refused


class NoteCa(Command, tag="ca.note"):
    """Note that clients were told to trust a new CA. A node whose certificate is older is not ready."""

    key: str  # hex SHA-256 of the CA's public key
    at_ms: Milliseconds


class RaiseLevel(Command, tag="level.raise"):
    """Allow the commands up to this level; see `levels.py`. The leader proposes it when every node understands them."""

    level: int
