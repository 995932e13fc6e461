"""A follower receives a snapshot despite restarts, leader changes, concurrent log replication and a full disk."""

import hashlib

import msgspec
import pytest
from lone_node import LoneNode, entry, info

from chaos_tests.simulation.state_machine import SimulatedStateMachine, encode_command
from cluster.raft.entries import Configuration, encode_snapshot_configuration
from cluster.raft.messages import SnapshotAck, SnapshotChunk

CHUNK_BYTES = 100
CONFIG = encode_snapshot_configuration(Configuration(tuple(info(number) for number in (1, 2, 3))))


class Sender:
    """Plays the leader n2, which has a snapshot of 40 writes up to `index`."""

    def __init__(self, node: LoneNode, index: int = 50, term: int = 1) -> None:
        state_machine = SimulatedStateMachine(lambda *_: None, lambda _: None)
        for number in range(40):
            state_machine.apply([encode_command(("put", f"r{number}", f"key {number}", "value"))])
        self.node, self.index, self.term = node, index, term
        self.payload = b"".join(state_machine.freeze().slices())
        digest = hashlib.sha256(msgspec.msgpack.encode((index, 1, CONFIG)))
        digest.update(self.payload)
        self.digest = digest.digest()

    def send(self, offset: int) -> int | None:
        """Send one chunk. Return the offset that the follower requests next, or None if it does not respond."""
        self.node.sent.clear()
        chunk = SnapshotChunk(
            self.term, self.index, 1, CONFIG, len(self.payload), self.digest, offset,
            self.payload[offset : offset + CHUNK_BYTES], self.index, self.node.runtime.now(),
        )  # fmt: skip
        self.node.receive("n2", chunk)
        self.node.advance(0.05)
        responses: list[SnapshotAck] = self.node.of(SnapshotAck)
        return responses[-1].offset if responses else None

    def send_until(self, until: int, offset: int = 0) -> int:
        while offset < until:
            answered = self.send(offset)
            assert answered is not None and answered > offset
            offset = answered
        return offset


@pytest.fixture
def node() -> LoneNode:
    return LoneNode(snapshot_chunk_bytes=CHUNK_BYTES)


def test_transfer_starts_over_after_a_restart(node: LoneNode) -> None:
    sender = Sender(node)
    before = sender.send_until(len(sender.payload) // 2)
    node.power_cycle()
    assert node.disk.parts() == []
    assert sender.send(before) == 0
    sender.send_until(len(sender.payload))
    node.advance(1.0)
    assert node.core.snapshot_installation.installed == 1
    assert node.core.state.commit_index == 50
    assert node.state_machine.state.revision == 40
    assert node.disk.parts() == []
    assert not node.fatal


def test_snapshot_from_a_new_leader_replaces_a_partial_one(node: LoneNode) -> None:
    sender = Sender(node)
    before = sender.send_until(len(sender.payload) // 2)
    newer = Sender(node, index=60, term=2)
    assert newer.send(before) == 0
    newer.send_until(len(newer.payload))
    node.advance(1.0)
    assert node.core.state.commit_index == 60
    assert node.disk.parts() == []


def test_partial_snapshot_is_discarded_when_the_log_catches_up(node: LoneNode) -> None:
    sender = Sender(node, index=6)
    sender.send_until(len(sender.payload) // 2)
    node.advance()
    assert len(node.disk.parts()) == 1
    node.append([entry(index, 1) for index in range(2, 8)], commit=7)
    node.advance(0.5)
    assert node.core.state.commit_index == 7
    assert node.disk.parts() == []


def test_partial_snapshot_is_discarded_when_the_log_needs_the_space(node: LoneNode) -> None:
    sender = Sender(node)
    sender.send_until(len(sender.payload) // 2)
    node.disk.capacity_bytes = node.disk.used_bytes()
    node.append([entry(2, 1)])
    node.advance(0.5)
    assert node.disk.parts() == [], "the log takes priority, because a snapshot can be resent"
    node.advance(2.0)
    assert not node.core.state.disk_full, "deleting the snapshot freed enough space"


def test_transfer_succeeds_once_space_is_available_again(node: LoneNode) -> None:
    sender = Sender(node)
    offset: int | None = sender.send_until(5 * CHUNK_BYTES)
    node.disk.capacity_bytes = node.disk.used_bytes()
    for _ in range(4):
        if offset:
            offset = sender.send(offset)
    assert not offset, "the disk is full"
    node.disk.capacity_bytes = None
    for _ in range(100):
        node.advance(1.0)
        offset = sender.send(offset or 0)
        if offset is not None and offset >= len(sender.payload):
            break
    node.advance(1.0)
    assert node.core.snapshot_installation.installed == 1
    assert node.core.state.commit_index == 50
    assert not node.fatal


def test_a_short_log_that_is_slow_to_apply_is_replaced_by_a_snapshot(node: LoneNode) -> None:
    def slow_apply(commands: list[bytes]) -> list[int]:
        node.clock.now += 6.0
        return [0] * len(commands)

    node.state_machine.apply = slow_apply
    for index, previous_term, snapshots in ((2, 0, 0), (3, 1, 1)):
        node.append([entry(index, 1)], previous=(index - 1, previous_term), commit=index)
        node.advance(1.0)
        assert node.core.snapshot_creation.written == snapshots
