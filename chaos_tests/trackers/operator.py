"""Operator actions on a chaos cluster: adding, removing and replacing trackers, and transferring the leadership."""

from __future__ import annotations

import asyncio
import shutil
import ssl
from typing import Any

from chaos_tests.trackers.api_client import Api, Reply
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.client.idempotency import new_idempotency_key
from cluster.node.init import init_join
from cluster.service.authority import AuthorityError
from testkit.invites import new_tracker_invite

REQUEST_SECONDS = 10.0
JOIN_ATTEMPTS = 10
REMOVE_ATTEMPTS = 60


async def replace(cluster: TrackerCluster, node_id: str) -> None:
    """Replace a tracker: remove it from the cluster, wipe its data, and add it as a new node.

    Returns only when the new node is a voter, because another fault before then could cost the quorum.
    """
    await cluster.kill(node_id)
    empty_folder(cluster, node_id)
    await remove(cluster, node_id)
    await invite(cluster, node_id)
    await cluster.until_all_vote()


def empty_folder(cluster: TrackerCluster, node_id: str) -> None:
    for entry in cluster.nodes[node_id].folder.iterdir():
        if entry.is_dir():
            shutil.rmtree(entry)
        else:
            entry.unlink()


def client(cluster: TrackerCluster, *without: str) -> TrackerClient:
    """Return an operator client that bypasses the proxies, and avoids the nodes in `without`."""
    first = cluster.nodes[cluster.node_ids[0]].config.folder
    return TrackerClient(
        cluster.direct_urls(*without), ca=cluster.ca, client_certificate=(first.operator, first.operator_key)
    )


async def invite(cluster: TrackerCluster, node_id: str) -> None:
    """Join a tracker with an empty data directory to the cluster, and start it."""
    for attempt in range(1, JOIN_ATTEMPTS + 1):
        try:
            await _join(cluster, node_id)
            break
        except TrackerError, AuthorityError:
            if attempt == JOIN_ATTEMPTS:
                raise
            await asyncio.sleep(1)
    await cluster.start(node_id)


async def _join(cluster: TrackerCluster, node_id: str) -> None:
    config = cluster.nodes[node_id].config
    async with client(cluster, node_id) as trackers:
        invite_link = await new_tracker_invite(trackers, node_id, str(config.raft))
    flags = {"http": config.http, "http_listen": str(config.http_listen)}
    await init_join(invite_link, config.data_dir, flags, {})


async def remove(cluster: TrackerCluster, node_id: str) -> None:
    """Remove a tracker from the cluster, trying the other nodes in turn. Raises `RuntimeError` if all attempts fail."""
    others = [other for other in cluster.node_ids if other != node_id]
    for attempt in range(REMOVE_ATTEMPTS):
        reply = await remove_through(cluster, node_id, others[attempt % len(others)])
        if reply.end == "ok" or (reply.end == "rejected" and reply.code == "not_found"):
            return
        await asyncio.sleep(0.3)
    raise RuntimeError(f"{node_id} cannot be removed: {reply.status} {reply.code} {reply.body}")


async def remove_through(cluster: TrackerCluster, node_id: str, through: str) -> Reply:
    """Ask one tracker to remove another."""
    return await _request(cluster, through, "DELETE", f"/v1/cluster/nodes/{node_id}")


async def transfer_leadership(cluster: TrackerCluster, to: str) -> Reply:
    return await _request(cluster, to, "POST", "/v1/cluster/leader", {"to": to})


async def _request(
    cluster: TrackerCluster, node_id: str, method: str, path: str, body: dict[str, Any] | None = None
) -> Reply:
    first = cluster.nodes[cluster.node_ids[0]].config.folder
    context = ssl.create_default_context(cafile=str(cluster.ca))
    context.load_cert_chain(first.operator, first.operator_key)
    api = Api({node_id: cluster.direct_url(node_id)}, context)
    try:
        return await api.call(
            node_id, method, path, body=body, request_id=new_idempotency_key(), seconds=REQUEST_SECONDS
        )
    finally:
        await api.close()
