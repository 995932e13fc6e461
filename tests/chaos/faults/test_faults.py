"""The fault schedule, the partition shapes, and the fault registries."""

from __future__ import annotations

import itertools

import pytest

from chaos_tests.faults import peer_faults, tracker_faults
from chaos_tests.faults.link_faults import ring_cuts
from chaos_tests.faults.schedule import Schedule
from chaos_tests.trackers.kill_points import kill_point_names

KINDS = [f"kind {number}" for number in range(8)]


def test_every_kind_comes_once_before_any_comes_twice() -> None:
    schedule = Schedule(KINDS, 3, (1.0, 5.0))
    first = [schedule.next() for _ in KINDS]
    assert sorted(name for _, name in first) == KINDS
    assert all(1 <= pause <= 5 for pause, _ in first)
    again = Schedule(KINDS, 3, (1.0, 5.0))
    assert [again.next() for _ in KINDS] == first
    assert [Schedule(KINDS, 4, (1.0, 5.0)).next() for _ in KINDS] != first


def test_a_fault_without_effect_is_retried() -> None:
    schedule = Schedule(KINDS, 3, (1.0, 5.0))
    for _ in KINDS:
        _, name = schedule.next()
        schedule.done(name, name not in ("kind 2", "kind 5"))
    tried = [schedule.next()[1] for _ in range(2)]
    assert set(tried) & {"kind 2", "kind 5"}
    for _ in range(40):
        _, name = schedule.next()
        schedule.done(name, had_effect=True)
    assert not schedule._without_effect


@pytest.mark.parametrize("count", [3, 4, 5])
def test_a_ring_leaves_each_node_its_two_neighbours(count: int) -> None:
    nodes = [f"n{number}" for number in range(count)]
    cut = set(ring_cuts(nodes, one_way=False))
    assert all((b, a) in cut for a, b in cut)
    reachable = {
        node: {other for other in nodes if other != node and (other, node) not in cut} for node in nodes
    }
    if count > 3:
        for index, node in enumerate(nodes):
            assert reachable[node] == {nodes[index - 1], nodes[(index + 1) % count]}
    # With three nodes, the ring is a bridge.
    else:
        assert sorted(map(len, reachable.values())) == [1, 1, 2]
    one_way = ring_cuts(nodes, one_way=True)
    assert len(one_way) * 2 == len(cut) and not any((b, a) in one_way for a, b in one_way)


def test_all_documented_faults_are_registered() -> None:
    promised = {
        "kill one", "kill the leader", "kill a majority", "kill all", "pause 0.3 s", "pause 2 s", "pause 10 s",
        "restart storm", "isolate the leader", "isolate the leader, outgoing", "isolate the leader, incoming", "halves",
        "halves, one way", "majorities ring", "majorities ring, one way", "bridge", "bridge, one way", "slow links",
        "throttled links", "lossy links", "corrupting links", "duplicated bytes", "connection resets", "clock step",
        "clock strobe", "disk full", "torn tail", "corrupt segment", "missing segment", "missing data folder",
        "out of descriptors", "slowloris", "killed at the journal", "killed at the snapshot", "killed receiving a snapshot",
        "isolate the leader with writes pending, compact", "kill a majority at the snapshot's rename",
        "freeze the leader's disk", "freeze a disk", "the leader's disk crawls", "all disks slow",
        "silently dropped connections",
        "kill the leader in a membership change", tracker_faults.MINORITY_OUTAGE, tracker_faults.MAJORITY_OUTAGE,
    }  # fmt: skip
    assert promised <= set(tracker_faults.KINDS)
    of_peers = {
        "peer killed", "peer paused", "peer's disk full", "peer's source damaged", "peer on a corrupting link",
        "peer half-open", "flash crowd",
    }  # fmt: skip
    assert of_peers <= set(peer_faults.KINDS)


def test_kill_points_cover_all_disk_areas() -> None:
    areas = [name.partition(".")[0] for name in kill_point_names()]
    assert {area for area, _ in itertools.groupby(areas)} == {
        "journal",
        "head",
        "folder",
        "snapshot",
        "receive",
    }
