"""Collects the cluster's status by querying every node, and formats it for `cluster status` and `tracker doctor`.

Each node periodically hashes the replicated state, and different digests for the same moment reveal divergence.
`version` is a node's software release, unlike `cluster_version`.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace

from cluster.api.types import NodeView, Status, StatusResponse
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from trimaran.hints import command_line
from trimaran_cli.output import Output

FIRST_RESPONSE_SECONDS_MIN = 5.0
REPLACE = f"Replace it: `{command_line('cluster remove', 'NODE')}`, then `{command_line('invite create', tracker=True)}`"


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One node's status. `view` comes from the node itself or, if it is unreachable, from another node."""

    view: NodeView
    unready_reason: str  # Empty if the node can serve all requests.
    version: str | None = None  # None if the node is unreachable.
    clock_ahead_ms: int = 0  # As the node reports it. Negative if its clock is behind, and 0 if unreachable.
    cut_off_from: tuple[str, ...] = ()  # The nodes to which this node has no connection.

    @property
    def is_reachable(self) -> bool:
        return self.version is not None

    @property
    def role(self) -> str | None:
        """The node's Raft role, or None if it is unreachable."""
        return self.view.role if self.is_reachable else None


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    latest: StatusResponse  # The response of the most up-to-date node.
    nodes: list[NodeStatus]
    # The nodes whose state digest differs from the most common one.
    different: list[str] = field(default_factory=list)

    @property
    def has_quorum(self) -> bool:
        return self.latest.quorum

    @property
    def leader(self) -> str | None:
        """The leader's id. None without a quorum, because the last leader can no longer commit anything."""
        return self.latest.leader if self.has_quorum else None

    @property
    def voters(self) -> list[NodeStatus]:
        """The nodes that count towards a quorum. A new node is a learner until it has caught up."""
        return [node for node in self.nodes if node.view.role != "learner"]

    @property
    def tolerates_one_failure(self) -> bool:
        """Whether the cluster keeps a quorum if one more node fails, whichever it is."""
        ready = sum(not node.unready_reason for node in self.voters)
        majority = len(self.voters) // 2 + 1
        return self.has_quorum and ready - 1 >= majority

    def lag_of(self, node: NodeStatus) -> int | None:
        """Return how many committed log entries a node has yet to apply, or None if it is unreachable."""
        if not node.is_reachable:
            return None
        return max(other.view.committed for other in self.nodes if other.is_reachable) - node.view.applied


async def fetch_status(client: TrackerClient, *, node_seconds_max: float) -> ClusterStatus:
    """Get the membership from one node, and then each node's status from that node.

    A node that does not respond within `node_seconds_max` counts as unreachable.
    """
    latest = await client.with_timeout(max(node_seconds_max, FIRST_RESPONSE_SECONDS_MIN)).status()
    cluster_id = latest.cluster_id
    responses: dict[str, StatusResponse] = {latest.node: latest}
    failures: dict[str, str] = {}

    async def query(node: NodeView) -> None:
        try:
            response = await client.with_timeout(node_seconds_max).status(at=node.address)
        except TrackerError as error:
            failures[node.id] = error.message.removeprefix(f"{node.address}: ")
            return
        if response.cluster_id == cluster_id:
            responses[node.id] = response
        else:
            failures[node.id] = "belongs to another cluster now"  # This happens after `tracker restore`.

    # A partitioned node may have a stale membership, so repeat until all members of the newest one have been queried.
    while remaining := [
        node for node in latest.nodes if node.id not in responses and node.id not in failures
    ]:
        await asyncio.gather(*(query(node) for node in remaining))
        # Nodes may disagree about the leader. A node with a quorum and the highest term has the latest knowledge.
        latest = max(responses.values(), key=lambda response: (response.quorum, response.term))
    # A node notices a lost quorum only after a timeout. But the other nodes may also be unreachable only from
    # here, so a read barrier decides.
    voters = {node.id for node in latest.nodes if node.role != "learner"}
    if latest.quorum and len(voters & responses.keys()) <= len(voters) // 2:
        try:
            await client.with_timeout(node_seconds_max).send(Status(linearizable=True))
        except TrackerError:
            latest = replace(latest, quorum=False)
    return ClusterStatus(
        latest,
        [_node_status(node, responses.get(node.id), failures) for node in latest.nodes],
        different=_diverged_nodes(responses.values()),
    )


