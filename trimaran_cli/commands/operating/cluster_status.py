"""Collects the cluster's status by querying every node, and formats it for `cluster status` and `tracker doctor`.

Each node periodically hashes the replicated state, and different digests for the same moment reveal divergence.
`version` is a node's software release, unlike `cluster_version`.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable

from msgspec.structs import replace

from cluster.api.tracker_health import only_public_tracker
from cluster.api.types import NodeView, Status, StatusResponse
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError, Unavailable
from peer.home.saved_login import saved_login
from trimaran.hints import command_line
from trimaran.settings import HomeOptions, is_cluster_of_home
from trimaran.structs import FrozenStruct, convert_struct
from trimaran_cli.output import Output

FIRST_RESPONSE_SECONDS_MIN = 5.0
SLOW_DISK = "its disk is slow: writes take several seconds, so changes may time out"
INDIRECT = "it is connected to the other nodes, but accepts no connections from here"
OFFLINE = "it does not answer, and no node that answers is connected to it"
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
    # It accepts no connection from here, so its status is what the other nodes know.
    is_indirect: bool = False
    is_in_home: bool = False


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
    only_public_node: str | None = None  # The node without which the others, in homes, could not connect.


def with_home_login(client: TrackerClient, options: HomeOptions) -> TrackerClient:
    """Return a client with the home's login, if it has one, because only the team learns where laptops are."""
    account = saved_login(options.home_folder) if is_cluster_of_home(options) else None
    return client if account is None else client.with_login(account.login)


async def fetch_status(client: TrackerClient, *, node_seconds_max: float) -> ClusterStatus:
    """Get the membership from one node, and then each node's status from that node.

    A node that does not respond within `node_seconds_max` counts as unreachable, unless it is in a home and connected to
    the others. A laptop in a cafe works, but accepts no connections.
    """
    latest = await client.with_timeout(max(node_seconds_max, FIRST_RESPONSE_SECONDS_MIN)).status()
    cluster_id = latest.cluster_id
    responses: dict[str, StatusResponse] = {latest.node: latest}
    failures: dict[str, str] = {}

    async def query(node: NodeView) -> None:
        try:
            responses[node.id] = (
                await client.find_node(cluster_id, node.id, node.urls, node_seconds_max)
            ).status
        except Unavailable as error:
            failures[node.id] = error.message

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
    hub = (
        only_public_tracker([node for node in latest.nodes if node.id in voters]) if has_spare_voter else None
    )
    return convert_struct(
        latest,
        ClusterStatus,
        nodes=nodes,
        leader=latest.leader if latest.quorum else None,
        tolerates_one_failure=has_spare_voter and hub is None,
        only_public_node=hub.id if hub else None,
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
    node: NodeView, responses: dict[str, StatusResponse], failures: dict[str, str], committed: int
) -> NodeStatus:
    """Return a node's status. `node` is the view of another node, and `committed` the cluster's commit index."""
    is_voter = node.role != "learner"
    response, is_in_home = responses.get(node.id), node.addresses != []
    views = [view for other in responses.values() for view in other.nodes if view.id == node.id]
    if response is None and is_in_home and any(view.reachable for view in views):
        has_quorum = any(other.quorum for other in responses.values())
        reason = _indirect_reason(node, has_quorum=has_quorum)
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
            is_in_home=True,
        )
    if response is None:
        return NodeStatus(
            id=node.id,
            address=node.address,
            raft=node.raft,
            is_voter=is_voter,
            # Another node often answers at the local address of a node in a home, which says nothing.
            reason=OFFLINE if is_in_home else failures[node.id],
            is_in_home=is_in_home,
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
        cut_off_from=[view.id for view in response.nodes if not view.reachable],
    )


def _indirect_reason(node: NodeView, *, has_quorum: bool) -> str:
    """Return why a node that only the others can reach is not ready, as far as they know."""
    if node.disk == "stalled":
        return "its disk is stalled"
    if node.role == "learner":
        return "catching up"
    return "" if has_quorum else "no quorum"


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
    out.lines(*(f"{node.id}: {INDIRECT}" for node in status.nodes if node.is_indirect))
    out.lines(*(f"{node.id}: {SLOW_DISK}" for node in status.nodes if node.disk == "slow"))


def _node_row(node: NodeStatus) -> tuple[object, ...]:
    if not node.reachable:
        return node.id, node.address, "unknown", "-", "-", "-", "UNREACHABLE"
    state = "ready" if node.ready else "NOT READY"
    details = node.version, node.applied, node.lag
    return node.id, node.address, node.role, *("-" if value is None else value for value in details), state


def _advice(status: ClusterStatus) -> str:
    if not status.quorum:
        return (
            " Start the other nodes. If a majority is permanently lost, not just offline, read: "
            f"{command_line('tracker restore', help=True)}"
        )
    if any(node.disk == "stalled" for node in status.nodes):
        return " Check the stalled disk. Its node recovers automatically when the disk does."
    if status.only_public_node:
        switch = command_line("config", "map_port", "true")
        return f" Only {status.only_public_node} accepts connections from other networks. On another node's device, run: {switch}"
    if len({node.version for node in status.nodes if node.version}) > 1:
        return " The nodes run different versions. Upgrade the older ones."
    if sum(node.is_voter for node in status.nodes) == 2:
        return f" A cluster of two nodes stops when either of them fails. Add a third: {command_line('invite create', tracker=True)}"
    return ""
