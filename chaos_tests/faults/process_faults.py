"""Tracker process faults: kills, pauses, and crashes at chosen disk operations."""

from __future__ import annotations

import asyncio
import random

from chaos_tests.faults.fault import FaultAction, FaultEffect
from chaos_tests.trackers import disk_damage
from chaos_tests.trackers.kill_points import VARIABLE, kill_point_names
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from chaos_tests.workload.log_writers import growing_log, newest_snapshot, until_newer_snapshots


async def _kill_for(
    cluster: TrackerCluster, rng: random.Random, effect: FaultEffect, victims: list[str], seconds: float
) -> None:
    effect.target, effect.detail = " ".join(victims), f"down for {seconds:.1f} s"
    try:
        effect.had_effect = all([await cluster.kill(node) for node in victims])
        await asyncio.sleep(seconds)
    finally:
        await asyncio.gather(*(cluster.start(node) for node in victims))


async def kill_one(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    await _kill_for(cluster, rng, effect, [rng.choice(cluster.node_ids)], rng.uniform(0.2, 3))


async def kill_leader(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    leader = await cluster.leader()
    await _kill_for(cluster, rng, effect, [leader or rng.choice(cluster.node_ids)], rng.uniform(0.2, 3))
    effect.had_effect = effect.had_effect and leader is not None


async def kill_majority(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    victims = rng.sample(cluster.node_ids, len(cluster.node_ids) // 2 + 1)
    await _kill_for(cluster, rng, effect, victims, rng.uniform(0.5, 3))


async def kill_all(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    await _kill_for(cluster, rng, effect, list(cluster.node_ids), rng.uniform(0.2, 1))


async def restart_storm(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Kill and restart random trackers in quick succession."""
    effect.target = " ".join(cluster.node_ids)
    count = 0
    for _ in range(rng.randint(3, 6)):
        node = rng.choice(cluster.node_ids)
        count += await cluster.kill(node)
        await cluster.start(node)
        await asyncio.sleep(rng.uniform(0.0, 0.8))
    effect.had_effect, effect.detail = count >= 3, f"{count} restarts"


def pause(seconds: float, leader: bool) -> FaultAction:
    """Suspend the leader, or a random tracker, with SIGSTOP."""

    async def act(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
        node = (await cluster.leader() if leader else None) or rng.choice(cluster.node_ids)
        effect.target, effect.detail = node, f"{seconds} s"
        try:
            effect.had_effect = cluster.pause(node)
            await asyncio.sleep(seconds)
        finally:
            cluster.resume(node)

    return act


# Every batch passes these steps.
FREQUENT_STEPS = ("append", "append.before", "append.after", "sync.before", "sync.after")


def kill_point(*areas: str, seconds: float = 8.0) -> FaultAction:
    """Restart a tracker with a random kill point in these areas, wait for the crash, and restart it normally."""
    names = [name for name in kill_point_names() if name.partition(".")[0] in areas]

    async def act(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
        node = rng.choice(cluster.node_ids)
        name = rng.choice(names)
        area, _, step = name.partition(".")
        is_frequent = area == "journal" and step in FREQUENT_STEPS
        point = f"{name}:{rng.randint(1, 40) if is_frequent else 1}"
        effect.target, effect.detail = node, point
        try:
            await cluster.kill(node)
            if name.startswith("journal.truncate"):
                # Give the startup a torn tail to truncate.
                disk_damage.tear(cluster.nodes[node].folder, rng)
            await cluster.start(node, {VARIABLE: point})
            async with growing_log(cluster, cluster.node_ids):
                effect.had_effect = await cluster.dies_within(node, seconds)
        finally:
            await cluster.kill(node)
            await cluster.start(node)

    return act


async def killed_receiving(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Keep a follower down until it needs a snapshot, and crash it while it receives the snapshot."""
    node = await _follower(cluster, rng)
    others = [other for other in cluster.node_ids if other != node]
    point = rng.choice([name for name in kill_point_names() if name.startswith("receive.")])
    effect.target, effect.detail = node, point
    try:
        await cluster.kill(node)
        # Wait for two more snapshots on each node, so that their logs no longer overlap the victim's log.
        async with growing_log(cluster, others):
            for _ in range(2):
                before = {other: newest_snapshot(cluster, other) for other in others}
                await until_newer_snapshots(cluster, others, before, 15.0)
            # A removal needs a partial snapshot from an earlier attempt.
            if ".remove." in point:
                await cluster.start(node, {VARIABLE: "receive.sync.after"})
                await cluster.dies_within(node, 10.0)
            await cluster.start(node, {VARIABLE: point})
            effect.had_effect = await cluster.dies_within(node, 10.0)
    finally:
        await cluster.kill(node)
        await cluster.start(node)


async def _follower(cluster: TrackerCluster, rng: random.Random) -> str:
    leader = await cluster.leader()
    return rng.choice([node for node in cluster.node_ids if node != leader])
