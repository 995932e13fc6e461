"""Proposals share log entries, reads share probe rounds, and neither waits for a heartbeat."""

import random

from lone_node import LoneNode

from chaos_tests.simulation.cluster.world import World
from chaos_tests.simulation.corrections import Corrections
from chaos_tests.simulation.scenarios import LARGE
from chaos_tests.simulation.state_machine import encode_command
from cluster.consensus import Applied, ProposalOutcome
from cluster.raft.entries import decode_batches
from cluster.raft.messages import Probe, ProbeAck


def put(number: int) -> bytes:
    return encode_command(("put", f"r{number}", "k", "v"))


def test_proposals_during_a_sync_share_the_next_entry() -> None:
    node = LoneNode()
    node.lead()
    node.acknowledge("n2", node.core.state.last_index)
    node.advance()
    before = node.core.state.last_index
    first = node.propose(put(0))
    node.advance(0.0)
    assert node.core.state.last_index == before + 1, "the first proposal is appended immediately"
    assert node.core.state.journal.synced_index == before, "the sync is in progress"
    others = [node.propose(put(number)) for number in range(1, 51)]
    node.advance(0.0)
    assert node.core.state.last_index == before + 1, "later proposals are queued"
    node.advance(0.1)
    assert node.core.state.last_index == before + 2
    ((_, _, commands),) = decode_batches(node.core.state.journal[-1][0])
    assert commands == [put(number) for number in range(1, 51)]
    node.acknowledge("n2", before + 2)
    node.advance(0.1)
    assert [type(ends[0]) for ends in (first, *others)] == [Applied] * 51


def test_waiting_reads_share_one_round_and_write_nothing() -> None:
    node = LoneNode()
    term = node.lead()
    for _ in range(15):
        node.acknowledge("n2", node.core.state.last_index)
        node.advance(0.2)  # Wait until the journal is sealed.
    last, written, steps = node.core.state.last_index, node.core.state.journal.last_lsn, node.disk.steps
    node.sent.clear()
    done: list[bool] = []
    for _ in range(100):
        node.core.barrier(node.runtime.now() + 1, done.append)
    node.advance(0.0)
    rounds = {probe.round for probe in node.of(Probe)}
    assert len(rounds) == 1
    node.core.barrier(node.runtime.now() + 1, done.append)  # Too late for this round.
    node.receive("n2", ProbeAck(term, rounds.pop(), node.of(Probe)[-1].sent_at))
    assert done == [True] * 100
    node.advance(0.0)
    node.receive("n2", ProbeAck(term, node.of(Probe)[-1].round, node.of(Probe)[-1].sent_at))
    assert done == [True] * 101
    assert (node.core.state.last_index, node.core.state.journal.last_lsn) == (last, written)
    assert node.disk.steps == steps, "nothing was written"


def test_writes_and_reads_do_not_wait_for_a_heartbeat() -> None:
    """Latency is 0.2 to 4 ms, a sync takes 2 ms on average, and heartbeats are 100 ms apart."""
    world = World(1, "sharing", Corrections(), 3, dict(LARGE))
    world.faults_over = True  # Stops the background clients.
    rng = random.Random(1)
    while (leader := world.leader()) is None or leader.core is None or not leader.core.state.is_acting_leader:
        assert world.clock.now < 10.0
        world.clock.run_until(world.clock.now + 0.1)
    took: dict[str, list[float]] = {"write": [], "read": []}
    for number in range(60):
        for kind in took:
            process = rng.choice(list(world.processes.values()))
            core, runtime = process.core, process.runtime
            assert core is not None and runtime is not None
            world.clock.run_until(world.clock.now + rng.uniform(0.0, 0.1))
            ended: list[ProposalOutcome | bool] = []
            deadline = runtime.now() + 2.0
            if kind == "write":
                process.deliver(lambda core=core, due=deadline: core.submit(put(number), due, ended.append))  # type: ignore[misc]  # noqa: B023
            else:
                process.deliver(lambda core=core, due=deadline: core.barrier(due, ended.append))  # type: ignore[misc]  # noqa: B023
            began = world.clock.now
            while not ended:
                assert world.clock.now < began + 2.0
                world.clock.run_until(world.clock.now + 0.001)
            took[kind].append(world.clock.now - began)
    for kind, seconds in took.items():
        assert sorted(seconds)[30] < 0.02, kind
        assert max(seconds) < 0.06, kind
