"""The leader's response to a request of a follower's previous process must not complete a new request."""

from lone_node import LoneNode

from cluster.raft.messages import ControlRequest, ControlResponse, ReadIndex, ReadIndexAck


def test_a_read_is_not_confirmed_by_an_index_from_before_a_restart() -> None:
    node = LoneNode()
    confirmed: list[bool] = []
    for _ in range(2):
        node.power_cycle()
        node.append([])
        node.core.reads.barrier(node.runtime.now() + 5, confirmed.append)
        node.advance(0.05)
    earlier, current = node.of(ReadIndex)
    node.receive("n2", ReadIndexAck(earlier.request, 1, True))
    assert confirmed == []
    node.receive("n2", ReadIndexAck(current.request, 1, True))
    assert confirmed == [True]


def test_an_operator_does_not_get_the_outcome_of_a_request_from_before_a_restart() -> None:
    node = LoneNode()
    outcomes: list[str] = []
    for _ in range(2):
        node.power_cycle()
        node.append([])
        node.core.control(
            "remove", b"n3", node.runtime.now() + 5, lambda _, message: outcomes.append(message)
        )
    for request, message in zip(node.of(ControlRequest), ("earlier", "current"), strict=True):
        node.receive("n2", ControlResponse(request.request, "refused", message))
    assert outcomes == ["current"]
