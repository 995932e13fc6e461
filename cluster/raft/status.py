"""Builds the `ConsensusStatus` that `RaftCore` reports: the cluster as this node sees it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from cluster.consensus import ConsensusStatus, NodeInfo, NodeStatus, Role
from cluster.raft.algorithm.raft import Raft
from cluster.raft.algorithm.syncobj_adapter import CANDIDATE
from cluster.raft.membership.membership import Membership


def cluster_status(
    raft: Raft, membership: Membership, cluster_versions: Mapping[str, int], *, has_clone: bool
) -> ConsensusStatus:
    """Return the cluster status. `cluster_versions` has the highest version that each node supports."""
    state, configuration = raft.state, membership.current
    voters = [_node_status(raft, node, is_voter=True) for node in configuration.voters]
    learners = [_node_status(raft, node, is_voter=False) for node in configuration.learners]
    return ConsensusStatus(
        node_id=state.node_id,
        role=_role(raft, membership),
        term=state.term,
        leader=state.leader_id,
        quorum=raft.quorum_age_seconds() <= state.settings.leader_fallback_seconds,
        committed=state.commit_index,
        applied=state.applied_index,
        disk_full=state.disk_full,
        has_clone=has_clone,
        is_diverged=state.is_diverged,
        nodes=tuple(
            replace(node, cluster_version=cluster_versions.get(node.info.node_id, 0) if node.reachable else 0)
            for node in (*voters, *learners)
        ),
    )


def _role(raft: Raft, membership: Membership) -> Role:
    state = raft.state
    if membership.is_removed:
        return Role.REMOVED
    if state.is_leader:
        return Role.LEADER
    if not state.is_voter:
        return Role.LEARNER
    return Role.CANDIDATE if state.role == CANDIDATE else Role.FOLLOWER


def _node_status(raft: Raft, node: NodeInfo, *, is_voter: bool) -> NodeStatus:
    """Return one member's status. Only the leader knows the progress of the other members."""
    state, node_id = raft.state, node.node_id
    if not is_voter:
        role = Role.LEARNER
    elif node_id == state.leader_id:
        role = Role.LEADER
    else:
        role = Role.FOLLOWER
    if node_id == state.node_id:
        return NodeStatus(
            node, role, reachable=True, applied=state.applied_index, committed=state.commit_index
        )
    reachable = state.host.is_connected(node_id)
    progress = state.progress.get(node_id)
    if not state.is_leader or progress is None:
        return NodeStatus(node, role, reachable, applied=0, committed=0)
    committed = min(progress.match_index, state.commit_index)
    return NodeStatus(node, role, reachable, applied=progress.applied_index, committed=committed)
