"""What happens to laptops: they sleep and freeze, and their homes are restored from backups and moved."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from chaos_tests.simulation.cluster.health import READY_SECONDS
from chaos_tests.simulation.cluster.process import Process
from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.faults.choice import any_follower, any_process, awake_processes, restart_later


def use_home_timers(world: World) -> None:
    """Keep switching every new process to the timers for homes, as a real node does just after its start."""
    for process in awake_processes(world):
        assert process.core is not None
        process.core.use_home_timers(world.clock.now >= process.has_server_timers_until)
    world.clock.later(0.25, partial(use_home_timers, world))


def mix_timers(world: World) -> None:
    if (process := any_process(world)) is not None:
        world.fault_counts["timers_mixed"] += 1
        process.has_server_timers_until = world.clock.now + world.rng.uniform(1.0, 8.0)


def _sleep(world: World, process: Process, *, is_offline: bool) -> Callable[[], None]:
    """Stop a process and its monotonic clock. Return a function that wakes it, unless it has been killed."""
    runtime, core, began = process.runtime, process.core, world.clock.now
    assert runtime is not None and core is not None
    world.clients.forget(process)
    runtime.paused, process.takes_requests = True, False
    if is_offline:
        world.network.stop(process.node_id)

    def wake() -> None:
        if not runtime.alive or process.takes_requests:
            return
        runtime.offset -= world.clock.now - began
        process.takes_requests = True
        runtime.resume()
        if is_offline:
            for other in core.state.others:
                runtime.call_soon(partial(process.disconnected, other))
            world.network.start(process)

    return wake


def _sleep_for(world: World, seconds: float, *, is_offline: bool) -> None:
    process = world.leader() if world.rng.random() < 0.5 else any_process(world)
    if process is not None:
        world.fault_counts["suspended" if is_offline else "frozen"] += 1
        world.at_the_latest(seconds, _sleep(world, process, is_offline=is_offline))


def suspend(world: World) -> None:
    _sleep_for(world, world.rng.uniform(0.5, 2.5) * _election_seconds(world), is_offline=True)


def freeze(world: World) -> None:
    """Stop a process whose connections stay open, for longer than the status may call it ready."""
    if all(process.awake for process in world.processes.values()):
        _sleep_for(world, READY_SECONDS + 3.0, is_offline=False)


def _election_seconds(world: World) -> float:
    cores = [process.core for process in world.processes.values() if process.core is not None]
    return max((core.state.settings.election_seconds_max for core in cores), default=1.0)


def back_up(world: World) -> None:
    if (process := any_process(world)) is not None:
        process.backups.append(process.disk.copy())


def _may_forget(world: World, process: Process) -> bool:
    """Whether the others still have all that a node has acknowledged. No algorithm survives the loss of every copy."""
    return not any(other.has_forgotten for other in world.processes.values() if other is not process)


def restore(world: World) -> None:
    """Restore a backup of a home, often just after that home and the leader alone have committed entries."""
    process = any_process(world)
    if process is None or not process.backups or not _may_forget(world, process):
        return
    world.fault_counts["restored"] += 1
    leader = world.leader()
    if leader is not None and leader is not process and world.rng.random() < 0.7:
        world.at_the_latest(3 * _election_seconds(world), _sleep(world, leader, is_offline=True))
    world.kill(process)
    process.disk = world.rng.choice(process.backups).copy()
    process.has_forgotten = process.damaged = True
    restart_later(world, process)


def _move(world: World, old: Process) -> None:
    new = Process(world, old.node_id, old.founders)
    new.disk, new.started_once, new.backups = old.disk.copy(), True, old.backups
    new.has_forgotten = new.damaged = old.has_forgotten
    world.processes[old.node_id] = new
    restart_later(world, new)


def move_all(world: World) -> None:
    """Copy every home to a new device, so that no node can vote in an ordinary election."""
    world.fault_counts["moved_all"] += 1
    for process in awake_processes(world):
        world.kill(process)
        _move(world, process)


def move(world: World) -> None:
    """Copy the home of a sleeping laptop to a new one. Later, the old one wakes or reboots in place of the new one."""
    old = any_process(world)
    if old is None:
        return
    world.fault_counts["moved"] += 1
    wake = _sleep(world, old, is_offline=True)
    _move(world, old)

    def isolate_witness() -> None:
        """Let the new copy and one other node commit entries alone, which only a majority with the old copy lacks."""
        witness = any_follower(world)
        if witness is not None and witness != old.node_id and world.processes[witness].awake:
            world.at_the_latest(seconds, _sleep(world, world.processes[witness], is_offline=True))
        world.clock.later(seconds, come_back)

    def come_back() -> None:
        new = world.processes[old.node_id]
        if world.faults_over or not new.awake or not _may_forget(world, new):
            return
        world.fault_counts["old_copy_woke"] += 1
        world.kill(new)
        world.processes[old.node_id] = old
        old.has_forgotten = True
        if (leader := world.leader()) is not None and world.rng.random() < 0.7:
            world.at_the_latest(3 * _election_seconds(world), _sleep(world, leader, is_offline=True))
        if world.rng.random() < 0.5:
            wake()
        else:
            world.kill(old)
            restart_later(world, old)

    seconds = world.rng.uniform(0.1, 0.8) * _election_seconds(world)
    world.clock.later(world.rng.uniform(1.0, 3.0) * _election_seconds(world), isolate_witness)
