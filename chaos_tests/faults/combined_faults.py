"""Tracker faults with several steps: outages of a minority or majority, nested faults, and membership changes."""

from __future__ import annotations

import asyncio
import random

from chaos_tests.faults.fault import FaultEffect
from chaos_tests.trackers import operator
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from chaos_tests.workload.log_writers import growing_log, newest_snapshot, until_newer_snapshots

COMPACTION_SECONDS_MAX = 15.0
PEER_FAULT_LOCK_SECONDS_MAX = 60.0
DOWNLOAD_SECONDS_MAX = 60.0  # Allows for the pause in which the next file is created and shared.
PEER_RECOVERY_SECONDS = 5.5  # Longer than the availability checker allows for downloads to resume.


async def minority_outage(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Kill the largest possible minority, with a bias towards including the leader."""
    count = (len(cluster.node_ids) - 1) // 2
    leader = await cluster.leader()
    victims = rng.sample(cluster.node_ids, count)
    if leader and leader not in victims and rng.random() < 0.5:
        victims[0] = leader
    await _down_for(cluster, effect, victims, 8.0)


async def majority_outage(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Kill a majority during a download, with peer faults suspended, so that availability can be checked."""
    victims = rng.sample(cluster.node_ids, len(cluster.node_ids) // 2 + 1)
    try:
        await asyncio.wait_for(cluster.peer_fault_lock.acquire(), PEER_FAULT_LOCK_SECONDS_MAX)
    except TimeoutError:
        # A peer fault is itself waiting for a tracker. Go ahead; the checker then ignores downloads.
        await _down_for(cluster, effect, victims, 8.0)
        return
    try:
        await asyncio.sleep(PEER_RECOVERY_SECONDS)
        until = cluster.recorder.now_ns() + int(DOWNLOAD_SECONDS_MAX * 1e9)
        while not cluster.is_download_running() and cluster.recorder.now_ns() < until:
            await asyncio.sleep(0.2)
        await _down_for(cluster, effect, victims, 8.0)
    finally:
        cluster.peer_fault_lock.release()


async def _down_for(cluster: TrackerCluster, effect: FaultEffect, victims: list[str], seconds: float) -> None:
    effect.target = " ".join(victims)
    try:
        effect.had_effect = all([await cluster.kill(node) for node in victims])
        down_at_ns = cluster.recorder.now_ns()
        await asyncio.sleep(seconds)
        effect.outage_ns = (down_at_ns, cluster.recorder.now_ns())
        effect.detail = f"down for {seconds:.0f} s"
    finally:
        await asyncio.gather(*(cluster.start(node) for node in victims))


async def isolated_then_compacted(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Partition the leader until the others have compacted their logs. It returns with uncommitted entries."""
    leader = await cluster.leader() or rng.choice(cluster.node_ids)
    others = [node for node in cluster.node_ids if node != leader]
    links = [cluster.directed_link(a, b) for other in others for a, b in ((leader, other), (other, leader))]
    effect.target = leader
    before = {node: newest_snapshot(cluster, node) for node in others}
    begin = cluster.recorder.now_ns()
    try:
        for link in links:
            link.set(held=True)
        async with growing_log(cluster, others):
            compacted = await until_newer_snapshots(cluster, others, before, COMPACTION_SECONDS_MAX)
        pending = sum(
            operation.node == leader and operation.call_ns > begin and bool(operation.request_id)
            for operation in cluster.recorder.history.operations
        )
        effect.detail = (
            f"{pending} writes sent to the isolated leader, {compacted} of {len(others)} compacted"
        )
        effect.had_effect = pending > 0 and compacted > 0
    finally:
        for link in links:
            link.heal()


async def majority_dies_at_rename(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Crash each tracker of a majority just before or after it renames its next snapshot."""
    victims = rng.sample(cluster.node_ids, len(cluster.node_ids) // 2 + 1)
    side = rng.choice(("before", "after"))
    effect.target = " ".join(victims)
    try:
        for node in victims:
            await cluster.kill(node)
        await asyncio.gather(
            *(cluster.start(node, {"TRIMARAN_KILL_POINT": f"snapshot.rename.{side}"}) for node in victims)
        )
        # After the first crashes there is no quorum, so the other victims may never take a snapshot. They are
        # killed below.
        died = 0
        until = cluster.recorder.now_ns() + int(COMPACTION_SECONDS_MAX * 1e9)
        async with growing_log(cluster, victims):
            while cluster.recorder.now_ns() < until and died < len(victims):
                died = sum([await cluster.dies_within(node, 0.1) for node in victims])
        effect.detail = f"{side} the rename; {died} of {len(victims)} crashed there"
        effect.had_effect = died > 0
    finally:
        for node in victims:
            await cluster.kill(node)
        await asyncio.gather(*(cluster.start(node) for node in victims))


async def leader_dies_in_change(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Kill the leader while it removes a tracker. Then repeat the removal, and add the tracker again."""
    leader = await cluster.leader() or cluster.node_ids[0]
    candidates = [node for node in cluster.node_ids[1:] if node != leader]  # The first node holds the CA key.
    leaving = rng.choice(candidates)
    effect.target, effect.detail = leader, f"while {leaving} was being removed"
    removal = asyncio.create_task(operator.remove_through(cluster, leaving, leader))
    await asyncio.sleep(rng.uniform(0.0, 0.06))
    was_in_progress = not removal.done()
    killed = await cluster.kill(leader)
    removal_result = (await asyncio.gather(removal, return_exceptions=True))[0]
    try:
        await cluster.start(leader)
        await operator.replace(cluster, leaving)
    finally:
        effect.had_effect = killed and was_in_progress
        effect.detail += (
            ", and the request failed"
            if isinstance(removal_result, RuntimeError)
            else ", and the request returned"
        )


async def node_replaced(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Remove a running tracker from the cluster, and add it again as a new node."""
    node = rng.choice(cluster.node_ids[1:])
    effect.target = node
    await operator.remove(cluster, node)
    ended = await cluster.ends_within(node, 10.0)
    effect.detail = "stopped after its removal" if ended else "still running 10 s after its removal"
    await operator.replace(cluster, node)
    effect.had_effect = True


async def leadership_moved(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Transfer the leadership to a random follower."""
    leader = await cluster.leader()
    to = rng.choice([node for node in cluster.node_ids if node != leader])
    effect.target = to
    reply = await operator.transfer_leadership(cluster, to)
    effect.had_effect = reply.end == "ok"
    effect.detail = "moved" if effect.had_effect else f"{reply.status} {reply.code}"
