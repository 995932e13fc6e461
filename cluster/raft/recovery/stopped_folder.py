"""Offline access to a node's Raft data folder, for inspection and disaster recovery.

`read_folder` takes no lock, so the caller must ensure that the node is not running.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass
from pathlib import Path

from cluster.consensus import ConsensusStartError, NodeInfo, ReplicatedStateMachine
from cluster.raft.disk import FolderDisk, FolderFile, ThreadSyncer
from cluster.raft.entries import (
    COMMANDS,
    CONFIGURATION,
    Configuration,
    decode_batches,
    decode_configuration,
    decode_snapshot_configuration,
    encode_snapshot_configuration,
)
from cluster.raft.recovery.startup import load_snapshot
from cluster.raft.runtime import AsyncioRuntime
from cluster.raft.storage import journal_recovery
from cluster.raft.storage.checked_block import RECOVERY_HINT
from cluster.raft.storage.journal import Journal
from cluster.raft.storage.journal_format import Identity, Replay
from cluster.raft.storage.snapshot_format import is_snapshot, open_snapshot_file
from cluster.raft.storage.snapshot_store import PIECE_BYTES, SnapshotStore
from trimaran.system.files import open_for_reading


@dataclass(slots=True)
class FolderContent:
    """A summary of what `read_folder` recovered. The state at `last_index` is in the caller's state machine."""

    last_index: int = 0  # The last usable entry; 0 if the folder has no usable state.
    last_term: int = 0
    members: tuple[NodeInfo, ...] = ()  # Voters and learners.
    damage: str = ""  # Describes what could not be read; "" for an intact folder.


def read_folder(folder: Path, identity: Identity, state_machine: ReplicatedStateMachine) -> FolderContent:
    """Replay a stopped node's snapshot and log into `state_machine`, without modifying any file.

    It is unknown which of the last entries were committed, so all of them are applied. A corrupt folder is
    read up to the corruption. Raises `OSError`, or `ValueError` for entries from a newer version.
    """
    disk = _ReadOnlyDisk(folder)
    content = FolderContent()
    problems: list[str] = []
    # Load the newest snapshot that is intact. Names sort by index.
    for name in reversed([name for name in disk.list() if is_snapshot(name)]):
        try:
            stored = open_snapshot_file(disk, name, identity.cluster_id)
            load_snapshot(stored.read, stored.meta, state_machine, PIECE_BYTES)
        except ConsensusStartError as error:
            problems.append(str(error))
            continue
        content.last_index, content.last_term = stored.meta.index, stored.meta.term
        content.members = decode_snapshot_configuration(stored.meta.config).members
        stored.file.close()
        break
    # Recovery fills `replay` as it reads, so the entries before any corruption survive the exception.
    replay = Replay([])
    try:
        journal_recovery.recover(disk, identity, replay).file.close()
    except ConsensusStartError as error:
        problems.append(str(error))
    for payload, index, term in replay.log:
        if index <= content.last_index:
            continue
        if index != content.last_index + 1:
            problems.append(f"The entries from {content.last_index + 1} to {index - 1} are missing.")
            break
        if payload[:1] == COMMANDS:
            batches = decode_batches(payload)
            state_machine.apply([command for _, _, commands in batches for command in commands])
        elif payload[:1] == CONFIGURATION:
            content.members = decode_configuration(payload).members
        content.last_index, content.last_term = index, term
    # Strip the usual advice to empty the folder, because this folder may hold the last copy of the data.
    content.damage = " ".join(problem.replace(RECOVERY_HINT, "").strip() for problem in problems)
    return content


async def write_folder(
    folder: Path,
    identity: Identity,
    state_machine: ReplicatedStateMachine,
    member: NodeInfo,
    index: int,
    term: int,
) -> None:
    """Create the data folder of a new single-node cluster, with a snapshot of `state_machine` at (index, term).

    `member` is the cluster's only voter. `folder` must not contain a journal. Raises `ConsensusStartError` or
    `OSError`.
    """
    disk = FolderDisk(folder)
    loop = asyncio.get_running_loop()
    runtime = AsyncioRuntime(ThreadSyncer(loop.call_soon_threadsafe), loop)
    failed: asyncio.Future[str] = loop.create_future()
    try:
        snapshots = SnapshotStore.open(disk, runtime, cluster_id=identity.cluster_id)
        writer = snapshots.writer(index, term, encode_snapshot_configuration(Configuration((member,))))
        for data in state_machine.freeze().slices():
            writer.feed(data)
        written: asyncio.Future[OSError | None] = loop.create_future()
        writer.finish(written.set_result)
        if (error := await written) is not None:
            raise error
        journal = Journal.open(disk, runtime, identity=identity, create=True, on_fatal=failed.set_result)
        journal.setCurrentTerm(term + 1, votedForNodeId=None)
        journal.reset_to(index, term)
        synced: asyncio.Future[str] = loop.create_future()
        journal.flush()
        journal.when_synced(journal.last_lsn, lambda: synced.set_result(""))
        await asyncio.wait([synced, failed], return_when=asyncio.FIRST_COMPLETED)
        if failed.done():
            raise ConsensusStartError(failed.result())
        journal.close()
        snapshots.close()
    finally:
        await loop.run_in_executor(None, runtime.syncer.close)
        disk.close()


class _ReadOnlyFile(FolderFile):
    def append(self, data: bytes | bytearray) -> None:
        pass

    def truncate(self, size: int) -> None:
        pass

    def sync(self) -> None:
        pass


class _ReadOnlyDisk:
    """A `Disk` that ignores writes, so that the normal recovery code can read a folder without repairing it."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def list(self) -> list[str]:
        return sorted(path.name for path in self._folder.iterdir())

    def open_append(self, name: str) -> FolderFile:
        path = self._folder / name
        return _ReadOnlyFile(name, open_for_reading(path if path.exists() else os.devnull))

    def open_read(self, name: str) -> FolderFile:
        return _ReadOnlyFile(name, open_for_reading(self._folder / name))

    def remove(self, name: str) -> None:
        pass

    def rename(self, old: str, new: str) -> None:
        pass

    def sync_folder(self) -> None:
        pass
