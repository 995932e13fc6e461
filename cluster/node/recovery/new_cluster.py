"""Creates a single-node cluster from the state of an old cluster, for `trimaran tracker restore`.

`recover` uses a surviving node's data folder (like etcd's `--force-new-cluster`), and `restore` uses a saved
snapshot. The new cluster has a new id, so old nodes cannot connect to it. It keeps the CA, users and
logins, so peers continue automatically. Further nodes join with invites as usual.

Both functions write `cluster.json` last, so an interrupted command can be run again.

`begin_new_cluster` revokes all tokens, because the old cluster may have removed members after the state was saved.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster.api.certificates import (
    CertificateError,
    key_fingerprint,
    load_certificate,
    parse_certificate,
    read_file,
)
from cluster.api.snapshot_file import SnapshotDescription
from cluster.api.tracker_health import Unready
from cluster.api.types import StatusResponse
from cluster.client.address_updates import STATUS_SECONDS_MAX
from cluster.client.client import FoundNode, TrackerClient
from cluster.consensus import ConsensusStartError, NodeInfo
from cluster.node.certificates.authority import ClusterAuthority, load_cluster_authority
from cluster.node.config import NodeConfig, load_config, parse_config, service_settings
from cluster.node.data_folder import ClusterIdentity
from cluster.node.errors import ConfigError, NodeConflictError, NodeError
from cluster.node.init import OPERATOR, certify_node, certify_operator, check_is_new, write_settings
from cluster.node.process import lock_folder
from cluster.node.recovery.saved_state import SavedState, interrupted_recovery, read_node, read_snapshot
from cluster.node.recovery.sealed_key import unseal
from cluster.raft.recovery.stopped_folder import write_folder
from cluster.raft.storage.journal_format import Identity
from cluster.service.auth.signing_keys import KEYS_FOLDER
from state_machine.limits import TOKEN_LIFETIME_SECONDS_MAX
from state_machine.recovery import begin_new_cluster, replace_operators_of_nodes
from state_machine.state.rows import DISCOVERY_SECRET, Operator
from trimaran.hints import command_line
from trimaran.network.addresses import is_local_url
from trimaran.system.durable_files import write_durably
from trimaran.wall_clock import unix_ms

# Receives the loaded state before anything is written. It may revoke access in it, or raise an error to abort.
type Review = Callable[[SavedState], None]

_FIRST_INDEX = 2
"""The lowest index at which a restored log starts.

