"""The restore that no node can detect: the disks of all nodes but one are rolled back below the file system.

The changes since the backup are lost, so the checks forget them too. The remaining node returns with a history that
the others no longer have. It must stop and stay stopped, and then catch up once its log has been discarded.
"""

from __future__ import annotations

from copy import copy
from functools import partial

from chaos_tests.simulation.cluster.process import Process
from chaos_tests.simulation.cluster.world import World
from cluster.raft.storage.stamp import EMPTIED, Stamp, write_stamp


def begin(world: World) -> None:
    if world.faults_over:
        return
    disks = {node_id: process.disk.copy(keeps_origin=True) for node_id, process in world.processes.items()}
    history = [
        (owner, name, copy(getattr(owner, name)))
        for owner, names in (
            (world, ("leaders", "entries", "chains", "contents")),
            (world.clients, ("acknowledged", "min_revision")),
        )
        for name in names
    ]

    def roll_back() -> None:
        if world.faults_over:
            return
        world.clients.give_up()
        for process in world.processes.values():
            world.kill(process)
        for owner, name, value in history:
            setattr(owner, name, value)
        world.fault_counts["rolled_back"] += 1
        survivor = world.processes.pop(world.rng.choice(sorted(world.processes)))
        survivor.has_lost_history = True
        for process in world.processes.values():
            process.disk, process.safe_index = disks[process.node_id], 0
            process.start()
        _return_later(world, survivor)

    world.clock.later(world.rng.uniform(0.3, 1.5), roll_back)


def _return_later(world: World, survivor: Process) -> None:
    leader = world.leader()
    if leader is None or leader.core is None or not leader.core.state.is_acting_leader:
        world.clock.later(0.2, partial(_return_later, world, survivor))
    else:
        world.processes[survivor.node_id] = survivor
        world.clock.later(world.rng.uniform(0.0, 1.0), partial(world.restart, survivor))
        _rejoin_once_stopped(world, survivor)


def _rejoin_once_stopped(world: World, process: Process) -> None:
    if process.ended is None:
        world.clock.later(0.2, partial(_rejoin_once_stopped, world, process))
        return
    process.damaged = True
    process.start()
    if process.up:
        world.violation("a node with a conflicting log starts again", process.node_id)
    world.fault_counts["rejoined"] += 1
    new = world.processes[process.node_id] = Process(world, process.node_id, process.founders)
    write_stamp(new.disk, Stamp(0, EMPTIED))
    new.start()
    world.clock.later(12.0, partial(begin, world))
