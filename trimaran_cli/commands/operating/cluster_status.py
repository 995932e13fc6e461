"""The status of the cluster, put together from what each node says about itself. The commands in `cluster.py` print it."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from cluster.api.types import NodeView, StatusAnswer
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from trimaran.hints import command_line
from trimaran_cli.output import Output

FIRST_ANSWER_SECONDS_MIN = 5.0
REPLACE = f"Replace it: `{command_line('cluster remove', 'NODE')}`, then `{command_line('invite create', tracker=True)}`"


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One member. `view` is from its own answer, or, if it gave none, from what another node knows."""

    view: NodeView
    unready_reason: str  # "" when the node can answer all requests
    version: str | None = None  # None when the node does not answer
    clock_ahead_ms: int = 0
    cut_off_from: tuple[str, ...] = ()  # nodes to which it has no connection

    @property
    def is_reachable(self) -> bool:
        return self.version is not None

    @property
    def role(self) -> str | None:
        """The role now; None when the node does not answer."""
        return self.view.role if self.is_reachable else None


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    latest: StatusAnswer  # of the node with the latest knowledge of the cluster
    nodes: list[NodeStatus]
    different: list[str] = field(default_factory=list)  # nodes whose data is not that of most nodes

    @property
    def has_quorum(self) -> bool:
        return self.latest.quorum

    @property
    def leader(self) -> str | None:
        """The leader. None without a quorum: the node that was the last leader decides nothing any more."""
        return self.latest.leader if self.has_quorum else None

    @property
    def voters(self) -> list[NodeStatus]:
        """The nodes that count for a majority. A node that was just added is a learner until it has caught up."""
        return [node for node in self.nodes if node.view.role != "learner"]

    @property
    def can_lose_one(self) -> bool:
        """Whether the cluster keeps a quorum if one more node fails, whichever it is."""
        ready = sum(not node.unready_reason for node in self.voters)
        return self.has_quorum and ready - 1 > len(self.voters) // 2


async def fetch_status(client: TrackerClient, *, node_seconds_max: float) -> ClusterStatus:
    """Ask one node for the list of nodes, then each node about itself, because only a node knows its own state.

    A node that does not answer within `node_seconds_max` counts as not reachable.
    """
    latest = await client.within(max(node_seconds_max, FIRST_ANSWER_SECONDS_MIN)).status()
    cluster_id = latest.cluster_id
    answers: dict[str, StatusAnswer] = {latest.node: latest}
    failures: dict[str, str] = {}

    async def ask(node: NodeView) -> None:
        try:
            answer = await client.within(node_seconds_max).status(at=node.address)
        except TrackerError as error:
            failures[node.id] = error.message.removeprefix(f"{node.address}: ")
            return
        if answer.cluster_id == cluster_id:
            answers[node.id] = answer
        else:
            failures[node.id] = "belongs to another cluster now"  # after `tracker restore`

    # A node that was cut off may know an old list of members, so the members of a newer list are asked, too.
    while unasked := [node for node in latest.nodes if node.id not in answers and node.id not in failures]:
        await asyncio.gather(*(ask(node) for node in unasked))
        # Nodes may disagree about the leader. A node with a quorum and the highest term has the latest knowledge.
        latest = max(answers.values(), key=lambda answer: (answer.quorum, answer.term))
    return ClusterStatus(
        latest,
        [_node_status(node, answers.get(node.id), failures) for node in latest.nodes],
        different=_nodes_with_other_data(answers.values()),
    )


def _nodes_with_other_data(answers: Iterable[StatusAnswer]) -> list[str]:
    """Compare the digests of the same moment. Another version may write the same state with other bytes."""
    comparable: defaultdict[tuple[int, str], list[StatusAnswer]] = defaultdict(list)
    for answer in answers:
        comparable[answer.state_digest_at_ms, answer.version].append(answer)
    different = []
    for same_moment in comparable.values():
        [(usual, _)] = Counter(answer.state_digest for answer in same_moment).most_common(1)
        different += [answer.node for answer in same_moment if answer.state_digest != usual]
    return sorted(different)


def _node_status(node: NodeView, answer: StatusAnswer | None, failures: dict[str, str]) -> NodeStatus:
    if answer is None:
        return NodeStatus(node, failures[node.id])
    about_itself = next((each for each in answer.nodes if each.id == node.id), node)
    cut_off_from = tuple(each.id for each in answer.nodes if not each.reachable)
    return NodeStatus(about_itself, answer.reason, answer.version, answer.clock_ahead_ms, cut_off_from)


def status_document(status: ClusterStatus) -> dict[str, object]:
    """The status as it is printed with `--json`."""
    latest = status.latest
    return {
        "quorum": status.has_quorum,
        "one_more_may_fail": status.can_lose_one,
        "equal_states": not status.different,
        "leader": status.leader,
        "term": latest.term,
        "revision": latest.revision,
        "nodes": [_node_document(node) for node in status.nodes],
        "node": latest.node,
        "cluster_id": latest.cluster_id,
        "version": latest.version,
        "log_level": latest.log_level,
    }


def _node_document(node: NodeStatus) -> dict[str, object]:
    """What other nodes last knew of an unreachable node is out of date, so it is left out."""
    view = node.view
    return {
        "id": view.id,
        "address": view.address,
        "raft": view.raft,
        "role": node.role,
        "reachable": node.is_reachable,
        "applied": view.applied if node.is_reachable else None,
        "committed": view.committed if node.is_reachable else None,
        "ready": not node.unready_reason,
        "reason": node.unready_reason,
        "version": node.version,
    }


def print_status(out: Output, status: ClusterStatus) -> None:
    """Print the status for people."""
    quorum = (
        "has a quorum"
        if status.has_quorum
        else "has NO quorum: nothing can be changed until more nodes are ready"
    )
    latest = status.latest
    out.lines(
        f"The cluster {quorum}. Leader {status.leader or '-'}, term {latest.term}, revision {latest.revision}.",
        f"One more node may fail: {'yes' if status.can_lose_one else 'NO'}.{_advice(status)}",
    )
    if status.different:
        names = ", ".join(status.different)
        out.lines(f"{names} does NOT hold the same data as the other nodes. {REPLACE}")
    out.table(
        ("NODE", "ADDRESS", "ROLE", "VERSION", "APPLIED", "COMMITTED", "STATE"),
        [
            (view.id, view.address, view.role, node.version, view.applied, view.committed, _state(node))
            if node.is_reachable
            else (view.id, view.address, "unknown", "-", "-", "-", _state(node))
            for node in status.nodes
            for view in (node.view,)
        ],
        empty="The cluster has no nodes.",
    )


def _state(node: NodeStatus) -> str:
    if not node.is_reachable:
        return f"NOT REACHABLE: {node.unready_reason}"
    return f"NOT READY: {node.unready_reason}" if node.unready_reason else "ready"


def _advice(status: ClusterStatus) -> str:
    if not status.has_quorum:
        return (
            " Start the other nodes. Only if most of them are lost for good, and not just off or asleep, read: "
            f"{command_line('tracker restore', help=True)}"
        )
    if len({node.version for node in status.nodes if node.is_reachable}) > 1:
        return " The nodes run different versions. Upgrade the older ones."
    if len(status.voters) == 2:
        return f" A cluster of two nodes stops when either of them fails. Add a third: {command_line('invite create', tracker=True)}"
    return ""
