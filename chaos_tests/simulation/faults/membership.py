"""Faults that involve membership changes and leadership transfers."""

from __future__ import annotations

from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.faults.choice import any_follower, any_process, restart_later
from cluster.raft.messages import Message, TimeoutNow


def change_members(world: World) -> None:
    """Have the operator add or remove a node, keeping the number of voters roughly between three and six."""
    if world.planned_changes or world.lost_nodes:
        return
    leader = world.leader()
    if leader is None or leader.core is None:
        return
    voters = [node.node_id for node in leader.core.membership.current.voters]
    if len(voters) <= 3 or (len(voters) < 6 and world.rng.random() < 0.5):
        world.plan_change("add", world.new_node())
    else:
        world.plan_change("remove", world.rng.choice(voters))
    if world.rng.random() < 0.3:
        # Queue a second change, which must wait for the first even if the leader changes.
        world.plan_change("add", world.new_node())


def two_changes_at_once(world: World) -> None:
    """Request two removals at once, then partition the cluster so that each side could form a majority.

    That split brain is possible only if the leader accepts both changes.
    """
    leader = world.leader()
    if (
        leader is None
        or leader.core is None
        or leader.runtime is None
        or world.planned_changes
        or world.lost_nodes
    ):
        return
    voters = [
        node.node_id for node in leader.core.membership.current.voters if node.node_id != leader.node_id
    ]
    if len(voters) < 4 or not leader.core.state.is_acting_leader:
        return
    core, deadline = leader.core, leader.runtime.now() + 3.0
    world.fault_counts["two_changes_asked"] += 1
    removed = world.rng.sample(voters, 2)
    ally = world.rng.choice([node_id for node_id in voters if node_id not in removed])

    def ask() -> None:
        for node_id in removed:
            core.control("remove", node_id.encode(), deadline, lambda *_: None)

    leader.deliver(ask)
    for other in sorted(world.processes):
        if other not in (leader.node_id, ally):
            world.network.cut_both(leader.node_id, other)
            world.network.cut_both(ally, other)
    world.clock.later(world.rng.uniform(2.0, 5.0), world.network.heal)


def change_then_restart(world: World) -> None:
    """Request a removal, then cut the power of the leader and one follower while the change is replicating."""
    leader = world.leader()
    if (
        leader is None
        or leader.core is None
        or leader.runtime is None
        or world.planned_changes
        or world.lost_nodes
    ):
        return
    voters = [
        node.node_id for node in leader.core.membership.current.voters if node.node_id != leader.node_id
    ]
    if len(voters) not in (3, 4) or not leader.core.state.is_acting_leader:
        return
    core, deadline = leader.core, leader.runtime.now() + 3.0
    world.fault_counts["change_then_restart"] += 1
    removed, ally = world.rng.sample(voters, 2)
    leader.deliver(lambda: core.control("remove", removed.encode(), deadline, lambda *_: None))
    down = [world.processes[node_id] for node_id in (leader.node_id, ally) if node_id in world.processes]

    def lose() -> None:
        for process in down:
            world.lose_power(process)
            restart_later(world, process)

    world.clock.later(world.rng.uniform(0.002, 0.05), lose)


def transfer(world: World) -> None:
    process = any_process(world)
    if process is not None and process.core is not None and process.runtime is not None:
        core, deadline = process.core, process.runtime.now() + 2.0
        world.fault_counts["transfer_asked"] += 1
        process.deliver(
            lambda: core.control("transfer", b"", deadline, lambda outcome, _: _count(world, outcome))
        )


def transfer_then_cut(world: World, on_timeout_now: float = 0.5) -> None:
    """Transfer leadership to a node, and partition that node so that it may return with a higher term.

    With probability `on_timeout_now`, the partition starts when the node receives TimeoutNow. Otherwise it
    starts shortly after the request.
    """
    leader, follower = world.leader(), any_follower(world)
    if leader is None or leader.core is None or leader.runtime is None or follower is None:
        return
    world.watching.pop("handover", None)
    core, deadline = leader.core, leader.runtime.now() + 2.0
    leader.deliver(
        lambda: core.control(
            "transfer", follower.encode(), deadline, lambda outcome, _: _count(world, outcome)
        )
    )
    world.fault_counts["transfer_cut"] += 1

    def cut() -> None:
        for other in sorted(world.processes):
            if other != follower:
                world.network.cut_both(other, follower)

    def arrived(sender: str, receiver: str, message: Message) -> None:
        if isinstance(message, TimeoutNow) and receiver == follower:
            del world.watching["handover"]
            world.fault_counts["cut_at_handover"] += 1
            world.clock.later(0.0, cut)

    if world.rng.random() < on_timeout_now:
        world.watching["handover"] = arrived
    else:
        world.clock.later(world.rng.uniform(0.001, 0.01), cut)
    world.clock.later(world.rng.uniform(2.0, 3.5), world.network.heal)


def _count(world: World, outcome: str) -> None:
    world.fault_counts[f"transfer_{outcome}"] += 1
