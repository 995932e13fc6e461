"""The level of the log on a running node: raising it, and refusing commands above it (`state_machine/levels.py`).

`Service` (`service.py`) calls `common_level` regularly, and `require_level` before it proposes a command.
"""

from __future__ import annotations

import asyncio
from typing import Final

from cluster.api import problems as kinds
from cluster.consensus import Consensus
from cluster.service.problems import ProblemError
from state_machine.machine import StateMachine

RAISE_SECONDS: Final = 0.25  # between two checks by the leader
_WAITS_MAX: Final = 6


def common_level(consensus: Consensus) -> int:
    """Return the highest level that all nodes understand; 0 while one of them is not connected."""
    return min((node.log_level for node in consensus.status().nodes), default=0)


async def require_level(consensus: Consensus, machine: StateMachine, needed: int) -> None:
    """Raise `ProblemError` unless the cluster has that level. Wait a moment if the leader is about to raise it."""
    for _ in range(_WAITS_MAX):
        if needed <= machine.log_level:
            return
        if old := sorted(node.info.node_id for node in consensus.status().nodes if node.log_level < needed):
            raise ProblemError(
                kinds.UNSUPPORTED,
                "Some nodes run a version of Trimaran that does not know this request yet. Nothing was done.",
                hint=f"Upgrade the nodes, or wait until they are connected: {', '.join(old)}.",
            )
        await asyncio.sleep(RAISE_SECONDS)
    raise ProblemError(
        kinds.UNAVAILABLE,
        "The cluster is new, or was just upgraded, and does not take this request yet. Nothing was done.",
        retry_after_seconds=RAISE_SECONDS,
    )
