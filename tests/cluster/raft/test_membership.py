"""A node that comes back under its old name with another key is a new one: what its predecessor had is not its own."""

from lone_node import LoneNode, entry, info

from cluster.consensus import NodeInfo
from cluster.raft.entries import Configuration, encode_configuration
from cluster.raft.messages import Ack, AppendEntries, ControlAnswer, ControlRequest, Introduction, Removed

REINSTALLED = NodeInfo("n3", "n3:1", "http://n3", "another key")


def leader_of_three() -> LoneNode:
    node = LoneNode()
    node.lead()
    node.acknowledge("n2", node.core.state.last_index)
    node.acknowledge("n3", node.core.state.last_index)
    node.pass_seconds()
    return node


def change(node: LoneNode, verb: str, member: NodeInfo) -> list[tuple[str, str]]:
    """Ask for it, and let n2 acknowledge it."""
    ends: list[tuple[str, str]] = []
    changes, due = node.core.changes, node.runtime.now() + 5
    if verb == "add":
        changes.add(member, due, lambda *end: ends.append(end))
    else:
        changes.remove(member.node_id, due, lambda *end: ends.append(end))
    node.acknowledge("n2", node.core.state.last_index)
    node.pass_seconds(0.05)
    node.acknowledge("n2", node.core.state.last_index)
    return ends


def test_a_leader_that_was_just_elected_says_that_it_is_busy() -> None:
    leader = LoneNode()
    leader.lead()
    leader.hear("n2", ControlRequest(1, "remove", b"n3", 5.0))
    (answer,) = leader.of(ControlAnswer)
    assert answer.outcome == "busy"

    follower = LoneNode()
    follower.append([entry(2, 1)])
    outcomes: list[str] = []
    follower.core.control("remove", b"n3", follower.runtime.now() + 5, lambda end, _: outcomes.append(end))
    (request,) = follower.of(ControlRequest)
    follower.hear("n2", ControlAnswer(request.request, answer.outcome, answer.message))
    assert outcomes == ["busy"]


def test_a_late_word_of_its_predecessor_makes_no_node_a_voter() -> None:
    node = leader_of_three()
    assert change(node, "remove", info(3)) == [("done", "")]
    late = Ack(node.core.state.term, node.core.state.last_index + 1, True, False, node.runtime.now())
    assert change(node, "add", REINSTALLED) == []
    node.hear("n3", late)
    node.pass_seconds(0.05)
    assert node.core.state.match_index("n3") == 0
    assert node.core.membership.current.learners == (REINSTALLED,)
    node.acknowledge("n3", node.core.state.last_index)  # its own word
    assert REINSTALLED in node.core.membership.current.voters


def test_the_connection_of_its_predecessor_is_closed_before_it_is_dialled() -> None:
    node = leader_of_three()
    change(node, "remove", info(3))
    node.connections.clear()
    change(node, "add", REINSTALLED)
    assert node.connections == [("hang_up", "n3"), ("dial", "n3")]
    node.pass_seconds(1.5)
    assert len(node.connections) == 2  # what was to close the old one does not close the new one


def test_it_is_dialled_anew_where_the_change_is_learned_in_one_step() -> None:
    node = LoneNode()
    node.connections.clear()
    node.core.membership.on_snapshot_installed(1, Configuration((info(1), info(2), REINSTALLED)))
    assert node.connections == [("hang_up", "n3"), ("dial", "n3")]


def test_a_node_that_was_away_dials_the_new_addresses_that_another_member_knows() -> None:
    """All nodes have moved, and the leader does not know where this one is."""
    node = LoneNode()
    node.connections.clear()
    moved = NodeInfo("n3", "elsewhere:1", "http://elsewhere", info(3).key_fingerprint)
    node.hear("n2", Introduction(9, encode_configuration(Configuration((info(1), info(2), moved)))))
    assert node.connections == [("hang_up", "n3"), ("dial", "n3")]


def test_a_removal_that_gave_way_leaves_the_connection_as_it_is() -> None:
    node = LoneNode()
    node.connections.clear()
    without = Configuration((info(1), info(2)), (), (info(3),))
    node.append([(encode_configuration(without), 2, 1)])
    node.append([entry(2, 2)], term=2, sender="n3")
    node.pass_seconds(1.5)
    assert ("hang_up", "n3") not in node.connections


def test_a_node_removed_a_second_time_is_told_a_second_time() -> None:
    node = leader_of_three()
    change(node, "remove", info(3))
    change(node, "add", REINSTALLED)
    node.acknowledge("n3", node.core.state.last_index)
    node.acknowledge("n2", node.core.state.last_index)
    node.pass_seconds(0.05)
    node.acknowledge("n2", node.core.state.last_index)
    node.sent = [item for item in node.sent if isinstance(item[1], AppendEntries)]
    assert change(node, "remove", REINSTALLED) == [("done", "")]
    assert [to for to, message in node.sent if isinstance(message, Removed)] == ["n3"]
