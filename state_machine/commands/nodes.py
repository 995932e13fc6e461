"""Commands that operators send, or that the nodes propose themselves.

These commands have no actor, because the proposing node has already authorized them. Most have no route either.
"""

from __future__ import annotations

from typing import ClassVar, Final

from state_machine.cluster_version import CLUSTER_VERSION_1_2
from state_machine.limits import PARTITIONS
from state_machine.schema.fields import Number
from state_machine.schema.operations import Access, Done, Operation, Route
from state_machine.schema.timestamps import Milliseconds

from .base import Command


class PutSigningKey(Command, tag="key.put"):
    """Add a node's public key, which verifies the tokens that the node signs."""

    key_id: str
    node_id: str
    public_key: bytes  # A raw Ed25519 key of 32 bytes.
    at_ms: Milliseconds


class RetireSigningKey(Command, tag="key.retire"):
    """Accept the key's signatures only until `valid_until_ms`. The key is pruned after that."""

    key_id: str
    valid_until_ms: Milliseconds


ALL_PARTITIONS: Final = tuple(range(PARTITIONS))


class Prune(Command, tag="prune"):
    """Remove revocations, retired keys, invites and other rows that expired before `before_ms`.

    The leader proposes this command periodically, with a margin for clock skew. The nodes then compare their
    states.
    """

    before_ms: Milliseconds
    # The leader has just started or its clock has jumped, so prune only tables that are filling up.
    is_clock_new: bool = False
    partitions: tuple[int, ...] = ALL_PARTITIONS  # The hash partitions of each table to prune.


class ForgetNode(Command, tag="node.forget"):
    """Revoke the invites of a removed node, and the permissions that its user had as its owner."""

    node_id: str


class ClaimTracker(Command, tag="node.claim"):
    """Record that a node runs on a user's device, which makes the user a tracker owner.

    Only the first claim for a node sets its owner. The cluster's first claim makes registration invite-only,
    unless an operator has set a policy.
    """

    node_id: str
    user: str
    is_founder: bool  # This node created the cluster.
    invite_hash: str | None  # The account invite with which the user registers at the first start.
    peer_id: str = ""  # The device on which the node runs.


class PutDiscoverySecret(Command, tag="discovery_secret.put"):
    """Record the cluster's nodes, and adopt `secret` if there is no discovery secret or a node was removed."""

    min_cluster_version: ClassVar[int] = CLUSTER_VERSION_1_2

    secret: bytes  # 32 random bytes.
    node_ids: tuple[str, ...]


class PutOperator(Command, tag="operator.put"):
    """Add an operator, or extend the expiry of an existing operator."""

    key: str  # The hex SHA-256 of the certificate's public key.
    name: str
    node_id: str  # The node whose data directory has the private key, or "" if it is stored elsewhere.
    at_ms: Milliseconds
    expires_ms: Milliseconds  # When the certificate expires.


@Route("DELETE", "/v1/cluster/operators/{key}", Access.OPERATOR, retry="safe")
class RevokeOperator(Command, Operation[Done], tag="operator.revoke"):
    """Revoke an operator."""

    key: str
    at_ms: Milliseconds = 0


class RecordOperatorAction(Command, tag="operator.action"):
    """Add an entry to the operator audit log before the action runs.

    Rejected for an unknown or revoked operator.
    """

    key: str  # The operator's key, or "" for a node.
    who: str
    address: str
    action: str
    parameters: dict[str, str]
    at_ms: Milliseconds


class FinishOperatorAction(Command, tag="operator.act.end"):
    """Record the result of an operator's action. `number` is the result of its `RecordOperatorAction`."""

    number: int
    is_done: bool  # False if the action was rejected.


class RecordCa(Command, tag="ca.record"):
    """Record that clients were told to trust a new CA. A node with a certificate from an older CA is not ready."""

    key: str  # The hex SHA-256 of the CA's public key.
    at_ms: Milliseconds


class RaiseClusterVersion(Command, tag="cluster_version.raise"):
    """Raise the cluster version. The leader proposes this command once every node supports the new version."""

    cluster_version: int


class BeginTimeline(Command, tag="timeline.begin"):
    """Begin a timeline. A node proposes this command after each start, before any other."""

    start_id: int  # A random positive number that identifies the start.
    at_ms: Milliseconds


class RecoverFromRollback(Command, tag="era.recover"):
    """Record a loss, because a device has proved that the cluster once had a revision which it now lacks."""

    lost_revision: Number
    at_ms: Milliseconds
    token_expiry_ms: Milliseconds  # Unlike in other commands, this covers the longest lifetime of any group.
    begins_era: bool = True  # False in a cluster whose operator has to do that.


@Route("PUT", "/v1/cluster/access", Access.OPERATOR, retry="safe")
class ConfirmAccess(Command, Operation[Done], tag="era.confirm_access"):
    """Confirm that the access list is correct, which ends the warning after a rollback."""