def _diverged_nodes(responses: Iterable[StatusResponse]) -> list[str]:
    """Return the nodes whose state has diverged.

    Digests are comparable only for the same time and software version, because versions may serialize state
    differently.
    """
    comparable: defaultdict[tuple[int, str], list[StatusResponse]] = defaultdict(list)
    for response in responses:
        comparable[response.state_digest_at_ms, response.version].append(response)
    different = []
    for same_moment in comparable.values():
        [(most_common, _)] = Counter(response.state_digest for response in same_moment).most_common(1)
        different += [response.node for response in same_moment if response.state_digest != most_common]
    return sorted(different)


def _node_status(node: NodeView, response: StatusResponse | None, failures: dict[str, str]) -> NodeStatus:
    if response is None:
        return NodeStatus(node, unready_reason=failures[node.id])
    own_view = next((view for view in response.nodes if view.id == node.id), node)
    cut_off_from = tuple(view.id for view in response.nodes if not view.reachable)
    return NodeStatus(own_view, response.reason, response.version, response.clock_ahead_ms, cut_off_from)


def status_document(status: ClusterStatus) -> dict[str, object]:
    latest = status.latest
    return {
        "quorum": status.has_quorum,
        "tolerates_one_failure": status.tolerates_one_failure,
        "equal_states": not status.different,
        "leader": status.leader,
        "term": latest.term,
        "revision": latest.revision,
        "nodes": [_node_document(node, status.lag_of(node)) for node in status.nodes],
        "node": latest.node,
        "cluster_id": latest.cluster_id,
        "version": latest.version,
        "cluster_version": latest.cluster_version,
    }


def _node_document(node: NodeStatus, lag: int | None) -> dict[str, object]:
    """Return a node's `--json` form. The log indexes of an unreachable node are stale, so they are null."""
    view = node.view
    return {
        "id": view.id,
        "address": view.address,
        "raft": view.raft,
        "role": node.role,
        "reachable": node.is_reachable,
        "applied": view.applied if node.is_reachable else None,
        "committed": view.committed if node.is_reachable else None,
        "lag": lag,
        "ready": not node.unready_reason,
        "reason": node.unready_reason,
        "version": node.version,
    }


def print_status(out: Output, status: ClusterStatus) -> None:
    quorum = (
        "has a quorum"
        if status.has_quorum
        else "has NO quorum: nothing can be changed until more nodes are ready"
    )
    latest = status.latest
    out.lines(
        f"The cluster {quorum}. Leader {status.leader or '-'}, term {latest.term}, revision {latest.revision}.",
        f"One more node may fail: {'yes' if status.tolerates_one_failure else 'NO'}.{_advice(status)}",
    )
    if status.different:
        names = ", ".join(status.different)
        out.lines(f"{names} does NOT hold the same data as the other nodes. {REPLACE}")
    out.table(
        ("NODE", "ADDRESS", "ROLE", "VERSION", "APPLIED", "LAG", "STATE"),
        [_node_row(node, status.lag_of(node)) for node in status.nodes],
        empty="The cluster has no nodes.",
    )
    # The reasons are too long for a column on an 80-column terminal.
    out.lines(*(f"{node.view.id}: {node.unready_reason}" for node in status.nodes if node.unready_reason))


def _node_row(node: NodeStatus, lag: int | None) -> tuple[object, ...]:
    view = node.view
    if not node.is_reachable:
        return view.id, view.address, "unknown", "-", "-", "-", "UNREACHABLE"
    state = "NOT READY" if node.unready_reason else "ready"
    return view.id, view.address, view.role, node.version, view.applied, lag, state


def _advice(status: ClusterStatus) -> str:
    if not status.has_quorum:
        return (
            " Start the other nodes. If a majority is permanently lost, not just offline, read: "
            f"{command_line('tracker restore', help=True)}"
        )
    if len({node.version for node in status.nodes if node.is_reachable}) > 1:
        return " The nodes run different versions. Upgrade the older ones."
    if len(status.voters) == 2:
        return f" A cluster of two nodes stops when either of them fails. Add a third: {command_line('invite create', tracker=True)}"
    return ""
