"""Operations on the nodes of the cluster: status, membership, certificates, snapshots and monitoring."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from state_machine.fields import (
    Address,
    NodeId,
)
from state_machine.operations import Access, Answer, Body, Done, Operation, Route


class NodeView(Struct, frozen=True, kw_only=True):
    id: str
    address: str  # the node's HTTP URL
    raft: str
    role: Literal["leader", "follower", "candidate", "learner", "removed"]
    reachable: bool
    applied: int
    committed: int
    key_fingerprint: str = ""  # by which peers know the node after a move


class StatusAnswer(Answer, frozen=True, kw_only=True):
    cluster_id: str
    quorum: bool
    ready: bool
    reason: str = ""  # why not ready
    runs_twice: bool = False  # another process runs with this node's data, or with a copy of it
    nodes: list[NodeView]
    version: str
    log_level: int = 1  # of the cluster; it rises when every node runs a build that understands a higher one
    state_digest: int = 0  # equal on all nodes that name the same `state_digest_at_ms`; 0 before the first
    state_digest_at_ms: int = 0
    clock_ahead_ms: int = 0  # of this node, by the clocks of the others; negative if it is behind
    ca_pem: str = ""  # the cluster's CA; after a rotation, clients replace their copy with it
    names: list[str] = []  # further hosts at which this node is dialled, such as a load balancer's
    addresses: list[str] = []  # the present URLs of this node, if it follows its computer's addresses
    machine: str = ""  # the same for all nodes of this cluster on one computer


@Route("GET", "/v1/status", Access.OPEN)
class Status(Operation[StatusAnswer]):
    """Show the cluster as this node sees it."""


@Route("GET", "/v1/cluster/nodes", Access.OPERATOR, needs_quorum=False)
class ListNodes(Operation[StatusAnswer]):
    """List the nodes."""


class AddNodeBody(Body, frozen=True, kw_only=True):
    id: NodeId
    raft: Address
    http: Address
    key_fingerprint: str


class RemoveNodeAnswer(Done, frozen=True, kw_only=True):
    """`revoked_operators` are the names of operators whose keys were in the removed node's data folder."""

    revoked_operators: list[str] = []


@Route("DELETE", "/v1/cluster/nodes/{id}", Access.OPERATOR, retry="never")
class RemoveNode(Operation[RemoveNodeAnswer]):
    """Remove a node."""

    id: str


@Route("POST", "/v1/cluster/leader", Access.OPERATOR, retry="never")
class TransferLeadership(Operation[Done]):
    """Make another node the leader."""

    to: NodeId | None = None


@Route("GET", "/v1/cluster/snapshot", Access.OPERATOR, is_audited=True, media_type="application/octet-stream")
class DownloadSnapshot(Operation[bytes]):
    """Send the replicated state as a snapshot file."""


@Route("POST", "/v1/cluster/snapshot", Access.OPERATOR, retry="safe")
class ConfirmSnapshot(Operation[Done]):
    """Record that a snapshot was verified and saved."""


@Route("GET", "/v1/ca", Access.OPEN, media_type="application/x-pem-file")
class ShowCa(Operation[bytes]):
    """Show the certificate of the cluster's CA, in PEM."""


class CaKeyAnswer(Answer, frozen=True, kw_only=True):
    key_pem: str  # the key of a CA, then its certificates


@Route("POST", "/v1/cluster/ca", Access.OPERATOR, retry="safe")
class NextCa(Operation[CaKeyAnswer]):
    """Create the next CA, and let this node use it."""


@Route("PUT", "/v1/cluster/ca", Access.OPERATOR, retry="safe", body_bytes_max=128 << 10)
class UseCa(Operation[Done]):
    """Let this node get its certificates from the next CA.

    With `publish`, the node also tells clients to trust no other CA.
    """

    key_pem: Annotated[str, Meta(max_length=65_536)]
    publish: bool


@Route("GET", "/healthz", Access.OPEN)
class Health(Operation[bytes]):
    """Show that the process runs."""


@Route("GET", "/readyz", Access.OPEN)
class Ready(Operation[bytes]):
    """Show whether the node can answer requests."""


@Route("GET", "/metrics", Access.OPERATOR, needs_quorum=False)
class Metrics(Operation[bytes]):
    """Show the metrics for Prometheus."""


@Route("GET", "/openapi.json", Access.OPEN, media_type="application/json")
class Openapi(Operation[bytes]):
    """Show this API as an OpenAPI 3.1 document."""
