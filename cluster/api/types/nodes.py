"""API operations on the cluster's nodes: status, membership, certificates, snapshots and monitoring."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from state_machine.schema.fields import NodeId
from state_machine.schema.operations import Access, ApiResponse, Done, Operation, Route
from trimaran.structs import FrozenStruct


class NodeView(FrozenStruct):
    """One member of the cluster, as the responding node sees it."""

    id: str
    address: (
        str  # The node's HTTP URL. A node in a home may share it or have left it, and `addresses` has more.
    )
    raft: str  # The node's Raft address.
    role: Literal["leader", "follower", "candidate", "learner", "removed"]
    # Whether it is connected to the responding node or, if it is in a home, to one that is, and responds to the leader.
    reachable: bool
    applied: int  # The index of the last applied Raft entry.
    committed: int  # The index of the last committed Raft entry.
    key_fingerprint: str = ""  # Lets peers recognize the node after its address has changed.
    # A slow disk takes seconds for a write. A stalled disk hangs or is much slower than a majority's, and its
    # node counts as failed.
    disk: Literal["ok", "slow", "stalled"] = "ok"
    # For a node in a home: its known URLs, the current ones first. Null if the caller is outside the team.
    addresses: list[str] | None = []
    # For a node in a home: as in the status of that node. Empty if it is unknown or withheld.
    machine: str = ""
    # For a node in a home: the ids of the nodes that it is connected to, as far as they are known.
    neighbours: list[str] = []
    # For a node in a home: its user, and the name of the device. Empty if they are unknown or withheld.
    user: str = ""
    device: str = ""
    is_disk_full: bool = False  # Only the leader knows this. It is withheld from callers outside the team.
    reason: str = ""  # Why it is not ready, as far as the responding node knows.

    @property
    def is_in_home(self) -> bool:
        return self.addresses != []

    @property
    def urls(self) -> list[str]:
        """All URLs at which the node may answer. Another node may answer there instead."""
        return list(dict.fromkeys([*(self.addresses or ()), self.address]))


class StatusResponse(ApiResponse):
    """The state of the responding node, and its view of the cluster."""

    cluster_id: str
    quorum: bool
    ready: bool
    reason: str = ""  # Why the node is not ready.
    has_clone: bool = False  # Another process is running with this node's data, or with a copy of the data.
    nodes: list[NodeView]
    version: str
    oldest_release: str = ""  # The node refuses the devices and trackers of earlier releases.
    cluster_version: int = 1  # The cluster version. It increases once every node supports a higher version.
    # Equal on all nodes that report the same `state_digest_at_ms`. 0 until the first digest.
    state_digest: int = 0
    state_digest_at_ms: int = 0
    clock_ahead_ms: int = 0  # This node's clock skew relative to the other nodes. Negative if it is behind.
    ca_pem: str = ""  # The cluster's CA certificate. Clients replace their copy with it after a rotation.
    names: list[str] = []  # Additional host names of this node, such as a load balancer's.
    addresses: list[str] = []  # The node's current URLs, if it tracks the network addresses of its device.
    handover: str = ""  # If this node has taken over from another, the result of that node's `HandOver`.
    machine: str = ""  # An id that is equal for all nodes of this cluster on the same machine.
    discovery_key: str = ""  # With this key, the calling device finds the nodes in homes in the DHT.
    # How much of its space quota this node has used. Null if the caller is outside the team.
    space_used_percent: int | None = None
    # For operators and nodes: the Raft addresses of the nodes that have used an invite but have not joined, by id.
    joining: dict[str, str] = msgspec.field(default_factory=dict)
    # For the team: the ids of the nodes that still run the cluster from which this one was restored.
    other_cluster: list[str] = []


@Route("GET", "/v1/status", Access.OPEN)
class Status(Operation[StatusResponse]):
    """Show the cluster as this node sees it.

    Only operators and the team's devices learn whose the nodes in homes are, and where the other ones are.
    """

    linearizable: Annotated[
        bool, Meta(description="Respond with 503 unless a read barrier confirms the quorum")
    ] = False


class TeamDeviceResponse(ApiResponse):
    is_in_team: bool


@Route("GET", "/v1/team-devices/{device}", allows_keys=True)
class CheckTeamDevice(Operation[TeamDeviceResponse]):
    """Check whether the device with this peer id may learn where the nodes in homes are."""

    device: str


@Route("GET", "/v1/cluster/nodes", Access.OPERATOR, needs_quorum=False)
class ListNodes(Operation[StatusResponse]):
    """List the nodes."""


class RemoveNodeResponse(Done):
    """`revoked_operators` names the operators whose keys were stored in the removed node's data directory."""

    revoked_operators: list[str] = []


