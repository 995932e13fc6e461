"""Builds the `ConsensusStatus` that `RaftCore` reports: the cluster as this node sees it."""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import replace

from cluster.consensus import ConsensusStatus, Lag, NodeInfo, RaftNodeStatus, Role
from cluster.raft.algorithm.raft import Raft
from cluster.raft.algorithm.syncobj_adapter import CANDIDATE
from cluster.raft.disk_health import DiskHealth
from cluster.raft.membership.membership import Membership


def cluster_status(
    raft: Raft,
    membership: Membership,
    disk_health: DiskHealth,
    cluster_versions: Mapping[str, int],
    *,
    silent_nodes: Container[str],
    has_clone: bool,
) -> ConsensusStatus:
    """Return the cluster status.

    `cluster_versions` has the highest version that each node supports. `silent_nodes` count as unreachable even
    if they are connected.
    """
    state, configuration = raft.state, membership.current
    has_quorum = raft.quorum_age_seconds() <= state.settings.leader_fallback_seconds
    has_leader = has_quorum and (state.is_leader or state.host.is_connected(state.leader_id or ""))
    lagging = state.lagging if has_leader else None
    nodes = []
    for info in (*configuration.voters, *configuration.learners):
        node = _node_status(raft, info, is_voter=info in configuration.voters)
        node = replace(node, lag=_lag(info.node_id, lagging))
        if node.reachable and info.node_id not in silent_nodes:
            version = cluster_versions.get(info.node_id, 0)
            nodes.append(
                replace(
                    node,
                    cluster_version=version,
                    disk=disk_health.state_of(info.node_id),
                    is_restored=info.node_id in state.restored_nodes,
                )
            )
        else:
            nodes.append(replace(node, reachable=False))
    return ConsensusStatus(
        node_id=state.node_id,
        role=_role(raft, membership),
        term=state.term,
        leader=state.leader_id,
        quorum=has_quorum,
        committed=state.commit_index,
        applied=state.applied_index,
        disk_full=state.disk_full,
        has_clone=has_clone,
        is_diverged=state.is_diverged,
        disk=disk_health.state_of(state.node_id),
        disk_write_age_seconds=disk_health.operation_age_seconds,
        nodes=tuple(nodes),
    )


def _lag(node_id: str, lagging: Mapping[str, bool] | None) -> Lag:
    if lagging is None:
        return Lag.UNKNOWN
    if node_id not in lagging:
        return Lag.NONE
    return Lag.BEHIND if lagging[node_id] else Lag.UNRESPONSIVE


def _role(raft: Raft, membership: Membership) -> Role:
    state = raft.state
    if membership.is_removed:
        return Role.REMOVED
    if state.is_leader:
        return Role.LEADER
    if not state.is_voter:
        return Role.LEARNER
    return Role.CANDIDATE if state.role == CANDIDATE else Role.FOLLOWER


def _node_status(raft: Raft, node: NodeInfo, *, is_voter: bool) -> RaftNodeStatus:
    """Return one member's status. Only the leader knows the progress of the other members."""
    state, node_id = raft.state, node.node_id
    if not is_voter:
        role = Role.LEARNER
    elif node_id == state.leader_id:
        role = Role.LEADER
    else:
        role = Role.FOLLOWER
    if node_id == state.node_id:
        return RaftNodeStatus(
            node, role, reachable=True, applied=state.applied_index, committed=state.commit_index
        )
    reachable = state.host.is_connected(node_id)
    progress = state.progress.get(node_id)
    if not state.is_leader or progress is None:
        return RaftNodeStatus(node, role, reachable, applied=0, committed=0)
    committed = min(progress.match_index, state.commit_index)
    return RaftNodeStatus(
        node,
        role,
        reachable,
        applied=progress.applied_index,
        committed=committed,
        disk_full=progress.disk_full,
    )
