"""The faults that Raft reports, as reasons why a node is not ready."""

from __future__ import annotations

from cluster.api.tracker_health import Unready
from cluster.consensus import ConsensusStatus, DiskState, Lag, RaftNodeStatus, Role


def node_fault(status: ConsensusStatus) -> str | None:
    """Return what keeps this node from serving even if it has a quorum, or None."""
    if status.role is Role.REMOVED:
        return "removed from the cluster"
    if status.disk_full:
        return Unready.DISK_FULL
    if status.disk is DiskState.STALLED:
        return Unready.DISK_STALLED
    if status.is_diverged:
        return "its state differs from the majority's, so it is loading a snapshot from the leader"
    if status.has_clone:
        return Unready.CLONED
    return (status.own and lag_reason(status.own)) or None


def lag_reason(node: RaftNodeStatus) -> str:
    """Return why a member does not keep up with the leader, or "". All nodes that have a leader agree on this."""
    if node.is_restored:
        return Unready.RESTORED
    return Unready.CATCHING_UP if node.lag in (Lag.BEHIND, Lag.UNRESPONSIVE) else ""
