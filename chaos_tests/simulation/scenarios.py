"""The simulation's scenarios: which faults occur, how often, and which extra invariants must hold.

The scenarios in `FAULTS` draw faults at random, by weight. The scenarios in `SCRIPTED` repeat one fault, and
some check a stricter invariant: a partitioned follower must not depose the leader (`lonely`), a short
absence must not require a snapshot (`absence`), and equally slow disks must not cause an election (`stall`).

A scenario's name seeds the random generator, and its position in `KINDS` selects its seeds. Changing either
changes the runs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from chaos_tests.simulation.cluster.health import READY_SECONDS
from chaos_tests.simulation.cluster.process import Process
from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.faults import laptops, rollback
from chaos_tests.simulation.faults.choice import any_follower, any_process
from chaos_tests.simulation.faults.disks import (
    crash_at_snapshot,
    crash_at_step,
    crash_while_receiving,
    damaged,
    delay_disk,
    disk_full,
    failed_sync,
    slow_disk,
    stall_disk,
    stalled_disk,
)
from chaos_tests.simulation.faults.links import (
    cut_one_way,
    cut_pair,
    drop_silently,
    isolate,
    lossy,
    reset_connection,
    slow_links,
)
from chaos_tests.simulation.faults.membership import (
    change_members,
    change_then_restart,
    transfer,
    transfer_then_cut,
    two_changes_at_once,
)
from chaos_tests.simulation.faults.processes import kill, kill_after_vote, pause, power, power_everywhere

# Tiny size limits, so that segment rollover, snapshots and compaction happen within seconds.
SMALL: dict[str, Any] = {
    "segment_bytes": 3_000,
    "log_bytes_before_snapshot": 9_000,
    "keep_tail_bytes": 3_000,
    "snapshot_chunk_bytes": 1_000,
    "append_bytes": 3_000,
    "append_entries": 8,
    "learner_lag_entries": 8,
}
LARGE: dict[str, Any] = dict(
    SMALL, segment_bytes=30_000, log_bytes_before_snapshot=300_000, keep_tail_bytes=150_000
)


Fault = Callable[[World], None]
FAULTS: Mapping[str, Mapping[Fault, int]] = {
    "storm": {
        cut_pair: 6, cut_one_way: 3, isolate: 4, slow_links: 4, lossy: 2, reset_connection: 3, kill: 4, power: 3,
        crash_at_step: 4, crash_at_snapshot: 2, pause: 3, slow_disk: 2, transfer: 1, disk_full: 1, stalled_disk: 1,
        drop_silently: 2,
    },
    "power": {power: 6, crash_at_step: 6, crash_at_snapshot: 8, kill_after_vote: 3, kill: 3, power_everywhere: 1, slow_disk: 4, reset_connection: 1, cut_pair: 1},
    "disk": {disk_full: 5, failed_sync: 3, slow_disk: 3, crash_at_step: 3, crash_while_receiving: 2, damaged: 4, kill: 1, power: 1, stalled_disk: 1},
    "members": {
        change_members: 6, two_changes_at_once: 5, change_then_restart: 2, transfer: 4, transfer_then_cut: 3, kill: 3, power: 1, cut_pair: 2, isolate: 2, pause: 1,
        crash_at_step: 1,
    },
    "isolation": {isolate: 12, transfer_then_cut: 2, pause: 3, slow_links: 2, kill: 1, cut_one_way: 2},
    "lag": {slow_links: 8, cut_pair: 4, reset_connection: 3, lossy: 3, kill: 1, isolate: 6},
    "laptops": {
        laptops.suspend: 4, laptops.freeze: 1, laptops.mix_timers: 1, laptops.back_up: 4, laptops.restore: 3, laptops.move: 2, kill: 1,
        slow_links: 2, drop_silently: 1,
    },
    "backups": {
        laptops.suspend: 8, laptops.back_up: 8, laptops.restore: 8, laptops.move: 4, laptops.move_all: 1, isolate: 6, kill: 2, power: 2,
        cut_pair: 2, cut_one_way: 2, slow_links: 2, transfer: 2,
    },
}  # fmt: skip
PACES: Mapping[str, tuple[float, ...]] = {
    "isolation": (0.8, 3.0),
    "laptops": (1.5, 4.0),
    "backups": (0.4, 1.0),
}
"""Choices for the mean seconds between faults, for scenarios that need time to make progress in between."""
SCRIPTED = ("lonely", "absence", "handover", "receiving", "stall", "rollback")
ABSENCE: dict[str, Any] = dict(
    SMALL, segment_bytes=1_000, log_bytes_before_snapshot=6_000, keep_tail_bytes=120_000
)
RECEIVING: dict[str, Any] = dict(SMALL, snapshot_chunk_bytes=200)
KINDS = (*FAULTS, *SCRIPTED)


def tuning(kind: str) -> dict[str, Any]:
    """Return the `RaftSettings` overrides for a scenario."""
    return dict(
        {"absence": ABSENCE, "lag": LARGE, "rollback": LARGE, "receiving": RECEIVING}.get(kind, SMALL)
    )


def begin(world: World, kind: str, pace_seconds: float) -> None:
    """Start injecting a scenario's faults, which continue until `world.faults_over` is set."""
    if kind == "lonely":
        _partition_follower(world)
    elif kind == "handover":
        _handover(world)
    elif kind == "receiving":
        _receiving(world)
    elif kind == "stall":
        _stall(world)
    elif kind == "rollback":
        world.clock.later(2.0, lambda: rollback.begin(world))
    elif kind == "absence":
        world.no_snapshot_needed = True
        _absence(world)
    else:
        faults = FAULTS[kind]
        choices, weights = list(faults), list(faults.values())

        def inject() -> None:
            if world.faults_over:
                return
            fault = world.rng.choices(choices, weights)[0]
            world.log(fault.__name__)
            fault(world)
            world.clock.later(world.rng.expovariate(1 / pace_seconds), inject)

        world.clock.later(1.5, inject)
        if kind == "laptops":
            world.clock.later(1.5, lambda: laptops.use_home_timers(world))
        if kind == "disk":
            world.clock.later(5.0, lambda: _damage(world))


