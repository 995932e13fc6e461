"""A node that may be a clone neither votes nor acknowledges entries until its startup check has passed."""

from lone_node import LoneNode, entry

from cluster.raft.entries import Configuration, encode_configuration
from cluster.raft.messages import Ack, Introduction, RequestVote, Vote
from cluster.raft.running_processes import DUPLICATE_SECONDS


def responses(node: LoneNode) -> set[type]:
    node.sent.clear()
    term = node.core.state.term + 1
    node.receive("n2", RequestVote(term, 99, term - 1))
    node.advance()
    node.append([entry(2, term)], term=term)
    node.advance()
    return {type(message) for _, message in node.sent} & {Vote, Ack}


def test_node_participates_once_a_connection_is_stable() -> None:
    node = LoneNode(copy_check_seconds=2.0)
    for _ in range(5):  # Two processes keep displacing each other's connections.
        assert not responses(node)
        node.advance(1)
        for other in ("n2", "n3"):
            node.core.on_disconnected(other)
            node.connect(other)
    node.advance(2.1)
    assert responses(node) == {Vote, Ack}


def test_node_does_not_participate_while_reported_as_duplicated() -> None:
    node = LoneNode(copy_check_seconds=2.0)
    node.receive("n3", Introduction(0, encode_configuration(Configuration(())), has_clone=True))
    node.advance(DUPLICATE_SECONDS - 1)
    assert not responses(node)
    node.advance(1)
    assert responses(node) == {Vote, Ack}


def test_single_node_skips_the_clone_check() -> None:
    node = LoneNode(1, copy_check_seconds=2.0)
    node.advance()
    assert not node.core.processes.may_be_clone
