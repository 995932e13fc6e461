"""Checks that nodes which report health can do their job: each helps to commit, and with a majority, writes succeed."""

from __future__ import annotations

from chaos_tests.simulation.cluster.process import Process
from chaos_tests.simulation.cluster.world import World
from cluster.consensus import Role
from cluster.service.readiness import node_fault

READY_SECONDS = 30.0


class HealthCheck:
    def __init__(self, world: World) -> None:
        self._world = world
        self._acknowledged = 0  # The number of acknowledged writes at the previous check.
        # Since when each node has been ready without any write being acknowledged, by node id.
        self._ready_since: dict[str, float] = {}
        # For each node that some status calls ready: a committed index that it has yet to store, and for how many
        # seconds it has been called ready without that entry.
        self._awaited: dict[str, tuple[int, float]] = {}
        self._checked_at = 0.0

    def check(self) -> None:
        """Report a violation if a majority has been ready for `READY_SECONDS`, and no write has succeeded.

        Call this at least once per second, while the clients are writing.
        """
        world, now = self._world, self._world.clock.now
        self._check_each_node()
        if world.result.acknowledged != self._acknowledged:
            self._acknowledged = world.result.acknowledged
            self._ready_since.clear()
        self._ready_since = {
            node_id: self._ready_since.get(node_id, now)
            for node_id, process in world.processes.items()
            if _is_ready(process)
        }
        overdue = {node_id for node_id, since in self._ready_since.items() if now - since >= READY_SECONDS}
        for node_id in sorted(overdue):
            core = world.processes[node_id].core
            assert core is not None
            voters = core.membership.current.voter_ids()
            if len(overdue & voters) > len(voters) / 2:
                world.violation("a ready majority accepts no write", ", ".join(sorted(overdue)))

    def _check_each_node(self) -> None:
        world, awaited = self._world, {}
        committed = max(world.entries, default=0)
        elapsed, self._checked_at = world.clock.now - self._checked_at, world.clock.now
        if not (called_ready := _called_ready(world)):
            return  # The count continues after the election.
        for node_id in sorted(called_ready & world.processes.keys()):
            process = world.processes[node_id]
            index, seconds = self._awaited.get(node_id, (committed, 0.0))
            if process.awake and not process.has_lost_history and process.durable_index >= index:
                continue
            if seconds >= READY_SECONDS:
                world.violation("a ready node does not help to commit", f"{node_id} lacks entry {index}")
            awaited[node_id] = index, seconds + elapsed
        self._awaited = awaited


def _called_ready(world: World) -> set[str]:
    """Return the nodes that call themselves ready, or that a node with a quorum counts as working."""
    node_ids = {node_id for node_id, process in world.processes.items() if _is_ready(process)}
    for process in world.processes.values():
        if process.core is not None and process.awake and (status := process.core.status()).quorum:
            node_ids |= {node.info.node_id for node in status.nodes if node.is_working}
    return node_ids


def _is_ready(process: Process) -> bool:
    """Whether the node would pass `/readyz`, apart from the conditions that do not depend on Raft."""
    if process.core is None or not process.awake:
        return False
    status = process.core.status()
    return status.quorum and status.role is not Role.LEARNER and node_fault(status) is None
