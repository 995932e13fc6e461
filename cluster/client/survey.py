"""Collects the status of the cluster by querying every node.

Each node periodically hashes the replicated state, and different digests for the same moment reveal divergence.
`version` is a node's software release, unlike `cluster_version`.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from cluster.api.tracker_health import OTHER_CLUSTER, Unready
from cluster.api.types import NodeView, Status, StatusResponse
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError, Unavailable
from trimaran.network.addresses import is_local_url, is_loopback_url
from trimaran.reports import Diagnosis
from trimaran.structs import FrozenStruct, convert_struct

OFFLINE = "it does not answer, and no node that answers is connected to it"
_OWN_NODE_SECONDS = 1.0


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
    # It accepts no connection from here, so its status is what the other nodes know.
    is_indirect: bool = False
    is_in_home: bool = False
    # For a node in a home: its user, and the name of the device. Only the team learns them.
    user: str = ""
    device: str = ""
    machine: str = ""  # An id that is equal for all nodes on one machine. Empty if it is unknown.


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
    oldest_release: str = ""
    only_public_node: str | None = None  # The node without which the others, in homes, could not connect.
    # The fullest node's use of its space quota. Only the team learns it.
    space_used_percent: int | None = None
    # The Raft addresses of the nodes that have used an invite but have not joined, by id. Only operators learn them.
    joining: dict[str, str] = msgspec.field(default_factory=dict)
    # The nodes that still run the cluster from which this one was restored. Only the team learns them.
    other_cluster: list[str] = msgspec.field(default_factory=list)
    # `fetch_status` leaves this empty, because the wording depends on the reader.
    problems: list[Diagnosis] = msgspec.field(default_factory=list)


async def fetch_status(client: TrackerClient, *, node_seconds_max: float) -> ClusterStatus:
    """Get the membership from one node, and then each node's status from that node. Raises `TrackerError`.

    A node that does not respond within `node_seconds_max` counts as unreachable, unless it responds to the leader. A
    laptop in a cafe and a server behind a load balancer work, but accept no connections from here.
    """
    latest = await _any_status(client)
    cluster_id = latest.cluster_id
    responses: dict[str, StatusResponse] = {latest.node: latest}
    failures: dict[str, str] = {}

    async def query(node: NodeView) -> None:
        try:
            status = (await client.find_node(cluster_id, node.id, node.urls, node_seconds_max)).status
        except Unavailable as error:
            failures[node.id] = error.message
            return
        # A backup from the time when a node was the only one resumes by itself, with the same cluster id.
        if len(status.nodes) == 1 and status.quorum and latest.quorum and not node.reachable:
            failures[node.id] = OTHER_CLUSTER
        else:
            responses[node.id] = status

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
    nodes = [_node_status(node, responses, failures, committed) for node in latest.nodes]
    ready_voters = sum(node.ready and node.is_voter for node in nodes)
    diverged = _diverged_nodes(responses.values())
    has_spare_voter = latest.quorum and ready_voters - 1 > len(voters) // 2
    hub = _only_public_node([node for node in latest.nodes if node.id in voters]) if has_spare_voter else None
    percentages = [response.space_used_percent for response in responses.values()]
    return convert_struct(
        latest,
        ClusterStatus,
        nodes=nodes,
        leader=latest.leader if latest.quorum else None,
        tolerates_one_failure=has_spare_voter and hub is None,
        only_public_node=hub.id if hub else None,
        other_cluster=sorted(
            {node_id for response in responses.values() for node_id in response.other_cluster}
        ),
        equal_states=not diverged,
        diverged=diverged,
        space_used_percent=max((percent for percent in percentages if percent is not None), default=None),
    )


async def _any_status(client: TrackerClient) -> StatusResponse:
    try:
        return await client.status()
    except Unavailable:
        # Nodes that hang can use up the time before this device's own node is asked.
        own = next(filter(is_loopback_url, client.trackers), None)
        if own is None or (status := await client.probe(own, _OWN_NODE_SECONDS)) is None:
            raise
        return status


def _only_public_node(running: Sequence[NodeView]) -> NodeView | None:
    """Return the node without which the other nodes in homes could not connect to each other, if there is one."""
    if not all(node.addresses for node in running):
        return None
    public = [node for node in running if not is_local_url(node.urls[0])]  # The current addresses come first.
    others = [node for node in running if node not in public]
    if len(public) != 1 or any(set(node.neighbours) - {public[0].id} for node in others):
        return None
    return public[0]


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
    node: NodeView, responses: dict[str, StatusResponse], failures: dict[str, str], committed: int
) -> NodeStatus:
    """Return a node's status. `node` is the view of another node, and `committed` the cluster's commit index."""
    is_voter = node.role != "learner"
    response = responses.get(node.id)
    is_in_home = any(
        view.is_in_home for other in responses.values() for view in other.nodes if view.id == node.id
    )
    has_quorum = any(other.quorum for other in responses.values())
    # Only a node with a quorum knows who responds to the leader.
    informed = [other for other in responses.values() if other.quorum == has_quorum]
    views = [view for other in informed for view in other.nodes if view.id == node.id]
    if response is None and any(view.reachable for view in views):
        reason = _indirect_reason(node, views, has_quorum=has_quorum)
        applied = max(view.applied for view in views) or None  # Only the leader knows it.
        return convert_struct(
            node,
            NodeStatus,
            is_voter=is_voter,
            reason=reason,
            reachable=True,
            ready=not reason,
            applied=applied,
            lag=None if applied is None else max(0, committed - applied),
            is_indirect=True,
            is_in_home=is_in_home,
        )
    if response is None:
        return NodeStatus(
            id=node.id,
            address=node.address,
            raft=node.raft,
            is_voter=is_voter,
            # Another node often answers at the local address of a node in a home, which says nothing.
            reason=OFFLINE if is_in_home and failures[node.id] != OTHER_CLUSTER else failures[node.id],
            is_in_home=is_in_home,
            user=node.user,
            device=node.device,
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
        is_in_home=is_in_home,
        machine=response.machine,
        cut_off_from=[view.id for view in response.nodes if not view.reachable],
    )


def _indirect_reason(node: NodeView, views: Sequence[NodeView], *, has_quorum: bool) -> str:
    """Return why a node that only the others can reach is not ready, as far as their `views` of it tell."""
    if any(view.is_disk_full for view in views):
        return Unready.DISK_FULL
    if node.disk == "stalled":
        return Unready.DISK_STALLED
    if node.role == "learner":
        return Unready.CATCHING_UP
    reasons = [view.reason for view in views if view.reachable and view.reason]
    return max(reasons, key=Unready.RESTORED.__eq__, default="" if has_quorum else Unready.NO_QUORUM)
