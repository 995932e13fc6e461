"""The nodes use the slow timers only if a voter is in a home, and all of them support that."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from cluster.consensus import NodeInfo, NodeStatus, Role
from cluster.node.links import needs_home_timers
from state_machine.cluster_version import CLUSTER_VERSION_1_1, CLUSTER_VERSION_1_2
from state_machine.state.rows import TrackerDevice
from state_machine.state.state import State

THREE = {"a": Role.LEADER, "b": Role.FOLLOWER, "c": Role.FOLLOWER}
CASES = {
    "servers": (THREE, [], CLUSTER_VERSION_1_2, False),
    "one voter in a home": (THREE, ["c"], CLUSTER_VERSION_1_2, True),
    "a learner in a home": (THREE | {"d": Role.LEARNER}, ["d"], CLUSTER_VERSION_1_2, False),
    "a removed node in a home": (THREE, ["d"], CLUSTER_VERSION_1_2, False),
    "a single node": ({"a": Role.LEADER}, ["a"], CLUSTER_VERSION_1_2, False),
    "a node of an earlier release": (THREE, ["a", "b", "c"], CLUSTER_VERSION_1_1, False),
}


@pytest.mark.parametrize(("roles", "in_homes", "cluster_version", "expected"), CASES.values(), ids=CASES)
def test_the_choice_of_timers(
    roles: dict[str, Role], in_homes: list[str], cluster_version: int, expected: bool
) -> None:
    state = State()
    state.cluster_version = cluster_version
    for node_id in in_homes:
        state.tracker_devices.put(
            node_id, TrackerDevice(user="ana", peer_id="peer", name="laptop", bound_ms=0)
        )
    nodes = [NodeStatus(NodeInfo(node_id, "", "", ""), role, True, 0, 0) for node_id, role in roles.items()]
    consensus: Any = SimpleNamespace(status=lambda: SimpleNamespace(nodes=nodes))
    assert needs_home_timers(state, consensus) == expected
