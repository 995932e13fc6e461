"""The nodes use the slow timers only if a voter is in a home."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from cluster.consensus import NodeInfo, RaftNodeStatus, Role
from cluster.node.links import needs_home_timers
from state_machine.state.rows import TrackerDevice
from state_machine.state.state import State

THREE = {"a": Role.LEADER, "b": Role.FOLLOWER, "c": Role.FOLLOWER}
CASES = {
    "servers": (THREE, [], False),
    "one voter in a home": (THREE, ["c"], True),
    "a learner in a home": (THREE | {"d": Role.LEARNER}, ["d"], False),
    "a removed node in a home": (THREE, ["d"], False),
    "a single node": ({"a": Role.LEADER}, ["a"], False),
}


@pytest.mark.parametrize(("roles", "in_homes", "expected"), CASES.values(), ids=CASES)
def test_the_choice_of_timers(roles: dict[str, Role], in_homes: list[str], expected: bool) -> None:
    state = State()
    for node_id in in_homes:
        state.tracker_devices.put(
            node_id, TrackerDevice(user="ana", peer_id="peer", name="laptop", bound_ms=0)
        )
    nodes = [
        RaftNodeStatus(NodeInfo(node_id, "", "", ""), role, True, 0, 0) for node_id, role in roles.items()
    ]
    consensus: Any = SimpleNamespace(status=lambda: SimpleNamespace(nodes=nodes))
    assert needs_home_timers(state, consensus) == expected
