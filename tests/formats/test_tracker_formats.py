"""Pins a tracker's formats: the Raft log and its commands, snapshots, backups and the messages between nodes.

After a release, only two changes to the commands are compatible: a new command with a higher `min_cluster_version`,
and a field that is appended with a default. Commands and rows are encoded as arrays, so the order of their fields is
part of the format.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from golden_files import archive, archive_bytes, assert_matches_golden, extract, extract_bytes
from type_descriptions import describe_types

from cluster.api import snapshot_file
from cluster.consensus import NodeInfo
from cluster.node.data_folder import ClusterIdentity, DataFolder
from cluster.node.links import NoteBody
from cluster.raft import entries, messages
from cluster.raft.disk import FolderDisk, ThreadSyncer
from cluster.raft.runtime import AsyncioRuntime
from cluster.raft.storage.journal import Journal
from cluster.raft.storage.journal_format import Identity
from cluster.raft.storage.snapshot_store import SnapshotStore
from cluster.raft.transport import codec as transport
from state_machine import codec
from state_machine import commands as c
from state_machine.cluster_version import CLUSTER_VERSION_1_1
from state_machine.machine import StateMachine
from state_machine.outcomes import Applied, Outcome
from state_machine.state.idempotency_cache import CachedOutcome
from state_machine.state.snapshot import _Scalars
from state_machine.state.state import TABLES, State
from state_machine.state.tables import NestedTable
from testkit.state_digest import state_digest

AT_MS = 1_700_000_000_000
PEER_ID = "a" * 52
MANIFEST_ID = "1" * 64
IDENTITY = Identity(node_id="n1", cluster_id="example")
NODES = [
    NodeInfo(node_id=name, raft=f"{name}.example:1", http=f"https://{name}.example", key_fingerprint="00")
    for name in ("n1", "n2", "n3")
]
CLUSTER = ClusterIdentity(cluster_id="example", members=NODES[:1])
CONFIGURATION = entries.Configuration(voters=(NODES[0],), learners=(NODES[1],), removed=(NODES[2],))
BACKUP = snapshot_file.SnapshotDescription(
    cluster_id="example",
    node="n1",
    created_at_ms=AT_MS,
    revision=9,
    cluster_version=1,
    version="0.2.0",
    ca_pem="",
)
RAFT_GREETING = transport.Hello(
    protocol=transport.PROTOCOL, cluster_id="example", node_id="n1", dialled="n2", connection=7, held=[6]
)
RAFT_MESSAGE = messages.AppendEntries(
    term=2,
    commit_index=10,
    previous_index=11,
    previous_term=1,
    entries=[(b"entry", 12, 2)],
    sent_at=1.5,
    quorum_age_seconds=0.25,
)


def create_group_request() -> bytes:
    """Return the one command that has a request id, so that the idempotency cache is not empty."""
    return codec.encode(
        c.CreateGroup(group="crew", actor="ana", at_ms=AT_MS),
        caller="ana",
        request_id="018bcfe5-6800-7000-8000-000000000000",
        request_hash=bytes(32),
    )


def sample_commands() -> list[bytes]:
    """Return the commands with which Ana creates a group, admits Ben and seeds a file."""
    update = c.SwarmUpdate(group="crew", name="plan", manifest_id=MANIFEST_ID, complete=True)
    announcement = c.Announcement(
        peer_id=PEER_ID, user="ana", addresses=("https://ana.example:1",), updates=(update,), is_full=True
    )
    publish = c.PublishVersion(
        group="crew",
        name="plan",
        kind="file",
        size_bytes=5,
        pieces=1,
        piece_bytes=256 << 10,
        manifest_id=MANIFEST_ID,
        actor="ana",
        at_ms=AT_MS + 4,
    )
    return [
        codec.encode(c.SetPolicy(registration="open")),
        codec.encode(c.RegisterUser(user="ana", password_hash="example", at_ms=AT_MS)),
        codec.encode(c.RegisterUser(user="ben", password_hash="example", at_ms=AT_MS)),
        create_group_request(),
        codec.encode(c.RequestJoin(group="crew", actor="ben", at_ms=AT_MS + 1)),
        codec.encode(c.AcceptRequest(group="crew", user="ben", actor="ana", at_ms=AT_MS + 2, role="reader")),
        codec.encode(c.PutPeer(peer_id=PEER_ID, user="ana", at_ms=AT_MS + 3, name="laptop")),
        codec.encode(publish),
        codec.encode(c.AnnouncePeers(announcements=(announcement,), at_ms=AT_MS + 5)),
    ]


def replay(commands: list[bytes]) -> StateMachine:
    machine = StateMachine()
    for outcome in machine.apply(commands):
        assert isinstance(outcome, Applied), outcome
    return machine


def load(parts: Iterable[bytes]) -> StateMachine:
    machine = StateMachine()
    loader = machine.loader()
    for part in parts:
        loader.feed(part)
    loader.finish()
    return machine


def assert_has_sample_state(machine: StateMachine) -> None:
    """Assert that a machine has the state that `sample_commands` produce."""
    state = machine.state
    assert state.groups.get("crew").owner == "ana"
    assert {user: row.role for user, row in state.members.rows("crew").items()} == {
        "ana": "owner",
        "ben": "reader",
    }
    plan = state.files.rows("crew")["plan"]
    assert (plan.manifest_id, plan.size_bytes, plan.shared_ms) == (MANIFEST_ID, 5, AT_MS + 4)
    assert state.peers.get(PEER_ID).addresses == ("https://ana.example:1",)
    assert state_digest(machine) == state_digest(replay(sample_commands()))
    (retry,) = machine.apply([create_group_request()])
    assert isinstance(retry, Applied) and retry.replayed


class FixedSalt(random.Random):
    def randbytes(self, n: int) -> bytes:
        return b"s" * n


@contextmanager
def raft_storage(data_directory: Path) -> Iterator[tuple[FolderDisk, AsyncioRuntime]]:
    """Yield the disk and the runtime for a journal or a snapshot store. Waits for their writes at the end."""
    folder = DataFolder(data_directory).raft
    folder.mkdir(exist_ok=True)
    syncer = ThreadSyncer(asyncio.get_running_loop().call_soon_threadsafe)
    with closing(FolderDisk(folder)) as disk, closing(syncer):
        runtime = AsyncioRuntime(syncer)
        runtime.random = FixedSalt()
        yield disk, runtime


async def sync(journal: Journal) -> None:
    synced = asyncio.Event()
    journal.flush()
    journal.when_synced(journal.last_lsn, synced.set)
    await synced.wait()


def test_the_types_in_the_log_are_unchanged() -> None:
    assert_matches_golden("log_types.txt", describe_types({"entry": c.Entry}))


async def test_the_log_is_written_as_before(tmp_path: Path) -> None:
    DataFolder(tmp_path).cluster.write_bytes(CLUSTER.encode())
    with raft_storage(tmp_path) as (disk, runtime):
        # The small segments make the log span several files, and the steps below write every kind of record.
        journal = Journal.open(
            disk, runtime, identity=IDENTITY, create=True, segment_bytes=300, on_fatal=pytest.fail
        )
        with closing(journal):
            journal.setCurrentTerm(1, None)
            journal.reset_to(10, 1)
            journal.add(entries.encode_configuration(CONFIGURATION), 11, 1)
            journal.add(b"uncommitted", 12, 1)
            await sync(journal)
            journal.setCurrentTerm(2, "n2")
            journal.deleteEntriesFrom(2)
            journal.add(entries.encode_batches([(7, 1, sample_commands())]), 12, 2)
            journal.setRaftCommitIndex(11)
            await sync(journal)
    assert_matches_golden("log.txt", archive(tmp_path))


async def test_the_golden_log_is_replayed(golden: Path, tmp_path: Path) -> None:
    extract(golden / "log.txt", tmp_path)
    assert ClusterIdentity.load(DataFolder(tmp_path)) == CLUSTER
    with (
        raft_storage(tmp_path) as (disk, runtime),
        closing(Journal.open(disk, runtime, identity=IDENTITY, on_fatal=pytest.fail)) as journal,
    ):
        assert journal.dropped_bytes == 0
        assert (journal.getCurrentTerm(), journal.getVotedForNodeId()) == (2, "n2")
        assert journal.getRaftCommitIndex() == 11
        assert [(index, term) for _, index, term in journal[:]] == [(10, 1), (11, 1), (12, 2)]
        _, configuration, batches = (payload for payload, _, _ in journal[:])
    assert configuration.startswith(entries.CONFIGURATION) and batches.startswith(entries.COMMANDS)
    assert entries.decode_configuration(configuration) == CONFIGURATION
    ((origin, sequence, commands),) = entries.decode_batches(batches)
    assert (origin, sequence) == (7, 1)
    assert_has_sample_state(replay(commands))


def test_the_types_in_a_snapshot_are_unchanged() -> None:
    state = State()
    types: dict[str, object] = {"state": _Scalars, "requests": list[CachedOutcome], "outcome": Outcome}
    for name, row in sorted(TABLES.items()):
        is_nested = isinstance(getattr(state, name), NestedTable)
        types[name] = list[tuple[str, dict[str, row]]] if is_nested else dict[str, row]
    assert_matches_golden("snapshot_types.txt", describe_types(types))


async def test_a_snapshot_is_written_as_before(tmp_path: Path) -> None:
    with (
        raft_storage(tmp_path) as (disk, runtime),
        closing(SnapshotStore.open(disk, runtime, cluster_id="example")) as store,
    ):
        writer = store.writer(12, 2, entries.encode_snapshot_configuration(CONFIGURATION))
        for part in replay(sample_commands()).freeze().slices():
            writer.feed(part)
        finished = asyncio.get_running_loop().create_future()
        writer.finish(finished.set_result)
        assert await finished is None
    assert_matches_golden("snapshot.txt", archive(tmp_path))


async def test_the_golden_snapshot_is_loaded(golden: Path, tmp_path: Path) -> None:
    extract(golden / "snapshot.txt", tmp_path)
    with (
        raft_storage(tmp_path) as (disk, runtime),
        closing(SnapshotStore.open(disk, runtime, cluster_id="example")) as store,
    ):
        latest = store.latest()
        assert latest is not None and (latest.index, latest.term) == (12, 2)
        assert entries.decode_snapshot_configuration(latest.config) == CONFIGURATION
        assert_has_sample_state(load([store.read(0, latest.size_bytes)]))


def test_a_backup_is_written_as_before() -> None:
    backup = b"".join(snapshot_file.encode(BACKUP, replay(sample_commands()).freeze().slices()))
    assert_matches_golden("backup.txt", archive_bytes({"backup": backup}))


def test_the_golden_backup_is_loaded(golden: Path, tmp_path: Path) -> None:
    extract(golden / "backup.txt", tmp_path)
    backup = snapshot_file.SnapshotFile(tmp_path / "backup")
    assert backup.description == BACKUP
    assert_has_sample_state(load(backup.state()))


def test_the_types_of_raft_messages_are_unchanged() -> None:
    types = {
        "greeting": transport.Greeting,
        "message": messages.Message,
        "note": transport.Note,
        "note body": NoteBody,
    }
    assert_matches_golden("raft_protocol_types.txt", describe_types(types))


def test_raft_messages_are_written_as_before() -> None:
    stream = bytes(transport.encode(RAFT_GREETING) + transport.encode(RAFT_MESSAGE))
    assert_matches_golden("raft_protocol.txt", archive_bytes({"stream": stream}))


def test_the_golden_raft_messages_are_decoded(golden_protocols: Path) -> None:
    stream = extract_bytes(golden_protocols / "raft_protocol.txt")["stream"]
    greeting, message = transport.FrameReader(transport.FRAME_BYTES_MAX).feed(stream)
    assert transport.decode_greeting(greeting) == RAFT_GREETING
    assert transport.decode_message(message) == RAFT_MESSAGE


def test_a_peers_release_is_stored_only_once_every_node_would_store_it() -> None:
    announcement = c.Announcement(peer_id=PEER_ID, user="ana", addresses=(), updates=(), release="1.1.0")
    announce = codec.encode(c.AnnouncePeers(announcements=(announcement,), at_ms=AT_MS + 6))
    assert replay([*sample_commands(), announce]).state.peers.get(PEER_ID).release == ""
    upgrade = codec.encode(c.RaiseClusterVersion(CLUSTER_VERSION_1_1))
    assert replay([*sample_commands(), upgrade, announce]).state.peers.get(PEER_ID).release == "1.1.0"
