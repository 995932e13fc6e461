"""Filler writes that grow the Raft log, so that trackers take snapshots during a fault.

The writers repeatedly create and delete a group. That keeps the state small, because a larger state delays
snapshots. These writes are not recorded in the history.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

from chaos_tests import shutdown
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from cluster.client.idempotency import new_idempotency_key
from testkit.files import paths_below

WRITERS = 6
PASSWORD = "only the log shall grow"
RETRY_SECONDS = 0.2


@asynccontextmanager
async def growing_log(cluster: TrackerCluster, nodes: Sequence[str]) -> AsyncIterator[None]:
    """Write through these trackers as fast as they accept it, until the context ends."""
    writers = [asyncio.create_task(_write(cluster, nodes, number)) for number in range(WRITERS)]
    try:
        yield
    finally:
        await shutdown.end(writers)


async def _write(cluster: TrackerCluster, nodes: Sequence[str], number: int) -> None:
    name = f"log-writer-{number}"
    group = {"name": f"{name}-{'x' * 40}"[:60]}
    api = cluster.api()
    try:
        for node in itertools.cycle(nodes):
            if not api.user:
                account = {"user": name, "password": PASSWORD}
                await api.call(
                    node, "POST", "/v1/users", body=account, request_id=new_idempotency_key(), seconds=2
                )
                reply = await api.login(node, name, PASSWORD)
            else:
                await api.call(
                    node, "POST", "/v1/groups", body=group, request_id=new_idempotency_key(), seconds=2
                )
                reply = await api.call(
                    node, "DELETE", f"/v1/groups/{group['name']}", request_id=new_idempotency_key(), seconds=2
                )
            if reply.end != "ok":
                await asyncio.sleep(RETRY_SECONDS)
    finally:
        await api.close()


def newest_snapshot(cluster: TrackerCluster, node_id: str) -> str:
    """Return the file name of a tracker's latest complete snapshot, or "". Names sort by log position."""
    return max(
        (path.name for path in paths_below(cluster.nodes[node_id].folder, "snapshot-*.snap")), default=""
    )


async def until_newer_snapshots(
    cluster: TrackerCluster, nodes: Sequence[str], before: Mapping[str, str], seconds: float
) -> int:
    """Wait up to `seconds` until each node has a newer snapshot than in `before`. Return how many do."""
    until = time.monotonic() + seconds
    newer = 0
    while time.monotonic() < until and newer < len(nodes):
        await asyncio.sleep(0.2)
        newer = sum(newest_snapshot(cluster, node) > before[node] for node in nodes)
    return newer
