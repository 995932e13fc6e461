"""Simulated clusters must converge when commands fail with internal errors on some of the nodes."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any
from zlib import crc32

import pytest

from chaos_tests.simulation import scenarios
from chaos_tests.simulation.cluster import final_checks
from chaos_tests.simulation.cluster.process import Process
from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.corrections import Corrections
from chaos_tests.simulation.state_machine import SimulatedStateMachine

Fails = Callable[[str, int], bool]
"""Given a node id and a revision, returns whether that command fails on that node."""


class FaultyStateMachine(SimulatedStateMachine):
    """A failure changes only the error record, so the simulation's other checks still apply."""

    node_id: str
    fails: Fails

    @property
    def internal_errors(self) -> tuple[int, int]:  # type: ignore[override]
        record = self.state.values.get("errors", "")
        return len(record.split()), crc32(record.encode())

    def _apply(self, command: bytes) -> Any:
        revision = self.state.revision
        result = super()._apply(command)
        if self.state.revision > revision and self.fails(self.node_id, self.state.revision):
            self.state.values["errors"] = f"{self.state.values.get('errors', '')} {self.state.revision}"
        return result


class FaultyWorld(World):
    def __init__(self, seed: int, kind: str, size: int, fails: Fails) -> None:
        self.fails = fails
        super().__init__(seed, kind, Corrections(), size, scenarios.tuning(kind))

    def new_state_machine(self, process: Process) -> SimulatedStateMachine:
        state_machine = super().new_state_machine(process)
        state_machine.__class__ = FaultyStateMachine
        vars(state_machine).update(node_id=process.node_id, fails=lambda *arguments: self.fails(*arguments))
        return state_machine

    def run_until(self, is_done: Callable[[], bool], seconds: float = 30.0) -> None:
        deadline = self.clock.now + seconds
        while self.clock.now < deadline and not is_done():
            self.clock.run_until(self.clock.now + 0.05)
            self.clients.check()
            self.network.connect_wanted()  # The real transport also redials after a refused connection.

    def settle(self) -> set[int]:
        """Stop all faults and check that the nodes converge. Return the set of their error counts."""
        scenarios.stop_faults(self)
        self.run_until(lambda: final_checks.agreed(self) and not self.has_diverged_node())
        final_checks.check(self)
        assert not self.has_diverged_node()
        return {process.state_machine.internal_errors[0] for process in self.processes.values() if process.up}

    def has_diverged_node(self) -> bool:
        return any(process.core.state.is_diverged for process in self.processes.values() if process.up)


def fail_once(size: int, choose: Callable[[str, list[str]], list[str]], *, stopped: int = 0) -> set[int]:
    """Let one command fail on the nodes that `choose(leader, running followers)` returns."""
    world = FaultyWorld(1, "lonely", size, lambda *_: False)
    world.run_until(lambda: len(world.chains) > 5)
    leader = world.leader().node_id
    followers = sorted(set(world.processes) - {leader})
    for _ in range(stopped):
        world.kill(world.processes[followers.pop()])
    failing, failing_revision = choose(leader, followers), max(world.chains) + 3
    world.fails = lambda node_id, revision: node_id in failing and revision == failing_revision
    world.run_until(lambda: False, 5.0)
    running = [process.state_machine.internal_errors for process in world.processes.values() if process.up]
    assert max(world.chains) > failing_revision + 10 and len(set(running)) == 1
    return world.settle()


@pytest.mark.parametrize(
    ("size", "choose", "errors"),
    [
        pytest.param(3, lambda leader, followers: followers[:1], 0, id="one follower"),
        pytest.param(3, lambda leader, followers: [leader], 0, id="the leader"),
        pytest.param(3, lambda leader, followers: followers, 1, id="all but the leader"),
        pytest.param(3, lambda leader, followers: [leader, followers[0]], 1, id="all but a follower"),
        pytest.param(3, lambda leader, followers: [leader, *followers], 1, id="all"),
        pytest.param(5, lambda leader, followers: [leader, followers[0]], 0, id="two of five"),
        pytest.param(5, lambda leader, followers: followers[:3], 1, id="three of five"),
    ],
)
@pytest.mark.ci_cases("the leader", "three of five")
def test_the_outcome_of_the_majority_wins(size: int, choose: Any, errors: int) -> None:
    assert fail_once(size, choose) == {errors}


@pytest.mark.parametrize("choose", [lambda leader, _: [leader], lambda _, followers: followers])
def test_success_wins_a_tie(choose: Any) -> None:
    assert fail_once(3, choose, stopped=1) == {0}


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(n, marks=pytest.mark.long) for n in range(3, 300))]
)
@pytest.mark.slow
def test_random_internal_errors_under_faults(seed: int) -> None:
    """Some commands fail on every node. Others fail at random, including when a restarted node replays them."""
    rng = random.Random(seed)
    kind = list(scenarios.FAULTS)[seed % len(scenarios.FAULTS)]
    world = FaultyWorld(
        seed, kind, rng.choice([3, 3, 5]), lambda _, revision: revision % 50 == 0 or rng.random() < 0.01
    )
    scenarios.begin(world, kind, 1.0)
    world.run_until(lambda: False, 15.0)
    world.fails = lambda _, revision: revision % 50 == 0
    assert len(world.settle()) == 1