A joining node has its own entry 1. The leader sends it a snapshot only if its log ends before the leader's
log begins.
"""


@dataclass(frozen=True, slots=True)
class NewCluster:
    config: NodeConfig
    cluster_id: str
    state: SavedState  # The state from which the cluster was created.


async def recover(
    data_dir: Path, flags: Mapping[str, Any], environment: Mapping[str, str], review: Review
) -> NewCluster:
    """Turn a node whose cluster has lost its quorum into the only node of a new cluster.

    The old Raft log is kept next to the new one. Raises `NodeConflictError` if the old cluster can still form
    a quorum. Also raises `ConfigError`, `AuthorityError` and `NodeError`.
    """
    config = load_config(data_dir, flags=flags, environment=environment)
    folder = config.folder
    old = read_node(folder.path)
    await _check_quorum_is_lost(config, old)
    authority = load_cluster_authority(folder)
    with lock_folder(folder):
        # The review may wait for the operator. This node must not run meanwhile, and the others may return.
        review(old)
        await _check_quorum_is_lost(config, old)
        book = folder.address_book()
        others = [member for member in old.members if member.node_id != config.node_id]
        urls = [url for member in others for url in (member.http, *book.get(member.key_fingerprint, ()))]
        if folder.owner.exists():  # Another network must not learn where this laptop is.
            urls = list(filter(is_local_url, urls))
        write_durably(folder.old_trackers, "\n".join(dict.fromkeys(urls)).encode())
        # The steps are ordered so that the old log survives a crash at any point:
        # 1. Build the new log in `raft.new`.
        # 2. Move the old log from `raft` to `old_log`. From then on, `read_node` reads it there.
        # 3. Move the new log to `raft`.
        # 4. Write `cluster.json` with the new cluster id, which completes the recovery.
        old_log = interrupted_recovery(folder, old.cluster_id)  # Only computes the path `raft.<cluster id>`.
        new_log = folder.path / "raft.new"
        shutil.rmtree(new_log, ignore_errors=True)
        cluster = await _bootstrap(config, authority, old, new_log)
        if old_log.exists():
            # An interrupted attempt has already moved the old log, so `raft` can only be that attempt's new
            # log.
            shutil.rmtree(folder.raft, ignore_errors=True)
        else:
            folder.raft.rename(old_log)
        new_log.rename(folder.raft)
        write_settings(config, cluster)
    return NewCluster(config, cluster.cluster_id, old)


async def restore(
    snapshot: Path,
    data_dir: Path,
    flags: Mapping[str, Any],
    environment: Mapping[str, str],
    review: Review,
    *,
    ca_key: Path | None = None,
    passphrase: str = "",
    new_ca: bool = False,
) -> NewCluster:
    """Create the only node of a new cluster from a saved snapshot, in a new data folder.

    The CA key comes from the file `ca_key`, or else from the snapshot, decrypted with `passphrase`. With
    `new_ca`, a new CA is generated instead. Raises `ConfigError` and `NodeError`.
    """
    description, state = read_snapshot(snapshot)
    config = parse_config(data_dir, flags=flags, environment=environment)
    folder = config.folder
    check_is_new(folder)
    review(state)
    check_is_new(folder)  # The review may have waited for the operator.
    if new_ca:
        authority = ClusterAuthority.make(secrets.token_hex(8))
        # The secret was stored beside the old CA's key.
        state.machine.state.discovery_secrets.discard(DISCOVERY_SECRET)
    else:
        authority = _saved_authority(description, ca_key, passphrase)
    shutil.rmtree(folder.raft, ignore_errors=True)  # Remove the leftovers of an interrupted attempt.
    cluster = await _bootstrap(config, authority, state, folder.raft)
    write_settings(config, cluster)
    return NewCluster(config, cluster.cluster_id, state)


def _saved_authority(
    description: SnapshotDescription, ca_key: Path | None, passphrase: str
) -> ClusterAuthority:
    """Return a snapshot's CA, with the key from the file `ca_key`, or else from the snapshot. Raises `ConfigError`."""
    if ca_key is not None:
        try:
            key_pem = read_file(ca_key, "CA key")
        except CertificateError as error:
            raise ConfigError(str(error), field="ca_key") from error
    elif description.sealed_ca_key:
        key_pem = unseal(description.sealed_ca_key, passphrase)
    else:
        raise ConfigError(
            "this snapshot does not include the CA key: pass a copy of ca/ca.key with --ca-key, or use --new-ca",
            field="ca_key",
        )
    try:
        return ClusterAuthority.parse(key_pem, parse_certificate(description.ca_pem))
    except CertificateError as error:
        raise ConfigError(
            f"the key does not belong to the snapshot's cluster: {error}", field="ca_key"
        ) from error


