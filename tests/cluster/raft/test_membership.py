"""Membership changes. A node that rejoins with its old id and a new key inherits nothing from its predecessor."""

import msgspec
import pytest
from lone_node import LoneNode, entry, info

from chaos_tests.simulation.state_machine import encode_command
from cluster.consensus import NodeInfo
from cluster.raft.entries import Configuration, encode_configuration
from cluster.raft.messages import (
    Ack,
    AppendEntries,
    ControlRequest,
    ControlResponse,
    Forward,
    Introduction,
    ReadIndex,
    Removed,
    RequestVote,
    SnapshotChunk,
)

REINSTALLED = NodeInfo("n3", "n3:1", "http://n3", "another key")


def leader_of_three() -> LoneNode:
    node = LoneNode()
    node.lead()
    node.acknowledge("n2", node.core.state.last_index)
    node.acknowledge("n3", node.core.state.last_index)
    node.advance()
    return node


def change(node: LoneNode, action: str, member: NodeInfo) -> list[tuple[str, str]]:
    """Request a membership change, have n2 acknowledge it, and return the outcomes so far."""
    ends: list[tuple[str, str]] = []
    changes, deadline = node.core.changes, node.runtime.now() + 5
    if action == "add":
        changes.add(member, deadline, lambda *end: ends.append(end))
    else:
        changes.remove(member.node_id, deadline, lambda *end: ends.append(end))
    node.acknowledge("n2", node.core.state.last_index)
    node.advance(0.05)
    node.acknowledge("n2", node.core.state.last_index)
    return ends


def test_newly_elected_leader_responds_busy() -> None:
    leader = LoneNode()
    leader.lead()
    leader.receive("n2", ControlRequest(1, "remove", b"n3", 5.0))
    (response,) = leader.of(ControlResponse)
    assert response.outcome == "busy"

    follower = LoneNode()
    follower.append([entry(2, 1)])
    outcomes: list[str] = []
    follower.core.control("remove", b"n3", follower.runtime.now() + 5, lambda end, _: outcomes.append(end))
    (request,) = follower.of(ControlRequest)
    follower.receive("n2", ControlResponse(request.request, response.outcome, response.message))
    assert outcomes == ["busy"]


def test_stale_ack_from_a_predecessor_does_not_promote_a_learner() -> None:
    node = leader_of_three()
    assert change(node, "remove", info(3)) == [("done", "")]
    late = Ack(node.core.state.term, node.core.state.last_index + 1, True, False, node.runtime.now())
    assert change(node, "add", REINSTALLED) == []
    node.receive("n3", late)
    node.advance(0.05)
    assert node.core.state.match_index("n3") == 0
    assert node.core.membership.current.learners == (REINSTALLED,)
    node.acknowledge("n3", node.core.state.last_index)  # This acknowledgement is from the new node.
    assert REINSTALLED in node.core.membership.current.voters


def test_predecessors_connection_is_closed_before_dialling() -> None:
    node = leader_of_three()
    change(node, "remove", info(3))
    node.connections.clear()
    change(node, "add", REINSTALLED)
    assert node.connections == [("disconnect", "n3"), ("dial", "n3")]
    node.advance(1.5)
    # The delayed hang-up for the old node must not close the new connection.
    assert len(node.connections) == 2


def test_replaced_node_is_redialled_after_a_snapshot() -> None:
    node = LoneNode()
    node.connections.clear()
    node.core.membership.on_snapshot_installed(1, Configuration((info(1), info(2), REINSTALLED)))
    assert node.connections == [("disconnect", "n3"), ("dial", "n3")]


def test_returning_node_dials_the_addresses_that_another_member_announces() -> None:
    """Every address has changed, and the leader does not know this node's new address."""
    node = LoneNode()
    node.connections.clear()
    moved = NodeInfo("n3", "elsewhere:1", "http://elsewhere", info(3).key_fingerprint)
    node.receive("n2", Introduction(9, encode_configuration(Configuration((info(1), info(2), moved)))))
    assert node.connections == [("disconnect", "n3"), ("dial", "n3")]


