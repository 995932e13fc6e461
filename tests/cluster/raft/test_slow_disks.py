"""A simulated cluster whose disks hang or crawl. All times are virtual, so they are the same on every machine."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable

import pytest

from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.corrections import Corrections
from chaos_tests.simulation.scenarios import LARGE
from chaos_tests.simulation.state_machine import encode_command
from cluster.consensus import Applied, ConsensusStatus, ProposalOutcome
from cluster.raft.core import RaftCore

FROZEN = math.inf
WRITE_SECONDS = 5.0  # The tracker's deadline for a write.


class Cluster:
    """A simulated cluster that has a leader and no background clients."""

    def __init__(self, size: int = 3, seed: int = 1, **tuning: int) -> None:
        self.world = World(seed, "slow disks", Corrections(), size, LARGE | tuning)
        self.world.faults_over = True  # Stops the background clients.
        self.node_ids = list(self.world.processes)
        self._numbers = itertools.count()
        self.until(self.has_leader, 10)
        self.advance(3)

    def core(self, node_id: str) -> RaftCore:
        core = self.world.processes[node_id].core
        assert core is not None
        return core

    def status(self, node_id: str) -> ConsensusStatus:
        return self.core(node_id).status()

    def disks(self, seen_by: str) -> dict[str, str]:
        return {node.info.node_id: node.disk for node in self.status(seen_by).nodes}

    def has_leader(self) -> bool:
        leader = self.world.leader()
        return leader is not None and self.core(leader.node_id).state.is_acting_leader

    def leader(self) -> str:
        leader = self.world.leader()
        assert leader is not None
        return leader.node_id

    def followers(self) -> list[str]:
        return [node_id for node_id in self.node_ids if node_id != self.leader()]

    def delay(self, seconds: float, *node_ids: str) -> None:
        """Make each disk operation of these nodes take `seconds`."""
        for node_id in node_ids:
            syncer = self.world.processes[node_id].syncer
            assert syncer is not None
            syncer.delay_seconds = seconds

    def kill(self, node_id: str) -> None:
        self.world.kill(self.world.processes[node_id])

    def advance(self, seconds: float) -> None:
        self.world.clock.run_until(self.world.clock.now + seconds)

    def until(self, condition: Callable[[], object], seconds: float) -> None:
        deadline = self.world.clock.now + seconds
        while not condition():
            assert self.world.clock.now < deadline, f"the condition is still false after {seconds} s"
            self.advance(0.01)

    def write(self, node_id: str, seconds: float = WRITE_SECONDS) -> bool:
        """Write through a node, and return whether the write was acknowledged within `seconds`."""
        core = self.core(node_id)
        outcomes: list[ProposalOutcome] = []
        command = encode_command(("put", f"r{next(self._numbers)}", "k", "v"))
        core.submit(command, core.runtime.now() + seconds, outcomes.append)
        self.until(lambda: outcomes, seconds + 1)
        return isinstance(outcomes[0], Applied)

    def keep_writing(self, node_id: str, seconds: float) -> None:
        """Write for `seconds`, and assert that each write is acknowledged within a second."""
        end = self.world.clock.now + seconds
        while self.world.clock.now < end:
            assert self.write(node_id, 1.0)
            self.advance(0.2)


@pytest.mark.ci_cases("inf-3")
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("delay_seconds", [FROZEN, 7.0])
def test_a_leader_with_a_stalled_disk_hands_over_once(size: int, delay_seconds: float) -> None:
    cluster = Cluster(size)
    stalled, (other, *_) = cluster.leader(), cluster.followers()
    term = cluster.status(other).term
    cluster.delay(delay_seconds, stalled)
    cluster.keep_writing(other, 7)
    assert cluster.leader() != stalled
    for _ in range(30):
        cluster.keep_writing(other, 1)
        for node_id in cluster.node_ids:
            assert cluster.disks(node_id) == dict.fromkeys(cluster.node_ids, "ok") | {stalled: "stalled"}

    cluster.delay(0, stalled)
    cluster.until(lambda: cluster.disks(other)[stalled] == "ok", 30)
    assert cluster.write(stalled)
    assert cluster.status(other).term == term + 1


@pytest.mark.parametrize("offset_seconds", [0.0, 0.06, 0.12, 0.18])
def test_the_successor_knows_of_the_stall_when_it_takes_over(offset_seconds: float) -> None:
    cluster = Cluster()
    stalled = cluster.leader()
    # An earlier slow write starts the periodic reports, so that the stall can begin between two of them.
    cluster.delay(1.5, stalled)
    assert cluster.write(stalled)
    cluster.advance(5 + offset_seconds)
    cluster.delay(FROZEN, stalled)
    assert cluster.write(stalled)
    cluster.until(lambda: cluster.has_leader() and cluster.leader() != stalled, 10)
    assert cluster.disks(cluster.leader())[stalled] == "stalled"


def test_a_leaders_disk_that_is_too_fast_to_count_as_stalled_delays_no_write() -> None:
    cluster = Cluster()
    leader = cluster.leader()
    cluster.delay(3.0, leader)
    cluster.keep_writing(leader, 20)
    assert cluster.leader() == leader


def test_a_leader_gives_way_to_nodes_that_are_slow_but_much_faster() -> None:
    cluster = Cluster()
    stalled = cluster.leader()
    cluster.delay(1.5, *cluster.followers())
    cluster.delay(FROZEN, stalled)
    assert cluster.write(stalled)
    cluster.until(lambda: cluster.has_leader() and cluster.leader() != stalled, 20)
    assert cluster.write(cluster.leader())


def test_a_stalled_follower_does_not_become_the_leader() -> None:
    cluster = Cluster(5)
    leader, (stalled, *_) = cluster.leader(), cluster.followers()
    cluster.delay(7.0, stalled)
    cluster.keep_writing(leader, 7)
    outcomes: list[tuple[str, str]] = []
    core = cluster.core(leader)
    core.control("transfer", stalled.encode(), core.runtime.now() + 5, lambda *end: outcomes.append(end))
    cluster.until(lambda: outcomes, 6)
    assert outcomes == [("refused", f"The disk of node {stalled} is stalled.")]

    # Only the stalled node misses the leader's heartbeats, but it does not even ask for pre-votes.
    sent: set[str] = set()
    cluster.world.watching["test"] = lambda sender, _, message: sent.add(f"{sender} {type(message).__name__}")
    cluster.world.network.cut_one_way(leader, stalled)
    cluster.keep_writing(leader, 5)
    assert f"{stalled} RequestPreVote" not in sent


def test_a_stalled_follower_that_falls_behind_does_not_claim_to_be_current() -> None:
    """A node's watches send heartbeats while it has a quorum, and peers take them as proof of being up to date."""
    cluster = Cluster(unacknowledged_entries_max=8)
    leader, (stalled, _) = cluster.leader(), cluster.followers()
    cluster.delay(FROZEN, stalled)
    cluster.keep_writing(leader, 10)
    assert cluster.status(stalled).applied < cluster.status(leader).applied
    assert not cluster.status(stalled).quorum
    cluster.delay(0, stalled)
    cluster.until(lambda: cluster.status(stalled).quorum, 1)


