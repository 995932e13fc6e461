"""Operator procedures run as faults under load: rolling upgrade, address change, recovery and restore."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from chaos_tests.checkers.agreement import NEW_CLUSTER
from chaos_tests.faults.fault import FaultEffect
from chaos_tests.history import Sample
from chaos_tests.trackers import operator
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from cluster.api.types import StatusResponse
from cluster.client.errors import TrackerError
from cluster.node.config import load_config, render_node_toml
from cluster.node.recovery.new_cluster import recover, restore
from cluster.node.recovery.saved_snapshots import save_snapshot
from testkit.network.ports import free_ports
from testkit.trackers.next_version import NEXT_LEVEL, as_next_version
from testkit.waiting import until

SECONDS_MAX = 60.0
MIXED_SECONDS = 3.0  # How long both releases run together after each upgrade step.
LAST_WRITES_SECONDS = 2.0  # Lets requests that have passed the proxies finish.
PASSPHRASE = "of the chaos run"


async def upgrade(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Restart one tracker at a time as the synthetic next release, and wait until the cluster version rises."""
    before = await _until_status(cluster, lambda status: status.quorum)
    cluster.program = as_next_version(cluster.program)
    for node_id in rng.sample(cluster.node_ids, len(cluster.node_ids)):
        process = cluster.nodes[node_id].process
        assert process is not None
        await asyncio.to_thread(process.stop)
        await cluster.start(node_id)
        await cluster.until_all_vote()
        await asyncio.sleep(MIXED_SECONDS)
    await _until_status(cluster, lambda status: status.cluster_version == NEXT_LEVEL)
    effect.target, effect.detail = "all", f"from cluster version {before.cluster_version} to {NEXT_LEVEL}"
    effect.had_effect = before.cluster_version < NEXT_LEVEL


async def new_addresses(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Restart one tracker or all trackers with Raft addresses that differ from the cluster membership."""
    moved = rng.choice([cluster.node_ids, [rng.choice(cluster.node_ids)]])
    effect.target = " ".join(moved)
    for node_id, port in zip(moved, free_ports(len(moved)), strict=True):
        node, host = cluster.nodes[node_id], cluster.host(node_id)
        await cluster.kill(node_id)
        node.config = load_config(node.folder, flags={"raft": f"{host}:{port}"}, environment={})
        node.config.folder.settings.write_text(render_node_toml(node.config))
        for (_, target), link in cluster.links.raft.items():
            if target == node_id:
                link.target = host, port
    await asyncio.gather(*(cluster.start(node_id) for node_id in moved))
    addresses = {str(node.config.raft) for node in cluster.nodes.values()}
    await _until_status(cluster, lambda status: {node.raft for node in status.nodes} == addresses)
    effect.had_effect = True


async def recovered(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Lose all disks except the first node's, and recover the cluster from that disk."""
    first = cluster.nodes[cluster.node_ids[0]]
    async with _new_cluster(cluster, effect):
        await _kill_all(cluster)
        await recover(first.folder, {}, {}, lambda _: None)


async def restored(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Save a snapshot, lose all disks, and restore the cluster from the snapshot."""
    config = cluster.nodes[cluster.node_ids[0]].config
    file = cluster.folder / "saved.snapshot"
    async with _new_cluster(cluster, effect):
        async with operator.client(cluster) as client:
            await save_snapshot(client, file, ca_key=config.folder.ca_key, passphrase=PASSPHRASE)
        await _kill_all(cluster)
        operator.empty_folder(cluster, config.node_id)
        flags = {name: str(getattr(config, name)) for name in ("node_id", "http", "http_listen", "raft")}
        await restore(file, config.data_dir, flags, {}, lambda _: None, passphrase=PASSPHRASE)


@asynccontextmanager
async def _new_cluster(cluster: TrackerCluster, effect: FaultEffect) -> AsyncIterator[None]:
    """Wrap a block that creates a new cluster in the first tracker's directory, and then add the other trackers.

    A real disaster loses the latest writes. Here the users are disconnected first, so that the checkers can still
    require every acknowledged write.
    """
    first, *others = cluster.node_ids
    effect.target = "all"
    async with cluster.peer_fault_lock:
        await cluster.until_all_vote()
        for link in cluster.links.users.values():
            link.cut()
        try:
            await asyncio.sleep(LAST_WRITES_SECONDS)
            async with operator.client(cluster) as client:
                revision = (await client.list_users()).revision
            old = await _until_status(cluster, lambda status: status.revision >= revision)
            yield
            now_ns = cluster.recorder.now_ns()
            cluster.recorder.add(Sample(at_ns=now_ns, node=first, role=NEW_CLUSTER, term=0))
            await cluster.start(first)
        finally:
            cluster.links.heal()
        for node_id in others:
            operator.empty_folder(cluster, node_id)
            await operator.invite(cluster, node_id)
        await cluster.until_all_vote()
    effect.had_effect = (
        await _until_status(cluster, lambda status: status.quorum)
    ).cluster_id != old.cluster_id


async def _kill_all(cluster: TrackerCluster) -> None:
    for node_id in cluster.node_ids:
        await cluster.kill(node_id)


async def _until_status(
    cluster: TrackerCluster, condition: Callable[[StatusResponse], bool]
) -> StatusResponse:
    """Poll the first tracker until its status satisfies `condition`, and return that status."""
    seen: list[StatusResponse] = []

    async def poll() -> bool:
        with suppress(TrackerError):
            seen[:] = [await client.status(at=cluster.direct_url(cluster.node_ids[0]))]
        return any(map(condition, seen))

    async with operator.client(cluster) as client:
        await until(poll, SECONDS_MAX, "the expected status")
    return seen[0]
