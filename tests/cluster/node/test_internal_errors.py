"""Real tracker processes with a bug injected into a state machine rule."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from prometheus_client.parser import text_string_to_metric_families

from cluster.api.types import Metrics
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.node.data_folder import ClusterIdentity
from cluster.node.recovery.saved_state import read_node
from cluster.raft.recovery.stopped_folder import read_folder
from cluster.raft.storage.journal_format import Identity
from state_machine.commands import CreateGroup
from state_machine.machine import RULES, StateMachine
from testkit.logins import log_in
from testkit.state_digest import state_digest
from testkit.trackers.faulty_rule import FAULTY, plant_bug
from testkit.trackers.processes import PROGRAM, Tracker, Trackers
from testkit.waiting import until

PASSWORD = "correct horse battery"


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    cluster = Trackers(tmp_path)
    try:
        yield cluster
    finally:
        await cluster.close()


async def start_with_bugs(trackers: Trackers, bugs: dict[str, str]) -> None:
    for node_id, bug in bugs.items():
        trackers.nodes[node_id].program = (*FAULTY, *PROGRAM[1:])
        trackers.nodes[node_id].start({"FAULTY_RULE": bug})
    await trackers.start()
    await trackers.client().register("ana", PASSWORD)


async def signed_in(trackers: Trackers, node_id: str) -> TrackerClient:
    client = trackers.client(node_id)
    return await log_in(client, "ana", PASSWORD)


async def metric(trackers: Trackers, node_id: str, name: str) -> float:
    async with trackers.client(node_id, operator=True) as client:
        text = await client.send_to(trackers.nodes[node_id].url, Metrics())
    families = text_string_to_metric_families(text.decode())
    return next(sample.value for family in families for sample in family.samples if sample.name == name)


def errors_in_snapshot(node: Tracker) -> int:
    machine, folder = StateMachine(), node.config.folder
    with TemporaryDirectory() as copy, suppress(FileNotFoundError):
        for path in folder.raft.glob("*.snap"):
            shutil.copy(path, copy)
        read_folder(Path(copy), Identity(node.node_id, ClusterIdentity.load(folder).cluster_id), machine)
    return machine.internal_errors[0]


async def test_a_node_that_fails_alone_reloads_the_state_of_the_majority(trackers: Trackers) -> None:
    """Each node has a bug of its own, so the test can fail first a follower and then the leader."""
    await start_with_bugs(trackers, {node_id: f"KeyError:{node_id}" for node_id in trackers.nodes})
    leader = await trackers.leader()
    follower, reporter = (node_id for node_id in trackers.nodes if node_id != leader)
    client = await signed_in(trackers, reporter)
    for failing in (follower, leader):
        await client.create_group(f"{failing}-group")

        async def has_diverged(node_id: str = failing) -> bool:
            return await metric(trackers, node_id, "trimaran_state_divergences_total") == 1

        await until(has_diverged, 60, f"{failing} notices")
        await trackers.until_ready(failing)
        assert await metric(trackers, failing, "trimaran_apply_errors_total") == 1
        repaired = await signed_in(trackers, failing)
        assert (await repaired.show_group(f"{failing}-group")).owner == "ana"

    await client.create_group("last")
    for node_id in trackers.nodes:  # A linearizable read shows that the node has applied everything.
        await (await signed_in(trackers, node_id)).show_group("last")
    assert await metric(trackers, reporter, "trimaran_state_divergences_total") == 0
    assert all(node.is_alive for node in trackers.nodes.values())
    trackers.kill()
    states = [read_node(node.folder).machine for node in trackers.nodes.values()]
    assert len({state_digest(machine) for machine in states}) == 1
    assert len(states[0].state.groups) == 3


async def test_a_command_that_fails_everywhere_stays_failed_after_an_upgrade(trackers: Trackers) -> None:
    await start_with_bugs(trackers, dict.fromkeys(trackers.nodes, "AssertionError:bad"))
    client = await signed_in(trackers, "n1")
    with pytest.raises(TrackerError, match="internal error"):
        await client.create_group("bad")
    await client.create_group("good")
    failures = await metric(trackers, "n1", "trimaran_apply_errors_total")
    assert 1 <= failures <= len(trackers.nodes)
    for node in trackers.nodes.values():
        await until(
            lambda node=node: errors_in_snapshot(node) == failures, 60, "a snapshot after the failures"
        )

    trackers.kill()
    for node in trackers.nodes.values():
        node.program = PROGRAM
    await trackers.start()
    for node_id in trackers.nodes:
        groups = (await (await signed_in(trackers, node_id)).list_groups()).groups
        assert [group.name for group in groups] == ["good"]


async def test_offline_recovery_skips_a_command_that_stops_every_node(
    trackers: Trackers, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start_with_bugs(trackers, dict.fromkeys(trackers.nodes, "MemoryError:huge"))
    client = await signed_in(trackers, await trackers.leader())
    await client.create_group("before")
    with pytest.raises(TrackerError):
        await client.with_timeout(1.0).create_group("huge")
    # The leader stops first, but that may be another node by now.
    await until(lambda: not all(node.is_alive for node in trackers.nodes.values()), 60, "a node stops")
    stopped = next(node for node in trackers.nodes.values() if not node.is_alive)
    assert "tracker restore" in stopped.log.read_text()

    monkeypatch.setitem(RULES, CreateGroup, RULES[CreateGroup])  # Restores the rule after the test.
    plant_bug("MemoryError", "huge")
    saved = read_node(stopped.folder)
    assert [name for name, _ in saved.machine.state.groups.items()] == ["before"]
    assert "CreateGroup" in saved.damage
