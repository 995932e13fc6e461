"""A cluster's only node rarely wakes while it is idle, and is as punctual as any other once it has work."""

from __future__ import annotations

import math

import msgspec
import pytest
from lone_node import LoneNode, info

from chaos_tests.simulation.state_machine import encode_command
from cluster.consensus import DiskState
from cluster.raft.disk_health import FROZEN_SECONDS
from cluster.raft.entries import Configuration, encode_configuration
from cluster.raft.messages import AppendEntries, Introduction


def idle_node() -> LoneNode:
    node = LoneNode(1)
    node.advance(5)
    assert node.core.state.is_acting_leader
    return node


def ticks_in(node: LoneNode, seconds: float) -> int:
    times: list[float] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.core.operator_requests, "tick", times.append)
        node.advance(seconds)
    return len(times)


def test_only_a_node_that_is_alone_ticks_rarely() -> None:
    node = idle_node()
    node.propose(encode_command(("put", "r", "k", "v")))
    node.advance(3)
    assert ticks_in(node, 10) <= 11
    assert ticks_in(LoneNode(3), 10) >= 399


@pytest.mark.parametrize("delay_seconds", [0.0, 0.3, 0.6])
def test_a_frozen_disk_is_noticed_and_a_write_times_out_punctually(delay_seconds: float) -> None:
    node = idle_node()
    node.advance(delay_seconds)
    node.syncer.delay_seconds = math.inf
    outcomes = node.propose(encode_command(("put", "r", "k", "v")), seconds=0.1)
    node.advance(0.15)
    assert outcomes
    node.advance(FROZEN_SECONDS)
    assert node.core.disk_health.state_of("n1") is DiskState.STALLED


@pytest.mark.parametrize("delay_seconds", [0.0, 0.3, 0.6])
def test_a_new_member_gets_heartbeats_at_once(delay_seconds: float) -> None:
    node = idle_node()
    node.advance(delay_seconds)
    node.core.control("add", msgspec.msgpack.encode(info(2)), node.runtime.now() + 5, lambda *_: None)
    node.core.on_connected("n2")
    node.receive("n2", Introduction(0, encode_configuration(Configuration(())), last_index=1))
    node.advance(0.3)
    assert len(node.of(AppendEntries)) >= 3
