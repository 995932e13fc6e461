"""The check that a new voter has caught up: it ignores lost changes, and detects premature promotions."""

from collections.abc import Callable

import pytest

from chaos_tests.simulation import scenarios
from chaos_tests.simulation.cluster.process import Process
from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.corrections import WITHOUT, Corrections
from chaos_tests.simulation.run import run
from cluster.raft.algorithm.state import RaftState

TOO_SOON = "a voter counts before it has caught up"


def run_until(world: World, seconds: float, condition: Callable[[], bool]) -> None:
    deadline = world.clock.now + seconds
    while not condition():
        assert world.clock.now < deadline, "the simulation timed out"
        world.clock.run_until(world.clock.now + 0.05)


def acting_leader(world: World) -> Process | None:
    leader = world.leader()
    return (
        leader
        if leader is not None and leader.core is not None and leader.core.state.is_acting_leader
        else None
    )


def test_lost_removal_does_not_make_a_voter_look_new() -> None:
    """Regression test for seed 390 at 60 s.

    Only a leader that then lost power had the removal in its log. The next leader restarted from a snapshot,
    while the node, which had always been a voter, lagged far behind.
    """
    world = World(390, "members", Corrections(), 5, scenarios.tuning("members"))
    run_until(world, 10.0, lambda: acting_leader(world) is not None)
    first = acting_leader(world)
    assert first is not None and first.core is not None and first.runtime is not None
    behind, *rest = [process for process in world.processes.values() if process is not first]
    for process in world.processes.values():
        world.network.cut_both(first.node_id, process.node_id)
        world.network.cut_both(behind.node_id, process.node_id)
    core, deadline = first.core, first.runtime.now() + 3.0
    first.deliver(lambda: core.control("remove", behind.node_id.encode(), deadline, lambda *_: None))
    assert core.membership.current.is_removed(behind.node_id)
    world.lose_power(first)

    def all_far_ahead() -> bool:
        here = behind.core.state.last_index if behind.core is not None else 0
        return all(
            process.core is not None
            and (meta := process.core.store.latest()) is not None
            and meta.index > here + 200
            for process in rest
        )

    run_until(world, 60.0, all_far_ahead)
    for process in rest:
        world.lose_power(process)
        process.start()
    run_until(world, 10.0, lambda: acting_leader(world) is not None)
    assert not world.result.violations


def test_skipping_the_learner_phase_is_detected() -> None:
    violations = run(2, 12.0, WITHOUT["22-learner_first"]).violations
    assert violations and violations[0].startswith(TOO_SOON)


def test_promotion_based_on_a_wrong_match_index_is_detected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The leader runs its normal check, but `match_index` claims that every node has the whole log."""
    monkeypatch.setattr(RaftState, "match_index", lambda self, node_id: self.last_index)
    violations = run(3, 12.0).violations
    assert violations and violations[0].startswith(TOO_SOON)