def _damage(world: World) -> None:
    """Damage a disk every few seconds, in addition to the random faults."""
    if not world.faults_over:
        damaged(world)
        world.clock.later(world.rng.uniform(2.0, 6.0), lambda: _damage(world))


def _partition_follower(world: World) -> None:
    """Repeatedly partition one follower, in one or both directions. The leader must not change."""

    def cut() -> None:
        if world.faults_over:
            return
        leader, follower = world.leader(), any_follower(world)
        if leader is None or leader.core is None or follower is None:
            world.clock.later(0.5, cut)
            return
        world.steady_term = leader.core.state.term
        world.fault_counts["follower_cut"] += 1
        for other in sorted(world.processes):
            if other != follower:
                style = world.rng.random()
                if style < 0.4:
                    world.network.cut_one_way(other, follower)
                elif style < 0.6:
                    world.network.cut_one_way(follower, other)
                else:
                    world.network.cut_both(other, follower)
        world.clock.later(world.rng.uniform(1.0, 4.0), heal)

    def heal() -> None:
        world.network.heal()
        world.clock.later(world.rng.uniform(0.5, 2.0), cut)

    world.clock.later(2.5, cut)


def _absence(world: World) -> None:
    """Briefly partition one follower while writes continue. It must catch up from the log, without a snapshot."""

    def cut() -> None:
        if world.faults_over:
            return
        follower = any_follower(world)
        if follower is not None:
            world.fault_counts["follower_absent"] += 1
            for other in sorted(world.processes):
                if other != follower:
                    world.network.cut_both(other, follower)
        world.clock.later(world.rng.uniform(0.2, 1.0), heal)

    def heal() -> None:
        world.network.heal()
        world.clock.later(world.rng.uniform(1.0, 2.0), cut)

    world.clock.later(2.5, cut)


def _handover(world: World) -> None:
    """Repeatedly transfer leadership to a node while partitioning it. The node must follow the leader afterwards."""

    def inject() -> None:
        if not world.faults_over:
            transfer_then_cut(world, on_timeout_now=0.8)
            world.clock.later(world.rng.uniform(3.6, 5.0), inject)

    world.clock.later(2.0, inject)


def _receiving(world: World) -> None:
    """Repeatedly crash a follower while it receives a snapshot."""

    def inject() -> None:
        if not world.faults_over:
            crash_while_receiving(world)
            world.clock.later(world.rng.uniform(2.5, 4.0), inject)

    world.clock.later(2.0, inject)


def _stall(world: World) -> None:
    """Alternately stall one disk for longer than the health check allows, and make all disks equally slow."""

    def stall_one(process: Process | None) -> None:
        if world.faults_over:
            return
        seconds = READY_SECONDS + world.rng.uniform(2.0, 5.0)
        if process is not None:
            stall_disk(world, process, seconds)
        world.clock.later(world.rng.uniform(0.0, 20.0), lambda: drop_silently(world))
        world.clock.later(seconds + world.rng.uniform(2.0, 4.0), slow_down_all)

    def slow_down_all() -> None:
        if world.faults_over:
            return
        # Disks this slow make writes time out although the nodes stay ready, by design. The fault therefore ends
        # before the health check would object.
        seconds, delay_seconds = world.rng.uniform(10.0, 25.0), world.rng.uniform(1.0, 9.0)
        world.fault_counts["all_disks_slow"] += 1
        world.steady_term = max(world.leaders)
        for process in world.processes.values():
            delay_disk(world, process, delay_seconds, seconds)
        world.clock.later(seconds + 3.0, start_over)

    def start_over() -> None:
        world.steady_term = None
        stall_one(world.leader() if world.rng.random() < 0.5 else any_process(world))

    world.clock.later(2.5, lambda: stall_one(world.leader()))


def stop_faults(world: World) -> None:
    """Stop all faults: heal the network, restore the disks, and restart the nodes that are down."""
    world.faults_over = True
    world.steady_term = None
    world.watching.clear()
    world.network.heal()
    for end in list(world.when_faults_end):
        end()
    for process in list(world.processes.values()):
        process.disk.capacity_bytes = None
        process.disk.disarm()
        process.disk.fail_next_sync = False
        if process.syncer is not None:
            process.syncer.slow_until = process.syncer.delay_seconds = 0.0
        if not process.up:
            world.clock.later(world.rng.uniform(0.05, 0.5), lambda process=process: world.restart(process))  # type: ignore[misc]
