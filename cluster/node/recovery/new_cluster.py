"""New clusters of one node, which begin with the state of an old cluster.

`trimaran tracker restore` calls `recover` with the folder of a node that survived, or `restore`
with a saved snapshot. The new cluster has another id, so no node of the old one can connect to it. It keeps the CA, the
users and their sessions, so that peers go on by themselves. Other nodes join with invites, as always.

Both write `cluster.json` last. After a kill before that, the same command can be repeated.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster.api.certificates import CertificateError, key_fingerprint, load_certificate
from cluster.api.durable_files import write_durably
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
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
from state_machine.limits import OFFLINE_SECONDS_MAX
from state_machine.new_cluster import begin_new_cluster, replace_operators_of_nodes
from state_machine.state.rows import Operator
from trimaran.hints import command_line

ANSWER_SECONDS_MAX = 2.0
_FIRST_INDEX = 2
"""The log of a new cluster begins here at the earliest. A node that joins has an entry 1 of its own, and gets the state only
because its log ends before the leader's begins."""


@dataclass(frozen=True, slots=True)
class NewCluster:
    config: NodeConfig
    cluster_id: str
    state: SavedState  # from which it began


async def recover(data_dir: Path, flags: Mapping[str, Any], environment: Mapping[str, str]) -> NewCluster:
    """Make the only node of a new cluster out of a node whose cluster has lost its majority.

    The old log stays beside the new one. Raises `NodeConflictError` while the old cluster can still work, and `ConfigError`,
    `AuthorityError` and `NodeError`.
    """
    config = load_config(data_dir, flags=flags, environment=environment)
    folder = config.folder
    old = read_node(folder.path)
    await _refuse_while_majority_answers(config, old)
    authority = None if config.insecure else load_cluster_authority(folder)
    with lock_folder(folder):
        kept, prepared = interrupted_recovery(folder, old.cluster_id), folder.path / "raft.new"
        shutil.rmtree(prepared, ignore_errors=True)
        cluster = await _begin(config, authority, old, prepared)
        if kept.exists():  # an earlier attempt was interrupted behind this point
            shutil.rmtree(folder.raft, ignore_errors=True)
        else:
            folder.raft.rename(kept)
        prepared.rename(folder.raft)
        write_settings(config, cluster)
    return NewCluster(config, cluster.cluster_id, old)


async def restore(
    snapshot: Path,
    data_dir: Path,
    flags: Mapping[str, Any],
    environment: Mapping[str, str],
    *,
    ca_key: Path | None = None,
    passphrase: str = "",
    new_ca: bool = False,
) -> NewCluster:
    """Create the only node of a new cluster out of a saved snapshot, in a new folder.

    The CA's key comes from the file `ca_key`, or from the snapshot, which `passphrase` opens. With `new_ca`
    none is needed. Raises `ConfigError` and
    `NodeError`.
    """
    about, state = read_snapshot(snapshot)
    config = parse_config(data_dir, flags={**flags, "insecure": not about.ca_pem}, environment=environment)
    folder = config.folder
    check_is_new(folder)
    authority = None
    if about.ca_pem and new_ca:
        authority = ClusterAuthority.make(secrets.token_hex(8))
    elif about.ca_pem:
        folder.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if ca_key is not None:
            try:
                key_pem = ca_key.read_bytes()
            except OSError as error:
                raise ConfigError(f"{ca_key} cannot be read: {error.strerror}", field="ca_key") from error
        elif about.sealed_ca_key:
            key_pem = unseal(about.sealed_ca_key, passphrase)
        else:
            raise ConfigError(
                "this snapshot has no key of the cluster's CA: name a copy of ca/ca.key with --ca-key, or use --new-ca",
                field="ca_key",
            )
        write_durably(folder.ca, about.ca_pem.encode())
        write_durably(folder.ca_key, key_pem, mode=0o600)
        try:
            authority = ClusterAuthority.load(folder.ca, folder.ca_key)
        except CertificateError as error:
            raise ConfigError(
                f"the key is not that of the snapshot's cluster: {error}", field="ca_key"
            ) from error
    shutil.rmtree(folder.raft, ignore_errors=True)  # of an interrupted attempt
    cluster = await _begin(config, authority, state, folder.raft)
    write_settings(config, cluster)
    return NewCluster(config, cluster.cluster_id, state)


async def _begin(
    config: NodeConfig, authority: ClusterAuthority | None, state: SavedState, raft: Path
) -> ClusterIdentity:
    """Write certificates and the log of a new cluster's only node. The folder `raft` must be new."""
    if not state.last_index and state.damage:
        raise NodeError(f"{config.data_dir} has no state that can be read. {state.damage}")
    if authority is None:
        member = NodeInfo(config.node_id, str(config.raft), config.http, "")
    else:
        member = certify_node(config, authority)
        _make_first_operator(config, authority, state)
    cluster_id = secrets.token_hex(8)
    settings = service_settings(config, cluster_id)
    # A group may have got an offline time after the state was saved.
    token_seconds = max(settings.token_seconds, OFFLINE_SECONDS_MAX)
    tokens_end_ms = round(time.time() * 1000 + (token_seconds + settings.skew_seconds) * 1000)
    begin_new_cluster(state.machine.state, config.node_id, tokens_end_ms)
    try:
        await write_folder(
            raft,
            Identity(config.node_id, cluster_id),
            state.machine,
            member,
            max(state.last_index, _FIRST_INDEX),
            max(state.last_term, 1),
        )
    except (ConsensusStartError, OSError) as error:
        raise NodeError(f"The new log cannot be written: {error}") from error
    return ClusterIdentity(cluster_id=cluster_id, members=[member])


def _make_first_operator(config: NodeConfig, authority: ClusterAuthority, state: SavedState) -> None:
    """Give the node's folder an operator with a new key, because the key that it had may be revoked."""
    config.folder.operator_key.unlink(missing_ok=True)
    certify_operator(config.folder, authority)
    certificate = load_certificate(config.folder.operator)
    expires_ms = round(certificate.not_valid_after_utc.timestamp() * 1000)
    operator = Operator(OPERATOR, config.node_id, round(time.time() * 1000), expires_ms)
    replace_operators_of_nodes(state.machine.state, key_fingerprint(certificate.public_key()), operator)


async def _refuse_while_majority_answers(config: NodeConfig, old: SavedState) -> None:
    others = [member for member in old.members if member.node_id != config.node_id]
    if not others:
        return
    answering = await _answering(config, old.cluster_id, others)
    if not answering or (len(answering) + 1) * 2 <= len(old.members):
        return
    names = " and ".join(answering)
    raise NodeConflictError(
        f"the cluster has not lost its majority: {names} answer{'s' * (len(answering) == 1)}",
        hint=f"If this node's folder is damaged, use `{command_line('cluster remove', config.node_id)}` and invite a new node. "
        f"If not, start it: {command_line('tracker run', data_dir=config.data_dir)}",
    )


async def _answering(config: NodeConfig, cluster_id: str, others: Sequence[NodeInfo]) -> list[str]:
    """Return the ids of the nodes that run for the same cluster."""
    ca = None if config.insecure else config.folder.ca
    async with TrackerClient([node.http for node in others], ca=ca, insecure=config.insecure) as client:

        async def answers(node: NodeInfo) -> bool:
            try:
                status = await client.within(ANSWER_SECONDS_MAX).status(at=node.http)
            except TrackerError:
                return False
            return (status.cluster_id, status.node) == (cluster_id, node.node_id)

        found = await asyncio.gather(*(answers(node) for node in others))
    return [node.node_id for node, is_answering in zip(others, found, strict=True) if is_answering]
