"""A batch that is forwarded again after a reconnect is rejected only if it can never be applied."""

import pytest
from lone_node import LoneNode

from chaos_tests.simulation.state_machine import encode_command
from cluster.consensus import RejectionReason
from cluster.raft.messages import Forward, ForwardRejected


def forward(term: int, sequence: int = 1) -> Forward:
    return Forward(term, 77, sequence, [encode_command(("put", f"r{sequence}", "k", "v"))])


def rejections(node: LoneNode) -> list[tuple[int, str]]:
    return [(message.sequence, message.rejection) for message in node.of(ForwardRejected)]


@pytest.mark.parametrize("restarted", [False, True])
def test_former_leader_does_not_reject_a_batch_in_its_log(restarted: bool) -> None:
    node = LoneNode()
    term = node.lead()
    last = node.core.state.last_index
    node.receive("n2", forward(term))
    node.advance(0.05)
    assert node.core.state.last_index == last + 1
    if restarted:
        node.power_cycle()
    else:
        node.advance(2.0)  # No follower responds, so the leader steps down.
    assert not node.core.state.is_leader
    assert node.core.state.term == term
    node.receive("n2", forward(term))
    node.advance(0.05)
    assert rejections(node) == []
    if not restarted:
        node.receive("n2", forward(term, sequence=2))
        assert rejections(node) == [(2, RejectionReason.NO_LEADER)], "this batch was never appended"


def test_leader_does_not_reject_a_duplicate_of_a_queued_batch() -> None:
    node = LoneNode(queue_bytes_max=10)
    term = node.lead()
    node.receive("n2", forward(term))
    node.receive("n2", forward(term))
    node.receive("n2", forward(term, sequence=2))
    assert rejections(node) == [(2, RejectionReason.OVERLOADED)]


def test_leader_never_appends_a_batch_that_it_has_rejected() -> None:
    node = LoneNode(queue_bytes_max=10)
    term = node.lead()
    node.receive("n2", forward(term))
    node.receive("n2", forward(term, sequence=2))
    node.advance(0.05)  # The first batch is appended, so the queue has room again.
    last = node.core.state.last_index

    node.receive("n2", forward(term, sequence=2))
    node.advance(0.05)
    assert node.core.state.last_index == last
    assert rejections(node) == [(2, RejectionReason.OVERLOADED)] * 2, "the first rejection may have been lost"

    node.receive("n2", forward(term, sequence=3))
    node.advance(0.05)
    assert node.core.state.last_index == last + 1
