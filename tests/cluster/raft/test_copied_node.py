"""A node that may be a copy gives no vote and confirms no entry until the others could have told it."""

from lone_node import LoneNode, entry

from cluster.raft.entries import Configuration, encode_configuration
from cluster.raft.messages import Ack, Introduction, RequestVote, Vote
from cluster.raft.running_processes import TWICE_SECONDS


def answers(node: LoneNode) -> set[type]:
    node.sent.clear()
    term = node.core.state.term + 1
    node.hear("n2", RequestVote(term, 99, term - 1))
    node.pass_seconds()
    node.append([entry(2, term)], term=term)
    node.pass_seconds()
    return {type(message) for _, message in node.sent} & {Vote, Ack}


def test_it_takes_part_once_a_connection_has_lasted() -> None:
    node = LoneNode(copy_check_seconds=2.0)
    for _ in range(5):  # two processes take each other's connections
        assert not answers(node)
        node.pass_seconds(1)
        for other in ("n2", "n3"):
            node.core.on_disconnected(other)
            node.connect(other)
    node.pass_seconds(2.1)
    assert answers(node) == {Vote, Ack}


def test_it_takes_no_part_while_its_name_runs_twice() -> None:
    node = LoneNode(copy_check_seconds=2.0)
    node.hear("n3", Introduction(0, encode_configuration(Configuration(())), runs_twice=True))
    node.pass_seconds(TWICE_SECONDS - 1)
    assert not answers(node)
    node.pass_seconds(1)
    assert answers(node) == {Vote, Ack}


def test_the_only_node_does_not_wait() -> None:
    node = LoneNode(1, copy_check_seconds=2.0)
    node.pass_seconds()
    assert not node.core.processes.may_be_copy
