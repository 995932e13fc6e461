"""Faults in a tracker's host: clock skew, a full or corrupt disk, and file descriptor exhaustion."""

from __future__ import annotations

import asyncio
import random
import resource
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from email.utils import parsedate_to_datetime
from pathlib import Path

from chaos_tests.faults.fault import FaultAction, FaultEffect
from chaos_tests.small_disks import fill
from chaos_tests.trackers import disk_damage, operator
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from chaos_tests.workload.log_writers import growing_log


async def _clock_offset(cluster: TrackerCluster, node_id: str) -> float | None:
    """Return a tracker's clock offset in seconds, measured by its `Date` header, or None if it does not respond."""
    date = (await _get(cluster, node_id, "/healthz"))[1]
    return parsedate_to_datetime(date).timestamp() - time.time() if date else None


async def _get(cluster: TrackerCluster, node_id: str, path: str) -> tuple[str, str]:
    """GET a path over a new connection. Return the body and the `Date` header, or empty strings on failure."""
    api = cluster.api()
    try:
        return await api.text(node_id, path)
    finally:
        await api.close()


async def _is_clock_skewed(cluster: TrackerCluster, node: str) -> bool:
    offset = await _clock_offset(cluster, node)
    return offset is not None and abs(offset) > 200


async def clock_step(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Shift one tracker's wall clock by five minutes."""
    node = rng.choice(cluster.node_ids)
    offset = rng.choice([-300.0, 300.0])
    effect.target, effect.detail = node, f"{offset:+.0f} s"
    try:
        cluster.clocks[node].step(offset)
        await asyncio.sleep(rng.uniform(2, 5))
        effect.had_effect = await _is_clock_skewed(cluster, node)
    finally:
        cluster.clocks[node].step(0)


async def clock_strobe(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Make one tracker's wall clock jump back and forth rapidly."""
    node = rng.choice(cluster.node_ids)
    effect.target = node
    try:
        for _ in range(rng.randint(10, 30)):
            cluster.clocks[node].step(rng.choice([-300.0, 0.0, 300.0]))
            await asyncio.sleep(0.1)
            effect.had_effect = effect.had_effect or await _is_clock_skewed(cluster, node)
    finally:
        cluster.clocks[node].step(0)


async def disk_full(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Fill the leader's disk, and wait until its readiness check reports that."""
    node = await cluster.leader() or rng.choice(cluster.node_ids)
    effect.target = node
    try:
        await asyncio.to_thread(fill, cluster.nodes[node].folder / "filler")
        for _ in range(60):
            await asyncio.sleep(0.1)
            if "disk full" in (await _get(cluster, node, "/readyz"))[0]:
                effect.had_effect = True
                break
        await asyncio.sleep(rng.uniform(0.5, 2))
    finally:
        (cluster.nodes[node].folder / "filler").unlink(missing_ok=True)


async def torn_tail(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Kill a tracker, and append garbage to its journal to simulate a torn write."""
    node = rng.choice(cluster.node_ids)
    effect.target = node
    try:
        killed = await cluster.kill(node)
        effect.had_effect = killed and disk_damage.tear(cluster.nodes[node].folder, rng)
    finally:
        await cluster.start(node)


def damaged(description: str, corrupt: Callable[[Path, random.Random], bool]) -> FaultAction:
    """Corrupt the middle of a tracker's journal with `corrupt`.

    The tracker must fail to start, and is then replaced.
    """

    async def act(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
        node = rng.choice(cluster.node_ids[1:])  # The first node holds the CA key, which invites need.
        effect.target, effect.detail = node, "no segment was old enough"
        is_corrupted = False
        # Retry, because compaction may just have removed the segment.
        for _ in range(3):
            until = cluster.recorder.now_ns() + 10_000_000_000
            async with growing_log(cluster, cluster.node_ids):
                while (
                    not disk_damage.has_middle_segment(cluster.nodes[node].folder)
                    and cluster.recorder.now_ns() < until
                ):
                    await asyncio.sleep(0.1)
            await cluster.kill(node)
            is_corrupted = corrupt(cluster.nodes[node].folder, rng)
            if is_corrupted:
                break
            await cluster.start(node)
        if is_corrupted:
            copy = cluster.copy_damaged(node)
            problem = await cluster.start_rejected(node)
            effect.had_effect, effect.detail = not problem, problem or "refused to start"
            if problem:
                effect.violation = f"{node} did not detect {description} in its journal: {problem}"
            else:
                shutil.rmtree(copy)
            await operator.replace(cluster, node)

    return act


async def missing_folder(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Delete a tracker's data. The tracker must not vote under its old identity, so the operator replaces it."""
    node = rng.choice(cluster.node_ids[1:])  # The first node holds the CA key, which invites need.
    effect.target = node
    effect.had_effect = await cluster.kill(node)
    await operator.replace(cluster, node)


def _limit_descriptors(cluster: TrackerCluster, node_id: str, spare: int | None) -> None:
    """Allow the tracker only `spare` more open files than it has now. None lifts the limit."""
    process = cluster.nodes[node_id].process
    if process is None or not process.is_alive:
        return
    _, hard = resource.prlimit(process.pid, resource.RLIMIT_NOFILE)
    used = len(list(Path(f"/proc/{process.pid}/fd").iterdir()))
    soft = hard if spare is None else used + spare
    resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (soft, hard))


async def _hold_connections(cluster: TrackerCluster, node_id: str, count: int) -> list[asyncio.StreamWriter]:
    """Open up to `count` idle connections to a tracker, half to its HTTP port and half to its Raft port."""
    config = cluster.nodes[node_id].config
    held = []
    for address in (config.http_listen, config.raft_listen):
        for _ in range(count // 2):
            try:
                _, writer = await asyncio.wait_for(asyncio.open_connection(address.host, address.port), 0.5)
            except OSError, TimeoutError:
                break
            held.append(writer)
    return held


async def few_descriptors(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Exhaust a tracker's file descriptors, by leaving it twelve and opening hundreds of idle connections."""
    node = rng.choice(cluster.node_ids)
    effect.target = node
    held = []
    try:
        _limit_descriptors(cluster, node, 12)
        held = await _hold_connections(cluster, node, 300)
        until = cluster.recorder.now_ns() + 3_000_000_000
        while cluster.recorder.now_ns() < until:
            effect.had_effect = effect.had_effect or not (await _get(cluster, node, "/healthz"))[0]
            await asyncio.sleep(0.2)
        effect.detail = f"{len(held)} idle connections, 12 descriptors"
    finally:
        _limit_descriptors(cluster, node, None)
        for writer in held:
            with suppress(OSError):
                writer.close()
