"""Collects the cluster's status by querying every node, and formats it for `cluster status` and `tracker doctor`.

Each node periodically hashes the replicated state, and different digests for the same moment reveal divergence.
`version` is a node's software release, unlike `cluster_version`.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable

from msgspec.structs import replace

from cluster.api.types import NodeView, Status, StatusResponse
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from trimaran.hints import command_line
from trimaran.structs import FrozenStruct, convert_struct
from trimaran_cli.output import Output

FIRST_RESPONSE_SECONDS_MIN = 5.0
SLOW_DISK = "its disk is slow: writes take several seconds, so changes may time out"
REPLACE = f"Replace it: `{command_line('cluster remove', 'NODE')}`, then `{command_line('invite create', tracker=True)}`"


class NodeStatus(FrozenStruct):
    """One node's status, as the node itself reports it. The defaults are those of an unreachable node."""

    id: str
    address: str
    raft: str
    is_voter: bool  # A new node is a learner, which does not count towards a quorum, until it has caught up.
    reason: str  # Why the node is not ready. Empty if it can serve all requests.
    reachable: bool = False
    ready: bool = False
    role: str | None = None
    version: str | None = None
    applied: int | None = None
    committed: int | None = None
    lag: int | None = None  # The number of committed log entries that the node has yet to apply.
    clock_ahead_ms: int = 0  # Negative if its clock is behind.
    cut_off_from: tuple[str, ...] = ()  # The nodes to which this node has no connection.
    disk: str | None = None  # "ok", "slow" or "stalled". A node with a stalled disk is not ready.


class ClusterStatus(FrozenStruct):
    """The output of `cluster status --json`. The fields from `node` on come from that most up-to-date node."""

    quorum: bool
    tolerates_one_failure: bool  # Whether the quorum survives if one more node fails, whichever it is.
    equal_states: bool
    diverged: list[str]  # The nodes whose state digest differs from the most common one.
    nodes: list[NodeStatus]
    node: str
    leader: str | None  # None without a quorum, because the last leader can no longer commit anything.
    term: int
    revision: int
    cluster_id: str
    version: str
    cluster_version: int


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
        if response.cluster_id != cluster_id:
            failures[node.id] = "belongs to another cluster now"  # This happens after `tracker restore`.
        elif response.node != node.id:
            failures[node.id] = f"{response.node} has its address now"
        else:
            responses[node.id] = response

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
    committed = max((view.committed for response in responses.values() for view in response.nodes), default=0)
    nodes = [_node_status(node, responses.get(node.id), failures, committed) for node in latest.nodes]
    ready_voters = sum(node.ready and node.is_voter for node in nodes)
    diverged = _diverged_nodes(responses.values())
    return convert_struct(
        latest,
        ClusterStatus,
        nodes=nodes,
        leader=latest.leader if latest.quorum else None,
        tolerates_one_failure=latest.quorum and ready_voters - 1 > len(voters) // 2,
        equal_states=not diverged,
        diverged=diverged,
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


def _node_status(
    node: NodeView, response: StatusResponse | None, failures: dict[str, str], committed: int
) -> NodeStatus:
    """Return a node's status. `node` is the view of another node, and `committed` the cluster's commit index."""
    is_voter = node.role != "learner"
    if response is None:
        return NodeStatus(
            id=node.id, address=node.address, raft=node.raft, is_voter=is_voter, reason=failures[node.id]
        )
    own_view = next((view for view in response.nodes if view.id == node.id), node)
    return convert_struct(
        own_view,
        NodeStatus,
        is_voter=is_voter,
        reason=response.reason,
        reachable=True,
        ready=not response.reason,
        version=response.version,
        lag=committed - own_view.applied,
        clock_ahead_ms=response.clock_ahead_ms,
        cut_off_from=[view.id for view in response.nodes if not view.reachable],
    )


def print_status(out: Output, status: ClusterStatus) -> None:
    voters = [node for node in status.nodes if node.is_voter]
    stalled_count = sum(node.disk == "stalled" for node in voters)
    if not status.quorum:
        quorum = "has NO quorum: nothing can be changed until more nodes are ready"
    elif len(voters) - stalled_count <= len(voters) // 2:
        quorum = "has a quorum, but changes wait until a majority can write to disk"
    else:
        quorum = "has a quorum"
    out.lines(
        f"The cluster {quorum}. Leader {status.leader or '-'}, term {status.term}.",
        f"One more node may fail: {'yes' if status.tolerates_one_failure else 'NO'}.{_advice(status)}",
    )
    if status.diverged:
        names = ", ".join(status.diverged)
        out.lines(f"{names} does NOT hold the same data as the other nodes. {REPLACE}")
    out.table(
        ("NODE", "ADDRESS", "ROLE", "VERSION", "APPLIED", "LAG", "STATE"),
        map(_node_row, status.nodes),
        empty="The cluster has no nodes.",
    )
    # The reasons are too long for a column on an 80-column terminal.
    out.lines(*(f"{node.id}: {node.reason}" for node in status.nodes if node.reason))
    out.lines(*(f"{node.id}: {SLOW_DISK}" for node in status.nodes if node.disk == "slow"))


def _node_row(node: NodeStatus) -> tuple[object, ...]:
    if not node.reachable:
        return node.id, node.address, "unknown", "-", "-", "-", "UNREACHABLE"
    state = "ready" if node.ready else "NOT READY"
    return node.id, node.address, node.role, node.version, node.applied, node.lag, state


def _advice(status: ClusterStatus) -> str:
    if not status.quorum:
        return (
            " Start the other nodes. If a majority is permanently lost, not just offline, read: "
            f"{command_line('tracker restore', help=True)}"
        )
    if any(node.disk == "stalled" for node in status.nodes):
        return " Check the stalled disk. Its node recovers automatically when the disk does."
    if len({node.version for node in status.nodes if node.reachable}) > 1:
        return " The nodes run different versions. Upgrade the older ones."
    if sum(node.is_voter for node in status.nodes) == 2:
        return f" A cluster of two nodes stops when either of them fails. Add a third: {command_line('invite create', tracker=True)}"
    return ""
