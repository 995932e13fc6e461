"""Helpers that pick the nodes which a fault affects."""

from __future__ import annotations

from chaos_tests.simulation.cluster.process import Process
from chaos_tests.simulation.cluster.world import World


def awake_processes(world: World) -> list[Process]:
    return [process for process in world.processes.values() if process.awake]


def any_process(world: World) -> Process | None:
    up = awake_processes(world)
    return world.rng.choice(up) if up else None


def any_pair(world: World) -> tuple[str, str]:
    a, b = world.rng.sample(sorted(world.processes), 2)
    return a, b


def any_follower(world: World) -> str | None:
    """Return a random node other than the leader, or None if there is no acting leader."""
    leader = world.leader()
    if leader is None or leader.core is None or not leader.core.state.is_acting_leader:
        return None
    others = sorted(node_id for node_id in world.processes if node_id != leader.node_id)
    return world.rng.choice(others)


def restart_later(world: World, process: Process) -> None:
    world.clock.later(world.rng.uniform(0.05, 3.0), lambda: world.restart(process))
