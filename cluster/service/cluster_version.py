"""Gates commands on the cluster version, so that a rolling upgrade is safe.

A node that finds an unsupported command in the Raft log has to stop, which is why the check comes before the
proposal.
"""

from __future__ import annotations

import asyncio
from typing import Final

from cluster.api import problems as kinds
from cluster.consensus import Consensus
from cluster.service.problems import ProblemError
from state_machine.machine import StateMachine

VERSION_CHECK_SECONDS: Final = 0.25  # How often the leader checks whether it can raise the cluster version.
_WAITS_MAX: Final = 6


def common_cluster_version(consensus: Consensus) -> int:
    """Return the highest cluster version that all nodes support, or 0 while any node is disconnected."""
    return min((node.cluster_version for node in consensus.status().nodes), default=0)


async def require_cluster_version(consensus: Consensus, machine: StateMachine, needed: int) -> None:
    """Raise `ProblemError` unless the cluster version is at least `needed`.

    If all nodes support that version, wait briefly for the leader to raise it.
    """
    for _ in range(_WAITS_MAX):
        if needed <= machine.cluster_version:
            return
        nodes = consensus.status().nodes
        outdated = sorted(node.info.node_id for node in nodes if node.cluster_version < needed)
        if outdated:
            raise ProblemError(
                kinds.UNSUPPORTED,
                "Some nodes run a version of Trimaran that does not support this request. Nothing was done.",
                hint=f"Upgrade the nodes, or wait until they are connected: {', '.join(outdated)}.",
            )
        await asyncio.sleep(VERSION_CHECK_SECONDS)
    raise ProblemError(
        kinds.UNAVAILABLE,
        "The cluster is new, or was just upgraded, and does not accept this request yet. Nothing was done.",
        retry_after_seconds=VERSION_CHECK_SECONDS,
    )