async def _bootstrap(
    config: NodeConfig, authority: ClusterAuthority, state: SavedState, raft: Path
) -> ClusterIdentity:
    """Write the certificates and Raft log of the new cluster's only node. `raft` must be a new folder.

    This modifies `state.machine`. The caller must save the returned identity with `write_settings`.
    """
    # Partial damage is tolerated. A damaged folder with a `last_index` of 0 had no readable entry at all.
    if not state.last_index and state.damage:
        raise NodeError(f"{config.data_dir} has no state that can be read. {state.damage}")
    member = certify_node(config, authority)
    _make_first_operator(config, authority, state)
    cluster_id = secrets.token_hex(8)
    settings = service_settings(config, cluster_id)
    # Assume the longest possible token lifetime, because a group may have raised its own after the state was
    # saved.
    token_seconds = max(settings.token_seconds, TOKEN_LIFETIME_SECONDS_MAX)
    tokens_end_ms = round(unix_ms() + (token_seconds + settings.skew_seconds) * 1000)
    # The revocation of the old cluster's tokens is kept until `tokens_end_ms`, when all of them have expired.
    begin_new_cluster(state.machine.state, config.node_id, now_ms=unix_ms(), tokens_end_ms=tokens_end_ms)
    # The node must not publish the old cluster's signing keys again.
    shutil.rmtree(config.data_dir / KEYS_FOLDER, ignore_errors=True)
    try:
        await write_folder(
            raft,
            Identity(config.node_id, cluster_id),
            state.machine,
            member,
            # A snapshot file has no log position, so both of its values are 0.
            index=max(state.last_index, _FIRST_INDEX),
            term=max(state.last_term, 1),
        )
    except (ConsensusStartError, OSError) as error:
        raise NodeError(f"The new log cannot be written: {error}") from error
    return ClusterIdentity(cluster_id=cluster_id, members=[member])


def _make_first_operator(config: NodeConfig, authority: ClusterAuthority, state: SavedState) -> None:
    """Create an operator with a new key in the data folder, because the previous key may have been revoked."""
    config.folder.operator_key.unlink(missing_ok=True)
    certify_operator(config.folder, authority)
    certificate = load_certificate(config.folder.operator)
    expires_ms = round(certificate.not_valid_after_utc.timestamp() * 1000)
    operator = Operator(OPERATOR, config.node_id, unix_ms(), expires_ms)
    # Register it, and revoke the operators whose keys were stored on the old nodes, whose disks may be
    # stolen.
    replace_operators_of_nodes(state.machine.state, key_fingerprint(certificate.public_key()), operator)


async def _check_quorum_is_lost(config: NodeConfig, old: SavedState) -> None:
    """Raise `NodeConflictError` if this node and the reachable ones have a majority of the votes, or if one of them is ahead."""
    others = [member for member in old.members if member.node_id != config.node_id]
    if not others:
        return
    reachable = await _reachable_nodes(config, old.cluster_id, others)
    can_vote = config.folder.can_vote() and not old.damage
    votes = sum(status.reason != Unready.RESTORED for status in reachable.values()) + can_vote
    if reachable and votes * 2 > len(old.members):
        raise NodeConflictError(
            f"the cluster has not lost its majority: {' and '.join(reachable)} can be reached",
            hint=f"If this node's log is damaged, run `{command_line('tracker rejoin', config.data_dir)}`. "
            "If it has changes that the others have lost, stop them first. "
            f"Otherwise start it: {command_line('tracker run', data_dir=config.data_dir)}",
        )
    for node_id, status in reachable.items():
        is_ahead = any(view.id == node_id and view.committed > old.last_index for view in status.nodes)
        if is_ahead or (status.reason != Unready.RESTORED and not can_vote):
            raise NodeConflictError(
                f"{node_id} may have changes that this node lacks",
                hint=f"Nothing was changed. Restore from {node_id} instead, or stop it to discard those changes.",
            )


async def _reachable_nodes(
    config: NodeConfig, cluster_id: str, others: Sequence[NodeInfo]
) -> dict[str, StatusResponse]:
    """Return the status of each node in `others` that responds as a member of this cluster, by id."""
    book, hints = config.folder.address_book(), config.folder.hints()
    async with TrackerClient([node.http for node in others], ca=config.folder.ca) as client:
        searches = [
            client.find_node(
                cluster_id,
                node.node_id,
                [node.http, *book.get(node.key_fingerprint, ()), *hints],
                STATUS_SECONDS_MAX,
            )
            for node in others
        ]
        results = await asyncio.gather(*searches, return_exceptions=True)
    return {
        node.node_id: result.status
        for node, result in zip(others, results, strict=True)
        if isinstance(result, FoundNode)
    }
