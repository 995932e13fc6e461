"""Formats the cluster's status for `cluster status`."""

from __future__ import annotations

from cluster.client.faults import REPLACEMENT
from cluster.client.survey import ClusterStatus, NodeStatus
from trimaran.formatting import format_device
from trimaran.hints import command_line
from trimaran_cli.output import Output, problem_lines

REPLACE = f"Replace it: {REPLACEMENT}"
INDIRECT = "it is connected to the other nodes, but accepts no connections from here"


def print_status(out: Output, status: ClusterStatus) -> None:
    if not status.quorum:
        quorum = "has NO quorum: nothing can be changed until more nodes are ready"
    elif any(problem.stops_sync for problem in status.problems):
        quorum = "has a quorum, but changes wait"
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
    out.lines(
        *(f"{node.id} runs on {format_device(node.user, node.device)}." for node in status.nodes if node.user)
    )
    # The reasons are too long for a column on an 80-column terminal.
    out.lines(*(f"{node.id}: {INDIRECT}" for node in status.nodes if node.is_indirect))
    out.lines(*(line for problem in status.problems for line in problem_lines(problem)))


def _node_row(node: NodeStatus) -> tuple[object, ...]:
    if not node.reachable:
        return node.id, node.address, "unknown", "-", "-", "-", "UNREACHABLE"
    state = "ready" if node.ready else "NOT READY"
    details = node.version, node.applied, node.lag
    return node.id, node.address, node.role, *("-" if value is None else value for value in details), state


def _advice(status: ClusterStatus) -> str:
    if not status.quorum:
        return (
            " If a majority is permanently lost, not just offline, read: "
            f"{command_line('tracker restore', help=True)}"
        )
    if status.only_public_node:
        switch = command_line("config", "map_port", "true")
        return f" Only {status.only_public_node} accepts connections from other networks. On another node's device, run: {switch}"
    if len({node.version for node in status.nodes if node.version}) > 1:
        return " The nodes run different versions. Upgrade the older ones."
    if sum(node.is_voter for node in status.nodes) == 2:
        return f" A cluster of two nodes stops when either of them fails. Add a third: {command_line('invite create', tracker=True)}"
    return ""
