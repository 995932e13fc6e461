"""Network faults: partitions, latency, packet loss, and connections that are reset or silently dropped."""

from __future__ import annotations

from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.faults.choice import any_pair, any_process


def cut_pair(world: World) -> None:
    world.network.cut_both(*any_pair(world))
    _heal_later(world)


def cut_one_way(world: World) -> None:
    world.network.cut_one_way(*any_pair(world))
    world.fault_counts["cut_one_way"] += 1
    _heal_later(world)


def isolate(world: World) -> None:
    """Partition one node, usually the leader, from all other nodes."""
    leader = world.leader()
    process = leader if leader is not None and world.rng.random() < 0.7 else any_process(world)
    if process is None:
        return
    world.fault_counts["isolated"] += 1
    one_way = world.rng.random() < 0.2
    for other in sorted(world.processes):
        if other != process.node_id:
            if one_way:
                world.network.cut_one_way(process.node_id, other)
            else:
                world.network.cut_both(process.node_id, other)
    _heal_later(world, 5.0)


def _heal_later(world: World, seconds_max: float = 4.0) -> None:
    world.clock.later(world.rng.uniform(0.1, seconds_max), world.network.heal)


def slow_links(world: World) -> None:
    for _ in range(3):
        world.network.delay[any_pair(world)] = world.rng.choice([0.03, 0.15, 0.3])
    world.fault_counts["slow_link"] += 1
    world.clock.later(world.rng.uniform(0.5, 4.0), world.network.delay.clear)


def lossy(world: World) -> None:
    world.network.loss = world.rng.uniform(0.01, 0.2)
    world.clock.later(world.rng.uniform(0.5, 3.0), lambda: setattr(world.network, "loss", 0.0))


def drop_silently(world: World) -> None:
    """Drop a connection as a firewall does that has forgotten it. Only a TCP timeout tells the two nodes."""
    a, b = any_pair(world)
    world.network.drop_silently(a, b, timeout_seconds=world.rng.uniform(2.0, 4.0))


def reset_connection(world: World) -> None:
    world.network.reset(*any_pair(world))
