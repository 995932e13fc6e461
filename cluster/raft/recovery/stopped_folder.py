"""The Raft folder of a node that does not run: reading one without changing it, and writing the first one of a cluster.

`cluster/node/recovery/` uses it to inspect a folder, and to begin a new cluster with the state of an old one. A node that
runs opens its folder with `startup.py`.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass
from pathlib import Path

from cluster.consensus import ConsensusStartError, NodeInfo, Replica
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
from cluster.raft.storage.checked_block import WHAT_TO_DO
from cluster.raft.storage.journal import Journal
from cluster.raft.storage.journal_format import Identity, Replay
from cluster.raft.storage.snapshot_format import is_snapshot, open_stored
from cluster.raft.storage.snapshot_store import PIECE_BYTES, SnapshotStore


@dataclass(slots=True)
class FolderContent:
    """What a folder holds. The state at `last_index` is in the replica that `read_folder` was given."""

    last_index: int = 0  # of the last entry that can be used; 0 when the folder has no usable state
    last_term: int = 0
    members: tuple[NodeInfo, ...] = ()  # voters and learners
    damage: str = ""  # what could not be read, and so is missing; "" for an intact folder


def read_folder(folder: Path, identity: Identity, replica: Replica) -> FolderContent:
    """Load the state of a stopped node into `replica`, up to the last entry of its log, and change no file.

    Nobody knows which of the last entries were committed, so all of them count, as in etcd and Consul. A damaged folder is
    read up to the damage. Raises `ValueError` for entries of a newer version, and `OSError`.
    """
    disk = _ReadOnlyDisk(folder)
    content = FolderContent()
    faults: list[str] = []
    for name in reversed([name for name in disk.list() if is_snapshot(name)]):
        try:
            stored = open_stored(disk, name, identity.cluster_id)
            load_snapshot(stored.read, stored.meta, replica, PIECE_BYTES)
        except ConsensusStartError as error:
            faults.append(str(error))
            continue
        content.last_index, content.last_term = stored.meta.index, stored.meta.term
        content.members = decode_snapshot_configuration(stored.meta.config).members
        stored.file.close()
        break
    replay = Replay([])
    try:
        journal_recovery.recover(disk, identity, replay).file.close()
    except ConsensusStartError as error:
        faults.append(str(error))
    for command, index, term in replay.log:
        if index <= content.last_index:
            continue
        if index != content.last_index + 1:
            faults.append(f"The entries from {content.last_index + 1} to {index - 1} are missing.")
            break
        if command[:1] == COMMANDS:
            replica.apply([command for _, _, batch in decode_batches(command) for command in batch])
        elif command[:1] == CONFIGURATION:
            content.members = decode_configuration(command).members
        content.last_index, content.last_term = index, term
    # The advice for a node that starts would be wrong here: this folder may be the last copy.
    content.damage = " ".join(fault.replace(WHAT_TO_DO, "").strip() for fault in faults)
    return content


async def write_folder(
    folder: Path, identity: Identity, replica: Replica, member: NodeInfo, index: int, term: int
) -> None:
    """Write the folder of the only node of a new cluster. Its log begins after the entry (index, term).

    Raises `ConsensusStartError` and `OSError`.
    """
    disk = FolderDisk(folder)
    loop = asyncio.get_running_loop()
    runtime = AsyncioRuntime(ThreadSyncer(loop.call_soon_threadsafe), loop)
    failed: asyncio.Future[str] = loop.create_future()
    try:
        snapshots = SnapshotStore.open(disk, runtime, cluster_id=identity.cluster_id)
        writer = snapshots.writer(index, term, encode_snapshot_configuration(Configuration((member,))))
        for data in replica.freeze().slices():
            writer.feed(data)
        written: asyncio.Future[OSError | None] = loop.create_future()
        writer.finish(written.set_result)
        if (error := await written) is not None:
            raise error
        journal = Journal.open(disk, runtime, identity=identity, create=True, on_fatal=failed.set_result)
        journal.setCurrentTerm(term + 1, None)
        journal.reset_to(index, term)
        synced: asyncio.Future[str] = loop.create_future()
        journal.flush()
        journal.when_synced(journal.last_position, lambda: synced.set_result(""))
        await asyncio.wait([synced, failed], return_when=asyncio.FIRST_COMPLETED)
        if failed.done():
            raise ConsensusStartError(failed.result())
        journal.close()
        snapshots.close()
    finally:
        await loop.run_in_executor(None, runtime.syncer.close)
        disk.close()


class _ReadOnlyFile(FolderFile):
    """A file on which changes have no effect."""

    def append(self, data: bytes | bytearray) -> None:
        pass

    def truncate(self, size: int) -> None:
        pass

    def sync(self) -> None:
        pass


class _ReadOnlyDisk:
    """A `Disk` on which changes have no effect, so that the code for the start of a node can read any folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def list(self) -> list[str]:
        return sorted(path.name for path in self._folder.iterdir())

    def open_append(self, name: str) -> FolderFile:
        path = self._folder / name
        return _ReadOnlyFile(name, os.open(path if path.exists() else os.devnull, os.O_RDONLY | os.O_CLOEXEC))

    def open_read(self, name: str) -> FolderFile:
        return _ReadOnlyFile(name, os.open(self._folder / name, os.O_RDONLY | os.O_CLOEXEC))

    def remove(self, name: str) -> None:
        pass

    def rename(self, old: str, new: str) -> None:
        pass

    def sync_folder(self) -> None:
        pass
