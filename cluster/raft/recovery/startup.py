"""Crash recovery at startup: opens the journal, loads the latest snapshot, and reconciles the two.

`settings.may_create` is true only on a node's first start. Later, a missing journal is an error, because the
node would forget how it voted.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from cluster.consensus import ConsensusStartError, ReplicatedStateMachine
from cluster.raft.entries import Configuration, decode_snapshot_configuration, encode_configuration
from cluster.raft.runtime import Runtime
from cluster.raft.settings import RaftSettings
from cluster.raft.storage.checked_block import RECOVERY_HINT
from cluster.raft.storage.journal import Journal
from cluster.raft.storage.journal_format import Identity
from cluster.raft.storage.snapshot_format import SnapshotDamagedError, SnapshotMeta
from cluster.raft.storage.snapshot_store import SnapshotStore
from cluster.raft.storage.stamp import NodeDisk, Stamp, check_stamp


class RecoveredNode(NamedTuple):
    stamp: Stamp
    journal: Journal
    snapshots: SnapshotStore
    snapshot_index: int
    """The last index included in the loaded snapshot; 0 without a snapshot."""
    configuration: Configuration
    """The configuration at `snapshot_index`. Later log entries may supersede it."""


def recover(
    settings: RaftSettings,
    disk: NodeDisk,
    runtime: Runtime,
    state_machine: ReplicatedStateMachine,
    *,
    open_journal: Callable[..., Journal],
    on_fatal: Callable[[str], None],
    on_disk_full: Callable[[bool], None],
) -> RecoveredNode:
    """Open the journal and load the latest snapshot into `state_machine`. Blocks.

    Raises `ConsensusStartError` if the data folder is unsafe to use.
    """
    stamp = check_stamp(disk, runtime)
    snapshots = SnapshotStore.open(
        disk, runtime, cluster_id=settings.cluster_id, piece_bytes=settings.snapshot_chunk_bytes
    )
    meta = snapshots.latest()
    journal = open_journal(
        disk,
        runtime,
        identity=Identity(settings.node.node_id, settings.cluster_id),
        create=settings.may_create and meta is None and not Journal.exists(disk),
        segment_bytes=settings.segment_bytes,
        on_fatal=on_fatal,
        on_disk_full=on_disk_full,
    )
    if meta is not None:
        _fit_to_snapshot(journal, meta)
    if not len(journal):
        # All initial members write the same first entry, so no leader is needed to agree on it.
        journal.add(encode_configuration(Configuration(settings.founders)), idx=1, term=0)
    journal.flush()
    if meta is not None:
        load_snapshot(snapshots.read, meta, state_machine, settings.snapshot_chunk_bytes)
        return RecoveredNode(
            stamp, journal, snapshots, meta.index, decode_snapshot_configuration(meta.config)
        )
    if journal.first_index > 1:
        raise ConsensusStartError(
            f"The log starts at entry {journal.first_index}, but the snapshot of the entries before it is missing. "
            f"{RECOVERY_HINT}"
        )
    return RecoveredNode(
        stamp, journal, snapshots, snapshot_index=0, configuration=Configuration(settings.founders)
    )


def _fit_to_snapshot(journal: Journal, meta: SnapshotMeta) -> None:
    """Reset the log to the snapshot's last entry if the log ends before that entry or conflicts with it.

    Otherwise keep the log, because the entries after the snapshot may have been acknowledged. Raises
    `ConsensusStartError` if there is a gap between the snapshot and the log.
    """
    if (
        not len(journal)
        or journal.last_index < meta.index
        or (journal.first_index <= meta.index and journal.term_at(meta.index) != meta.term)
    ):
        journal.reset_to(meta.index, meta.term)
    elif journal.first_index > meta.index:
        raise ConsensusStartError(
            f"The entries between the latest snapshot (up to {meta.index}) and the log (from {journal.first_index}) are missing. "
            f"{RECOVERY_HINT}"
        )


def load_snapshot(
    read: Callable[[int, int], bytes],
    meta: SnapshotMeta,
    state_machine: ReplicatedStateMachine,
    chunk_bytes: int,
) -> None:
    """Restore `state_machine` from a snapshot whose payload `read(offset, length)` returns.

    Raises `ConsensusStartError` if the snapshot is corrupt or cannot be decoded.
    """
    loader = state_machine.loader()
    offset = 0
    try:
        while offset < meta.size_bytes:
            data = read(offset, chunk_bytes)
            offset += len(data)
            loader.feed(data)
            while loader.work():
                pass
        loader.finish()
    except SnapshotDamagedError:
        raise
    except ValueError as error:
        raise ConsensusStartError(
            f"The snapshot up to entry {meta.index} cannot be decoded: {error}. Run the version of "
            "Trimaran that wrote it, or a later one."
        ) from error
