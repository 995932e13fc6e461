"""Disk faults: full, slow, stalled, failing and corrupt disks, and crashes in the middle of disk operations."""

from __future__ import annotations

import math

from chaos_tests.simulation.cluster.process import Process
from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.disk import CrashPoint
from chaos_tests.simulation.faults.choice import any_follower, any_process, restart_later
from cluster.raft.messages import Message, SnapshotChunk


def disk_full(world: World) -> None:
    process = world.leader() if world.rng.random() < 0.5 else any_process(world)
    if process is None:
        return
    process.disk.capacity_bytes = process.disk.used_bytes() + world.rng.choice([0, 10, 500, 3000])

    def free_space() -> None:
        process.disk.capacity_bytes = None

    world.clock.later(world.rng.uniform(0.5, 4.0), free_space)


def failed_sync(world: World) -> None:
    process = any_process(world)
    if process is not None:
        process.disk.fail_next_sync = True
        restart_later(world, process)
        world.clock.later(3.5, lambda: world.restart(process))


def slow_disk(world: World) -> None:
    process = world.leader() if world.rng.random() < 0.5 else any_process(world)
    if process is not None and process.syncer is not None:
        process.syncer.slow_until = world.clock.now + world.rng.uniform(0.2, 2.0)
        world.fault_counts["slow_disk"] += 1


def stalled_disk(world: World) -> None:
    """Make one disk hang or crawl for just about long enough that its node gives way."""
    process = world.leader() if world.rng.random() < 0.7 else any_process(world)
    if process is not None:
        stall_disk(world, process, world.rng.uniform(4.0, 9.0))


def stall_disk(world: World, process: Process, seconds: float) -> None:
    """Make a node's disk hang or crawl for `seconds`, or until the node restarts."""
    is_frozen = world.rng.random() < 0.5
    world.fault_counts["disk_frozen" if is_frozen else "disk_crawling"] += 1
    delay_disk(world, process, math.inf if is_frozen else world.rng.uniform(3.0, 12.0), seconds)


def delay_disk(world: World, process: Process, delay_seconds: float, seconds: float) -> None:
    """Make each disk operation of a node take `delay_seconds`, for the next `seconds`."""
    syncer = process.syncer
    if syncer is not None:
        syncer.delay_seconds = delay_seconds
        world.clock.later(seconds, lambda: setattr(syncer, "delay_seconds", 0.0))


def damaged(world: World) -> None:
    """Corrupt a node's disk or delete its folder. The operator replaces the node before another disk is damaged."""
    if world.damaged_node or world.lost_nodes or world.planned_changes:
        return
    process = any_process(world)
    if process is None or process.core is None or not process.core.state.is_voter:
        return
    world.damaged_node = process.node_id
    process.damaged = True
    world.kill(process)
    if world.rng.random() < 0.3:
        process.disk.delete_all()
    elif world.rng.random() < 0.25 or not process.disk.flip_bit("snapshot-", ".snap"):
        process.disk.flip_bit("journal-")

    def restart() -> None:
        # Restart promptly, so that the node finds the damage before another fault affects it.
        world.restart(process)

    world.clock.later(0.05, restart)


def crash_at_step(world: World) -> None:
    """Crash a process at a random step of its disk operations. Half of the time, the power fails too."""
    process = any_process(world)
    if process is None:
        return
    _crash_then_restart(world, process, process.disk.steps + world.rng.randint(1, 25), None)


def crash_at_snapshot(world: World) -> None:
    """Crash a process while it writes, syncs or renames a snapshot, or during the compaction that follows."""
    process = any_process(world)
    if process is not None and world.rng.random() < 0.5:
        process.disk.crash_after_snapshot = world.rng.randint(1, 8)
        _crash_then_restart(world, process, None, CrashPoint("snapshot-", "never"))
    elif process is not None:
        step = world.rng.choice(
            ["create", "append", "appended", "sync", "synced", "rename", "renamed", "remove"]
        )
        _crash_then_restart(world, process, None, CrashPoint("snapshot-", step))


def crash_while_receiving(world: World) -> None:
    """Stop a follower until it needs a snapshot, then crash it up to three times while it receives the snapshot.

    Half of the time, the power fails too.
    """
    follower = any_follower(world)
    if follower is None or not world.processes[follower].up or "receiving" in world.watching:
        return
    process = world.processes[follower]
    world.kill(process)
    crashes_left = world.rng.randint(1, 3)

    def arrived(sender: str, receiver: str, message: Message) -> None:
        nonlocal crashes_left
        if (
            not isinstance(message, SnapshotChunk)
            or receiver != follower
            or process.disk.crash_point is not None
        ):
            return
        crashes_left -= 1
        if not crashes_left:
            del world.watching["receiving"]
        step = world.rng.choice(["create", "truncate", "append", "appended", "sync", "synced"])
        pieces = message.size_bytes // world.tuning["snapshot_chunk_bytes"] + 1
        once = step in ("create", "truncate")
        process.disk.crash_point = CrashPoint(
            "snapshot-", step, ".part", 1 if once else world.rng.randint(1, pieces)
        )
        world.clock.later(0.1, lambda: await_crash(10))

    def await_crash(polls_left: int) -> None:
        if process.up and polls_left:
            world.clock.later(0.1, lambda: await_crash(polls_left - 1))
            return
        process.disk.disarm()
        if process.up:
            return
        world.fault_counts["ended_while_receiving"] += 1
        if world.rng.random() < 0.5:
            world.lose_power(process)
        if world.rng.random() < 0.3 and process.disk.flip_bit("snapshot-", ".part"):
            world.fault_counts["part_rotted"] += 1
        world.clock.later(world.rng.uniform(0.0, 0.3), lambda: world.restart(process))

    def compact() -> None:
        leader = world.leader()
        if leader is not None and leader.core is not None:
            leader.deliver(leader.core.snapshot_creation.begin)
        world.clock.later(world.rng.uniform(0.2, 0.5), lambda: world.restart(process))

    def forget() -> None:
        if world.watching.get("receiving") is arrived:
            del world.watching["receiving"]

    world.watching["receiving"] = arrived
    world.clock.later(world.rng.uniform(0.5, 2.0), compact)
    world.clock.later(8.0, forget)


def _crash_then_restart(world: World, process: Process, at_step: int | None, at: CrashPoint | None) -> None:
    process.disk.crash_at_step, process.disk.crash_point = at_step, at
    with_power = world.rng.random() < 0.5

    def after() -> None:
        process.disk.disarm()
        if not process.up and with_power:
            world.lose_power(process)
        world.clock.later(world.rng.uniform(0.05, 2.0), lambda: world.restart(process))

    world.clock.later(1.5 if at is None else 4.0, after)