@Route("DELETE", "/v1/cluster/nodes/{id}", Access.OPERATOR, retry="never")
class RemoveNode(Operation[RemoveNodeResponse]):
    """Remove a node."""

    id: str


class HandOverResponse(ApiResponse):
    handover: str  # The node's signature of its successor's key fingerprint.


@Route("POST", "/v1/cluster/handover", Access.OPERATOR, retry="safe")
class HandOver(Operation[HandOverResponse]):
    """Make the responding node name the cluster's only other node as its successor, before it is removed."""

    to: NodeId


@Route("POST", "/v1/cluster/leader", Access.OPERATOR, retry="never")
class TransferLeadership(Operation[Done]):
    """Transfer the Raft leadership to another node."""

    to: NodeId | None = None


@Route("GET", "/v1/cluster/snapshot", Access.OPERATOR, is_audited=True, media_type="application/octet-stream")
class DownloadSnapshot(Operation[bytes]):
    """Download the replicated state as a snapshot file."""


@Route("POST", "/v1/cluster/snapshot", Access.OPERATOR, retry="safe")
class ConfirmSnapshot(Operation[Done]):
    """Record that a snapshot was verified and saved."""


@Route("GET", "/v1/ca", Access.OPEN, media_type="application/x-pem-file")
class ShowCa(Operation[bytes]):
    """Show the certificate of the cluster's CA, in PEM."""


class CaKeyResponse(ApiResponse):
    key_pem: str  # The CA's private key, followed by its certificates.
    # How long the signing keys of removed nodes stay valid. Publish the CA only afterwards.
    wait_seconds: int = 0


@Route("POST", "/v1/cluster/ca", Access.OPERATOR, retry="safe")
class NextCa(Operation[CaKeyResponse]):
    """Start a CA rotation: generate a new CA, and switch this node to it."""


@Route("PUT", "/v1/cluster/ca", Access.OPERATOR, retry="safe", body_bytes_max=128 << 10)
class UseCa(Operation[Done]):
    """Reissue this node's certificates from the new CA.

    With `publish`, the node also tells clients to trust only the new CA, and revokes all invites. Access keys are
    revoked too, unless the rotation is `planned`.
    """

    key_pem: Annotated[str, Meta(max_length=65_536)]
    publish: bool
    planned: bool = False


@Route("PUT", "/v1/cluster/nodes/{id}/ca", Access.OPERATOR, retry="safe", body_bytes_max=128 << 10)
class PassOnCa(Operation[Done]):
    """Have another node use the new CA, by way of its Raft connection. This reaches a node that has no open port."""

    id: str
    key_pem: Annotated[str, Meta(max_length=65_536)]
    publish: bool
    planned: bool = False


@Route("GET", "/healthz", Access.OPEN)
class Health(Operation[bytes]):
    """Check that the process is alive (liveness probe)."""


@Route("GET", "/readyz", Access.OPEN)
class Ready(Operation[bytes]):
    """Check whether the node can serve requests (readiness probe)."""


@Route("GET", "/metrics", Access.OPERATOR, needs_quorum=False)
class Metrics(Operation[bytes]):
    """Show the metrics for Prometheus."""


@Route("GET", "/openapi.json", Access.OPEN, media_type="application/json")
class Openapi(Operation[bytes]):
    """Show this API as an OpenAPI 3.1 document."""
