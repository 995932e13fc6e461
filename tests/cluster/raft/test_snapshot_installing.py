"""A follower that is sent a snapshot: over a restart of its own, with a log that is quicker, with no room."""

import hashlib

import msgspec
import pytest
from lone_node import LoneNode, entry, info

from chaos_tests.simulation.replica import SimulatedReplica, encode_command
from cluster.raft.entries import Configuration, encode_snapshot_configuration
from cluster.raft.messages import SnapshotAck, SnapshotChunk

CHUNK_BYTES = 100
CONFIG = encode_snapshot_configuration(Configuration(tuple(info(number) for number in (1, 2, 3))))


class Sender:
    """Node 2, which leads, and has a snapshot of 40 writes up to `index`."""

    def __init__(self, node: LoneNode, index: int = 50, term: int = 1) -> None:
        replica = SimulatedReplica(lambda *_: None, lambda _: None)
        for number in range(40):
            replica.apply([encode_command(("put", f"r{number}", f"key {number}", "value"))])
        self.node, self.index, self.term = node, index, term
        self.payload = b"".join(replica.freeze().slices())
        digest = hashlib.sha256(msgspec.msgpack.encode((index, 1, CONFIG)))
        digest.update(self.payload)
        self.digest = digest.digest()

    def send(self, offset: int) -> int | None:
        """One chunk; the offset that is asked for then, None when there is no answer."""
        self.node.sent.clear()
        chunk = SnapshotChunk(
            self.term, self.index, 1, CONFIG, len(self.payload), self.digest, offset,
            self.payload[offset : offset + CHUNK_BYTES], self.index, self.node.runtime.now(),
        )  # fmt: skip
        self.node.hear("n2", chunk)
        self.node.pass_seconds(0.05)
        answers: list[SnapshotAck] = self.node.of(SnapshotAck)
        return answers[-1].offset if answers else None

    def send_until(self, until: int, offset: int = 0) -> int:
        while offset < until:
            answered = self.send(offset)
            assert answered is not None and answered > offset
            offset = answered
        return offset


@pytest.fixture
def node() -> LoneNode:
    return LoneNode(snapshot_chunk_bytes=CHUNK_BYTES)


def test_after_a_restart_in_the_middle_it_is_sent_again(node: LoneNode) -> None:
    sender = Sender(node)
    before = sender.send_until(len(sender.payload) // 2)
    node.power_cycle()
    assert node.disk.parts() == []
    assert sender.send(before) == 0
    sender.send_until(len(sender.payload))
    node.pass_seconds(1.0)
    assert node.core.snapshot_installation.installed == 1
    assert node.core.state.commit_index == 50
    assert node.replica.state.revision == 40
    assert node.disk.parts() == []
    assert not node.fatal


def test_a_snapshot_of_another_leader_takes_its_place(node: LoneNode) -> None:
    sender = Sender(node)
    before = sender.send_until(len(sender.payload) // 2)
    newer = Sender(node, index=60, term=2)
    assert newer.send(before) == 0
    newer.send_until(len(newer.payload))
    node.pass_seconds(1.0)
    assert node.core.state.commit_index == 60
    assert node.disk.parts() == []


def test_a_log_that_is_quicker_makes_it_useless(node: LoneNode) -> None:
    sender = Sender(node, index=6)
    sender.send_until(len(sender.payload) // 2)
    node.pass_seconds()
    assert len(node.disk.parts()) == 1
    node.append([entry(index, 1) for index in range(2, 8)], commit=7)
    node.pass_seconds(0.5)
    assert node.core.state.commit_index == 7
    assert node.disk.parts() == []


def test_a_log_without_room_comes_first(node: LoneNode) -> None:
    sender = Sender(node)
    sender.send_until(len(sender.payload) // 2)
    node.disk.room_bytes = node.disk.used_bytes()
    node.append([entry(2, 1)])
    node.pass_seconds(0.5)
    assert node.disk.parts() == [], "it can be sent again, and what was acknowledged cannot"
    node.pass_seconds(2.0)
    assert not node.core.state.disk_full, "its own room was enough"


def test_once_there_is_room_again_the_same_snapshot_is_received(node: LoneNode) -> None:
    sender = Sender(node)
    offset: int | None = sender.send_until(5 * CHUNK_BYTES)
    node.disk.room_bytes = node.disk.used_bytes()
    for _ in range(4):
        if offset:
            offset = sender.send(offset)
    assert not offset, "no room for more of it"
    node.disk.room_bytes = None
    for _ in range(100):
        node.pass_seconds(1.0)
        offset = sender.send(offset or 0)
        if offset is not None and offset >= len(sender.payload):
            break
    node.pass_seconds(1.0)
    assert node.core.snapshot_installation.installed == 1
    assert node.core.state.commit_index == 50
    assert not node.fatal


def test_a_short_log_that_is_slow_to_apply_is_replaced_by_a_snapshot(node: LoneNode) -> None:
    def slow_apply(commands: list[bytes]) -> list[int]:
        node.clock.now += 6.0
        return [0] * len(commands)

    node.replica.apply = slow_apply
    for index, previous_term, snapshots in ((2, 0, 0), (3, 1, 1)):
        node.append([entry(index, 1)], previous=(index - 1, previous_term), commit=index)
        node.pass_seconds(1.0)
        assert node.core.snapshot_creation.written == snapshots