def test_overwritten_removal_keeps_the_connection() -> None:
    node = LoneNode()
    node.connections.clear()
    without = Configuration((info(1), info(2)), (), (info(3),))
    node.append([(encode_configuration(without), 2, 1)])
    node.append([entry(2, 2)], term=2, sender="n3")
    node.advance(1.5)
    assert ("disconnect", "n3") not in node.connections


def test_node_removed_twice_is_notified_twice() -> None:
    node = leader_of_three()
    change(node, "remove", info(3))
    change(node, "add", REINSTALLED)
    node.acknowledge("n3", node.core.state.last_index)
    node.acknowledge("n2", node.core.state.last_index)
    node.advance(0.05)
    node.acknowledge("n2", node.core.state.last_index)
    node.sent = [item for item in node.sent if isinstance(item[1], AppendEntries)]
    assert change(node, "remove", REINSTALLED) == [("done", "")]
    assert [to for to, message in node.sent if isinstance(message, Removed)] == ["n3"]


@pytest.mark.parametrize("has_restarted", [False, True])
def test_removed_node_is_only_told_so(has_restarted: bool) -> None:
    node = leader_of_three()
    change(node, "remove", info(3))
    node.propose(encode_command(("put", "r1", "k", "v")))  # The next write saves the commit index.
    node.advance(1.1)
    if has_restarted:
        node.power_cycle()
    state = node.core.state
    term, last_index = state.term, state.last_index
    node.sent.clear()
    node.connections.clear()

    node.connect("n3")
    for message in (
        ControlRequest(1, "add", msgspec.msgpack.encode(info(4)), 5.0),
        Forward(term, 1, 1, [encode_command(("put", "r2", "k", "v"))]),
        ReadIndex(term, 1),
        RequestVote(term + 1, 99, term),
        AppendEntries(term + 1, 1, last_index, term, [entry(last_index + 1, term + 1)], 5.0, 0.0),
        SnapshotChunk(term + 1, 99, term, b"", 1, b"", 0, b"", 0, 0.0),
    ):
        node.receive("n3", message)
        node.advance(0.01)
    assert (state.term, state.last_index, node.fatal) == (term, last_index, [])
    assert {type(message) for to, message in node.sent if to == "n3"} == {Removed}
    node.advance(1.1)
    assert ("disconnect", "n3") in node.connections


def test_node_whose_removal_is_uncommitted_can_overwrite_it_as_leader() -> None:
    node = leader_of_three()
    state = node.core.state
    term, last_index = state.term, state.last_index
    node.core.changes.remove("n3", node.runtime.now() + 5, lambda *_: None)
    node.advance(0.05)
    assert node.core.membership.current.is_removed("n3")
    node.append([entry(last_index + 1, term + 1)], term=term + 1, previous=(last_index, term), sender="n3")
    node.advance(0.05)
    assert node.core.membership.current.find("n3") == info(3)


def test_introduction_without_a_last_index_does_not_rewind() -> None:
    node = leader_of_three()
    node.receive("n3", Introduction(0, encode_configuration(Configuration(())), incarnation=7))
    node.advance(0.3)
    assert (node.fatal, node.core.state.match_index("n3")) == ([], node.core.state.last_index)


def test_announcement_of_a_node_ends_with_its_removal() -> None:
    node = leader_of_three()
    planted = Configuration((info(1), info(2), info(3), info(9)))
    node.receive("n3", Introduction(10**9, encode_configuration(planted)))
    assert node.core.authorize("key9") == "n9"
    change(node, "remove", info(3))
    assert node.core.authorize("key9") is None
    term = node.core.state.term
    node.append([], term=term + 1, sender="n3")
    assert node.core.state.term == term


def test_lagging_node_does_not_turn_away_a_successor_with_the_same_id() -> None:
    node = leader_of_three()
    change(node, "remove", info(3))
    node.receive("n2", Introduction(99, encode_configuration(Configuration((info(1), info(2), REINSTALLED)))))
    node.sent.clear()
    node.connect("n3")
    assert node.of(Introduction) and not node.of(Removed)
    assert node.core.authorize(info(3).key_fingerprint) is None
