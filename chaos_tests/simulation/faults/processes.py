"""Process faults: kills, pauses and power losses."""

from __future__ import annotations

from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.faults.choice import any_process, restart_later
from cluster.raft.messages import Message, Vote


def kill(world: World) -> None:
    process = world.leader() if world.rng.random() < 0.4 else any_process(world)
    if process is not None:
        world.kill(process)
        restart_later(world, process)


def power(world: World) -> None:
    process = world.leader() if world.rng.random() < 0.4 else any_process(world)
    if process is not None:
        world.lose_power(process)
        restart_later(world, process)


def power_everywhere(world: World) -> None:
    world.fault_counts["power_lost_everywhere"] += 1
    for process in list(world.processes.values()):
        if process.up:
            world.lose_power(process)
            restart_later(world, process)


def pause(world: World) -> None:
    process = world.leader() if world.rng.random() < 0.5 else any_process(world)
    if process is not None:
        world.pause(process, world.rng.choice([0.05, 0.3, 1.0, 2.5, 4.0]))


def kill_after_vote(world: World) -> None:
    """Cut a voter's power just after its vote arrives, and partition the candidate.

    The voter must remember its vote, or it could elect a second leader in the same term.
    """
    leader = world.leader()
    if leader is None or "vote" in world.watching:
        return

    def voted(voter: str, candidate: str, message: Message) -> None:
        if not isinstance(message, Vote):
            return
        del world.watching["vote"]
        process = world.processes.get(voter)
        if process is None or not process.up:
            return
        world.fault_counts["power_lost_after_vote"] += 1
        for other in sorted(world.processes):
            if other != candidate:
                world.network.cut_one_way(candidate, other)
        world.clock.later(0.0, lambda: world.lose_power(process))
        world.clock.later(0.05, lambda: world.restart(process))
        world.clock.later(world.rng.uniform(2.5, 3.5), world.network.heal)

    world.watching["vote"] = voted
    world.kill(leader)
    world.clock.later(0.05, lambda: world.restart(leader))
