"""The child process of the kill-point tests. It verifies its data folder, then writes a journal and snapshots."""

from __future__ import annotations

import asyncio
import hashlib
from pathlib import Path

import msgspec

from chaos_tests.trackers.kill_points import KillingDisk, KillPoint
from cluster.raft.disk import FolderDisk, ThreadSyncer
from cluster.raft.runtime import AsyncioRuntime
from cluster.raft.storage.journal import Journal
from cluster.raft.storage.journal_format import Identity
from cluster.raft.storage.snapshot_format import SnapshotMeta
from cluster.raft.storage.snapshot_store import SnapshotStore

PIECE_BYTES = 8 * 1024


def run(folder: Path, output: Path, point: str, rounds: int) -> None:
    with output.open("w", buffering=1) as report:
        asyncio.run(run_workload(folder, point, rounds, lambda *words: print(*words, file=report)))


def command(index: int) -> bytes:
    return b"%120d" % index


def state(index: int) -> bytes:
    return b"%20d" % index * 2000


async def run_workload(folder: Path, point: str, rounds: int, report_line: object) -> None:
    assert callable(report_line)
    plain = FolderDisk(folder)
    disk = KillingDisk(plain, KillPoint.parse(point)) if point else plain
    loop = asyncio.get_running_loop()
    syncer = ThreadSyncer(loop.call_soon_threadsafe)
    runtime = AsyncioRuntime(syncer)
    journal = Journal.open(
        disk,
        runtime,
        identity=Identity("n1", "c1"),
        create=not Journal.exists(disk),
        segment_bytes=4000,
        on_fatal=lambda reason: report_line("fatal", reason),
    )
    store = SnapshotStore.open(disk, runtime, cluster_id="c1", piece_bytes=PIECE_BYTES)
    covered = check_recovered(journal, store)
    report_line("found", max(journal.last_index, covered), journal.getCurrentTerm())

    term = journal.getCurrentTerm() + 1
    journal.setCurrentTerm(term, "n1")
    for number in range(rounds):
        for _ in range(4):
            index = journal.last_index + 1
            journal.add(command(index), index, term)
        journal.flush()
        synced: asyncio.Future[None] = loop.create_future()
        journal.when_synced(journal.last_lsn, lambda synced=synced: synced.set_result(None))
        await synced
        report_line("synced", journal.synced_index, term)
        journal.onOneSecondTimer()
        if number % 4 == 3:
            index = journal.synced_index
            written: asyncio.Future[object] = loop.create_future()
            writer = store.writer(index, term, b"")
            writer.feed(state(index))
            writer.finish(written.set_result)
            assert await written is None
            journal.compact_to(index)
            await install(store, index + 3, term)
            journal.reset_to(index + 3, term)
            journal.flush()
    journal.close()
    store.close()
    await loop.run_in_executor(None, syncer.close)
    disk.close()


def check_recovered(journal: Journal, store: SnapshotStore) -> int:
    """Verify the data that the previous run left, and return the last index of its snapshot."""
    meta = store.latest()
    covered = 0
    if meta is not None:
        covered = meta.index
        assert b"".join(store.read(at, 5000) for at in range(0, meta.size_bytes, 5000)) == state(covered)
        if journal.last_index < covered:
            journal.reset_to(covered, meta.term)
    assert not len(journal) or journal.first_index <= covered + 1, "a gap between snapshot and journal"
    for found, index, _ in journal[:]:
        assert found in (command(index), b""), "unexpected entry"
    return covered


async def install(store: SnapshotStore, index: int, term: int) -> None:
    """Abort one snapshot transfer, then receive a snapshot that is slightly ahead of the log."""
    data = state(index)
    digest = hashlib.sha256(msgspec.msgpack.encode((index, term, b"")) + data).digest()
    store.receive(SnapshotMeta(index + 1, term, b"", 10, bytes(32))).feed(0, bytes(10))
    await receive(store, SnapshotMeta(index, term, b"", len(data), digest))


async def receive(store: SnapshotStore, meta: SnapshotMeta) -> None:
    """Receive a snapshot from the receiver's current offset to its end."""
    receiver = store.receive(meta)
    assert receiver.feed(receiver.offset, state(meta.index)[receiver.offset :])
    written: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    receiver.finish(written.set_result)
    assert await written is None
