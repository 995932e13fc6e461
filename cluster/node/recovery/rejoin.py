"""Discards a stopped node's Raft log, so that it gets the cluster's again, for `trimaran tracker rejoin`.

The node keeps its id and keys. It starts as a restored node, and so counts for nothing until it has caught up.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from itertools import chain
from pathlib import Path

from msgspec.structs import replace

from cluster.api.certificates import key_fingerprint, load_certificate
from cluster.api.types import StatusResponse
from cluster.client.address_updates import STATUS_SECONDS_MAX
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.client.faults import REPLACEMENT
from cluster.consensus import NodeInfo
from cluster.node.config import NodeConfig
from cluster.node.data_folder import ClusterIdentity, DataFolder
from cluster.node.errors import NodeConflictError
from cluster.node.process import lock_folder
from cluster.raft.disk import FolderDisk
from cluster.raft.storage.stamp import EMPTIED, Stamp, write_stamp
from trimaran.hints import command_line
from trimaran.system.durable_files import sync_folder, write_durably
from trimaran.wall_clock import unix_ms


async def rejoin(config: NodeConfig, confirm: Callable[[], None]) -> Path:
    """Set the node's log aside, and return where it is. `confirm` may raise an error to abort. Raises `NodeError`."""
    folder = config.folder
    with lock_folder(folder):
        identity = ClusterIdentity.load(folder)
        await _working_cluster(config, identity)
        confirm()
        status = await _working_cluster(config, identity)  # The confirmation may have taken long.
        members = [NodeInfo(node.id, node.raft, node.address, node.key_fingerprint) for node in status.nodes]
        write_durably(folder.cluster, replace(identity, members=members).encode())
        return _empty_log(folder)


def _empty_log(folder: DataFolder) -> Path:
    """After a crash before the last step, the node refuses to start without its log, and the command can be repeated."""
    old_log = folder.path / f"raft.discarded-{unix_ms()}"
    write_durably(folder.has_run_marker, b"")
    if folder.raft.exists():
        folder.raft.rename(old_log)
    with closing(FolderDisk(folder.raft)) as disk:
        write_stamp(disk, Stamp(0, EMPTIED))
    sync_folder(folder.path)
    folder.has_run_marker.unlink()
    sync_folder(folder.path)
    return old_log


async def _working_cluster(config: NodeConfig, identity: ClusterIdentity) -> StatusResponse:
    """Return the status of a member, if the cluster can do without this node's log. Raises `NodeConflictError`."""
    folder = config.folder
    if not (members := folder.members()):
        raise NodeConflictError(
            "this node does not know the current members, so it cannot tell whom to trust",
            hint=f"Nothing was changed. Replace it: {REPLACEMENT}",
        )
    urls = [*(member.http for member in members), *chain(*folder.address_book().values()), *folder.hints()]
    advice = (
        "Nothing was changed. Start the other nodes, and try again. If some are permanently lost, run "
        f"`{command_line('tracker restore', 'DIR')}` on the one with the latest log."
    )
    try:
        async with TrackerClient(list(dict.fromkeys(urls)), ca=folder.ca) as client:
            # A removed node has the CA's key too.
            await client.pin([member.key_fingerprint for member in members])
            status = await client.with_timeout(STATUS_SECONDS_MAX).status()
    except TrackerError as error:
        raise NodeConflictError(f"no other node responds: {error.message}", hint=advice) from error
    own_key = key_fingerprint(load_certificate(folder.certificate).public_key())
    if status.cluster_id != identity.cluster_id or own_key not in {
        node.key_fingerprint for node in status.nodes
    }:
        raise NodeConflictError(
            f"this node is not a member of the cluster of {status.node}",
            hint=f"Nothing was changed. Empty its data folder, and invite it as a new node: {command_line('invite create', tracker=True)}",
        )
    # Without a majority, the nodes can still elect a leader unanimously.
    missing = [node.id for node in status.nodes if not node.reachable and node.id != config.node_id]
    if missing and not status.quorum:
        raise NodeConflictError(
            f"the other nodes have no majority without {' and '.join(missing)}", hint=advice
        )
    return status
