"""Contract tests for the `Consensus` interface, run against both the in-memory fake and real Raft nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from cluster.consensus import Applied, BarrierError, Consensus, NodeInfo, Rejected, RejectionReason, Unknown
from cluster.node.certificates.authority import ClusterAuthority
from cluster.raft.node import open_node
from cluster.raft.settings import RaftSettings
from state_machine import codec, outcomes
from state_machine.commands import CreateGroup, RegisterUser
from state_machine.errors import Code
from state_machine.machine import StateMachine
from testkit.network.ports import free_ports
from testkit.state_digest import state_digest
from testkit.trackers.memory_consensus import MemoryCluster
from testkit.trackers.node_credentials import Credentials
from testkit.trackers.steady_clock import steady_raft_clocks
from testkit.waiting import until

DEADLINE = 30.0


@dataclass
class Cluster:
    nodes: list[Consensus]
    machines: list[StateMachine]
    isolate: Callable[[], Awaitable[None]]  # Leaves the first node without a quorum.
    leadership: list[list[bool]]

    @property
    def leader(self) -> int:
        return next(number for number, node in enumerate(self.nodes) if node.is_leader())


def _raft_nodes(folder: Path, machines: list[StateMachine]) -> list[Consensus]:
    authority = ClusterAuthority.make("contract")
    keys = [Credentials(folder, authority, f"n{number}", f"keys{number}") for number in (1, 2, 3)]
    infos = tuple(
        NodeInfo(f"n{number}", f"127.0.0.1:{port}", f"https://127.0.0.1:{number}", own.fingerprint)
        for number, port, own in zip((1, 2, 3), free_ports(3), keys, strict=True)
    )
    return [
        open_node(
            RaftSettings(node=info, cluster_id="contract", founders=infos),
            machine,
            data_dir=folder / info.node_id,
            server_tls=own.server(),
            client_tls=own.client(),
        )
        for info, machine, own in zip(infos, machines, keys, strict=True)
    ]


@pytest.fixture(autouse=True)
def no_spontaneous_elections() -> Iterator[None]:
    with steady_raft_clocks():
        yield


@pytest.fixture(params=["memory", "raft"])
async def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Cluster]:
    machines = [StateMachine() for _ in range(3)]
    nodes: list[Consensus]
    if request.param == "memory":
        memory = MemoryCluster()
        nodes = [memory.add(f"n{number + 1}", machine) for number, machine in enumerate(machines)]

        async def isolate() -> None:
            memory.nodes["n1"].cut_off = True
    else:
        nodes = _raft_nodes(tmp_path, machines)

        async def isolate() -> None:
            await asyncio.gather(nodes[1].stop(), nodes[2].stop())

    leadership: list[list[bool]] = [[] for _ in nodes]
    for node, changes in zip(nodes, leadership, strict=True):
        node.on_leadership(changes.append)
    for node in nodes:
        await node.start()
    try:
        await until(lambda: any(node.is_leader() for node in nodes))
        await until(lambda: all(node.status().leader for node in nodes))
        yield Cluster(nodes, machines, isolate, leadership)
    finally:
        await asyncio.gather(*(node.stop() for node in nodes))


def user(name: str) -> bytes:
    return codec.encode(RegisterUser(name, "hash", 0))


async def test_an_applied_proposal_returns_the_state_machine_result(cluster: Cluster) -> None:
    for number, node in enumerate(cluster.nodes):
        outcome = await node.propose(user(f"u{number}"), deadline_seconds=DEADLINE)
        assert isinstance(outcome, Applied)
        assert isinstance(outcome.result, outcomes.Applied)
        assert outcome.result.value == {"user": f"u{number}"}
        assert f"u{number}" in cluster.machines[number].state.users, "the proposing node has applied it"


async def test_denied_and_malformed_commands_are_applied_with_an_error_result(cluster: Cluster) -> None:
    for command, code in (
        (codec.encode(CreateGroup("g", "nobody", 0)), Code.DENIED),
        (b"\xc1 nonsense", Code.INVALID),
    ):
        outcome = await cluster.nodes[0].propose(command, deadline_seconds=DEADLINE)
        assert isinstance(outcome, Applied)
        assert isinstance(outcome.result, outcomes.RuleRejection)
        assert outcome.result.describe().code is code


async def test_concurrent_proposals_get_their_own_results(cluster: Cluster) -> None:
    async def propose_one(number: int) -> None:
        node = cluster.nodes[number % 3]
        outcome = await node.propose(user(f"u{number}"), deadline_seconds=DEADLINE)
        assert isinstance(outcome, Applied)
        assert outcome.result.value == {"user": f"u{number}"}

    await asyncio.gather(*(propose_one(number) for number in range(300)))
    for node in cluster.nodes:
        await node.read_barrier(deadline_seconds=DEADLINE)
    assert len({state_digest(machine) for machine in cluster.machines}) == 1
    assert cluster.machines[0].revision == 300


async def test_a_read_barrier_sees_writes_acknowledged_by_any_node(cluster: Cluster) -> None:
    for number in range(30):
        writer, reader = number % 3, (number + 1) % 3
        outcome = await cluster.nodes[writer].propose(user(f"u{number}"), deadline_seconds=DEADLINE)
        assert isinstance(outcome, Applied)
        await cluster.nodes[reader].read_barrier(deadline_seconds=DEADLINE)
        assert f"u{number}" in cluster.machines[reader].state.users


async def test_all_nodes_agree_on_one_leader(cluster: Cluster) -> None:
    leader = cluster.leader
    assert [node.is_leader() for node in cluster.nodes].count(True) == 1
    assert cluster.nodes[leader].node_id == f"n{leader + 1}"
    for node in cluster.nodes:
        status = node.status()
        assert status.leader == f"n{leader + 1}"
        assert status.quorum
        assert sorted(seen.info.node_id for seen in status.nodes) == ["n1", "n2", "n3"]
        await until(lambda: node.quorum_age_seconds() < 0.5)  # noqa: B023
    assert cluster.leadership[leader][-1:] == [True]


async def test_calls_fail_instead_of_hanging_without_a_quorum(cluster: Cluster) -> None:
    await cluster.isolate()
    for _ in range(3):
        async with asyncio.timeout(DEADLINE):
            outcome = await cluster.nodes[0].propose(user("lost"), deadline_seconds=1.0)
            assert isinstance(outcome, Rejected | Unknown)
            with pytest.raises(BarrierError):
                await cluster.nodes[0].read_barrier(deadline_seconds=1.0)
    await until(lambda: cluster.nodes[0].quorum_age_seconds() > 0.5)
    await until(lambda: not cluster.nodes[0].is_leader())
    assert not cluster.nodes[0].status().quorum


async def test_a_stopped_node_rejects_proposals(cluster: Cluster) -> None:
    await cluster.nodes[0].stop()
    outcome = await cluster.nodes[0].propose(user("late"), deadline_seconds=1.0)
    assert isinstance(outcome, Rejected)
    assert outcome.rejection is RejectionReason.STOPPING
