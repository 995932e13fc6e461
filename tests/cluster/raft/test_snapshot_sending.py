"""The leader sends a snapshot to a follower that loses its partial copy."""

from lone_node import LoneNode

from chaos_tests.simulation.state_machine import encode_command
from cluster.raft.messages import Ack, SnapshotAck, SnapshotChunk


def leader_with_a_snapshot() -> LoneNode:
    node = LoneNode(
        segment_bytes=1_000,
        log_bytes_before_snapshot=3_000,
        keep_tail_bytes=1_000,
        snapshot_chunk_bytes=100,
        snapshot_chunks_in_flight=2,
    )
    node.lead()
    for number in range(200):
        node.propose(encode_command(("put", f"r{number}", f"key {number}", "value")))
        node.advance(0.01)
        node.acknowledge("n2", node.core.state.last_index)
        if node.core.state.first_index > 10:
            break
    assert node.core.state.first_index > 10
    node.advance()
    return node


def chunks(node: LoneNode) -> list[SnapshotChunk]:
    """Return the chunks sent to n3 since the last call, and clear the sent messages."""
    found = [message for to, message in node.sent if to == "n3" and isinstance(message, SnapshotChunk)]
    node.sent.clear()
    return found


def test_transfer_starts_over_for_a_restarted_follower() -> None:
    node = leader_with_a_snapshot()
    term = node.core.state.term
    node.sent.clear()
    node.receive("n3", Ack(term, 2, False, True, node.runtime.now()))  # n3 has only the first entry.
    first = chunks(node)
    assert [chunk.offset for chunk in first] == [0, 100]
    node.receive("n3", SnapshotAck(term, first[0].index, 200, False, first[1].sent_at))
    assert [chunk.offset for chunk in chunks(node)] == [200, 300]
    node.core.on_disconnected("n3")
    node.advance(0.01)
    node.connect("n3")
    tried = chunks(node)
    assert [chunk.offset for chunk in tried] == [200, 300]
    for chunk in tried:
        node.receive("n3", SnapshotAck(term, chunk.index, 0, False, chunk.sent_at))
    assert [chunk.offset for chunk in chunks(node)] == [0, 100]


def test_delayed_ack_does_not_rewind_the_transfer() -> None:
    node = leader_with_a_snapshot()
    term = node.core.state.term
    node.sent.clear()
    node.receive("n3", Ack(term, 2, False, True, node.runtime.now()))
    first = chunks(node)
    node.advance(0.01)
    node.receive("n3", SnapshotAck(term, first[0].index, 200, False, first[1].sent_at))
    chunks(node)
    node.receive("n3", SnapshotAck(term, first[0].index, 100, False, first[0].sent_at))
    assert chunks(node) == []


def test_stalled_transfer_does_not_block_new_snapshots() -> None:
    node = leader_with_a_snapshot()
    term, written = node.core.state.term, node.core.snapshot_creation.written
    node.sent.clear()
    node.receive("n3", Ack(term, 2, False, True, node.runtime.now()))
    index = chunks(node)[0].index
    for number in range(60):
        node.advance(0.4)
        offset = 100 if number % 2 else 0
        node.receive("n3", SnapshotAck(term, index, offset, False, node.runtime.now()))
        node.propose(encode_command(("put", f"s{number}", f"other {number}", "v" * 100)))
        node.acknowledge("n2", node.core.state.last_index)
    assert node.core.snapshot_creation.written > written


def test_late_ack_for_a_replaced_snapshot_starts_a_new_transfer() -> None:
    """Regression test: if the new snapshot was shorter, the leader looped forever on the rest of the old one."""
    node = leader_with_a_snapshot()
    term, written = node.core.state.term, node.core.snapshot_creation.written
    node.sent.clear()
    node.receive("n3", Ack(term, 2, False, True, node.runtime.now()))
    old = chunks(node)[0]
    for number in range(400):
        node.advance(0.1)
        node.propose(encode_command(("put", f"s{number}", f"other {number}", "v" * 100)))
        node.acknowledge("n2", node.core.state.last_index)
        if node.core.snapshot_creation.written > written:
            break
    assert node.core.snapshot_creation.written > written
    node.sent.clear()
    node.receive("n3", SnapshotAck(term, old.index, 100, False, old.sent_at))
    sent = chunks(node)
    assert [chunk.offset for chunk in sent] == [0, 100]
    assert all(chunk.index > old.index and chunk.digest != old.digest for chunk in sent)