def test_heartbeats_do_not_accumulate_on_a_stalled_follower() -> None:
    cluster = Cluster()
    leader, (stalled, _) = cluster.leader(), cluster.followers()
    cluster.delay(FROZEN, stalled)
    assert cluster.write(leader)
    cluster.advance(10)
    waiting = cluster.core(stalled).state.journal.writer._callbacks
    before = len(waiting)
    cluster.advance(10)
    assert len(waiting) == before


@pytest.mark.ci_cases("4.95")
@pytest.mark.parametrize("delay_seconds", [1.3, 4.95, 7.0, 15.0])
def test_equally_slow_disks_cause_no_election_and_none_counts_as_stalled(delay_seconds: float) -> None:
    cluster = Cluster()
    term = cluster.status("n1").term
    cluster.delay(delay_seconds, *cluster.node_ids)
    seen: set[str] = set()
    for round_number in range(160):
        # Busy and idle periods alternate, and the disks recover in the end.
        if round_number == 130:
            cluster.delay(0, *cluster.node_ids)
        if round_number % 70 < 30:
            cluster.write("n1", 0.1)
        cluster.advance(0.9)
        for node_id in cluster.node_ids:
            status = cluster.status(node_id)
            assert (status.term, status.quorum) == (term, True)
            seen.update(cluster.disks(node_id).values())
    assert "stalled" not in seen
    assert "slow" in seen or delay_seconds < 5
    assert set(cluster.disks("n1").values()) == {"ok"}


