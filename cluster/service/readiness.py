"""The faults that Raft reports, as reasons why a node is not ready."""

from __future__ import annotations

from cluster.consensus import ConsensusStatus, DiskState, Role


def node_fault(status: ConsensusStatus) -> str | None:
    """Return what keeps this node from serving even if it has a quorum, or None."""
    if status.role is Role.REMOVED:
        return "removed from the cluster"
    if status.disk_full:
        return "disk full"
    if status.disk is DiskState.STALLED:
        return "its disk is stalled: writes hang, or take much longer than on the other nodes"
    if status.is_diverged:
        return "its state differs from the majority's, so it is loading a snapshot from the leader"
    if status.has_clone:
        return "another process runs with this node's data, or with a copy of it: stop one of the two"
    return None