@pytest.mark.parametrize(("size", "frozen_count"), [(1, 1), (3, 2), (3, 3)])
def test_frozen_disks_that_no_majority_can_replace_are_named_without_an_election(
    size: int, frozen_count: int
) -> None:
    cluster = Cluster(size)
    leader = cluster.leader()
    term = cluster.status(leader).term
    frozen = [leader, *cluster.followers()][:frozen_count]
    cluster.delay(FROZEN, *frozen)
    assert not cluster.write(leader)
    cluster.advance(2)
    assert [cluster.disks(leader)[node_id] for node_id in frozen] == ["slow"] * frozen_count
    cluster.advance(20)
    assert [cluster.disks(leader)[node_id] for node_id in frozen] == ["stalled"] * frozen_count

    cluster.delay(0, *frozen)
    assert cluster.write(leader)
    cluster.advance(2)
    assert "stalled" not in cluster.disks(leader).values()
    cluster.keep_writing(leader, 20)
    assert cluster.status(leader).term == term


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("size", [3, 5])
def test_disks_that_are_slower_than_the_election_timeout_still_elect_a_leader(size: int, seed: int) -> None:
    cluster = Cluster(size, seed)
    term = cluster.status("n1").term
    cluster.delay(2.0, *cluster.node_ids)
    cluster.kill(cluster.leader())
    cluster.until(cluster.has_leader, 40)
    assert cluster.status(cluster.leader()).term <= term + 4


def test_a_candidate_waits_for_the_vote_of_a_slow_node() -> None:
    cluster = Cluster()
    leader, (slow, _) = cluster.leader(), cluster.followers()
    cluster.delay(3.0, slow)
    cluster.kill(leader)
    cluster.until(cluster.has_leader, 30)


def test_a_single_node_with_a_slow_disk_elects_itself() -> None:
    cluster = Cluster(1)
    cluster.kill("n1")
    cluster.world.restart(cluster.world.processes["n1"])
    cluster.delay(2.0, "n1")
    cluster.until(cluster.has_leader, 20)


def test_a_pause_of_the_process_is_not_blamed_on_its_disk() -> None:
    cluster = Cluster()
    leader, (paused, _) = cluster.leader(), cluster.followers()
    cluster.delay(11.0, paused)  # A suspended process does not finish its operation either.
    assert cluster.write(leader)
    cluster.advance(0.5)
    cluster.world.pause(cluster.world.processes[paused], 10.0)
    cluster.advance(12)
    assert cluster.disks(paused)[paused] == "ok"


def test_a_node_whose_event_loop_is_blocked_does_not_count_as_reachable() -> None:
    """The kernel keeps the connections of such a node open, for example while it reads from a dead disk."""
    cluster = Cluster()
    leader, (blocked, _) = cluster.leader(), cluster.followers()

    def unreachable() -> list[str]:
        return [node.info.node_id for node in cluster.status(leader).nodes if not node.reachable]

    cluster.world.pause(cluster.world.processes[blocked], 30.0)
    cluster.until(lambda: unreachable() == [blocked], 20)
    cluster.until(lambda: unreachable() == [], 30)
