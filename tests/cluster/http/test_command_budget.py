"""Tests that callers are charged for the rows that their commands read, even with concurrent requests."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cluster.api.logins import Login
from cluster.api.routes import BY_NAME
from state_machine import commands as c
from state_machine.state.rows import Peer, RemovedFile, SwarmEntry, swarm_key
from testkit.logins import peer_id, peer_of
from testkit.trackers.in_memory import Reply, Trackers, running
from testkit.waiting import until

MANIFEST = "a" * 64


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    """Two nodes with a frozen clock.

    Two commands on `f`, which has a large swarm, put a caller deep in debt.
    """
    async with running(tmp_path, 2, changes={"user_rows_per_second": 10}, monotonic=lambda: 0.0) as started:
        started.eve, started.ben = await started.user("eve"), await started.user("ben")
        await started.group("crew", started.eve, {"ben": started.ben})
        for name, user in (("f", "eve"), ("of-ben", "ben")):
            publish = c.PublishVersion("crew", name, "file", 1, 1, 16384, MANIFEST, True, user, 0, 0)
            await started[0].service.write_idempotent(publish)
        for node in (started[0], started[1]):
            state = node.machine.state
            for peer in map(peer_id, map(str, range(1_000))):
                state.peers.put(peer, Peer("offline", (), True, 1, 1))
                state.swarm_entries.put(swarm_key("crew", "f", MANIFEST), peer, SwarmEntry(True))
        yield started


async def rename(trackers: Trackers, name: str, new_name: str, login: Login, node: int = 0) -> Reply:
    path = f"/v1/groups/crew/files/{name}/rename"
    return await trackers.call("POST", path, body={"new_name": new_name}, login=login, node=node)


async def test_debt_applies_on_every_node_but_only_to_that_caller_and_command_type(
    trackers: Trackers,
) -> None:
    assert (await rename(trackers, "f", "g", trackers.eve)).status == 200
    assert (await rename(trackers, "g", "f", trackers.eve)).status == 200
    for node in (0, 1):
        assert (await rename(trackers, "f", "g", trackers.eve, node)).code == "overloaded"
    assert (await rename(trackers, "of-ben", "other", trackers.ben)).status == 200
    kick = await trackers.call("DELETE", "/v1/groups/crew/members/ben", login=trackers.eve)
    assert kick.status == 200


async def test_a_burst_of_rejected_commands_stops_at_the_debt(trackers: Trackers) -> None:
    for node in (trackers[0], trackers[1]):  # A restore scans this list even if it finds nothing.
        state = node.machine.state
        removed = RemovedFile("old", (state.files.get("crew", "f"),), "eve", 0)
        for revision in range(2_000):
            state.removed_files.put("crew", str(revision), removed)
    path = BY_NAME["restore_file"].path.format(group="crew", name="missing")
    replies = await asyncio.gather(
        *(trackers.call("POST", path, body={}, login=trackers.eve) for _ in range(30))
    )
    assert Counter(reply.code for reply in replies) == {"not-found": 2, "overloaded": 28}


async def test_unwritten_announcements_are_charged_but_heartbeats_still_pass(
    trackers: Trackers,
) -> None:
    peer = peer_of(trackers.eve)
    updates = [{"group": "crew", "name": "gone", "manifest_id": MANIFEST, "complete": True}] * 150
    assert (await trackers.announce(peer, trackers.eve)).status == 200
    logged = trackers[0].service.announcer.logged
    replies = await asyncio.gather(
        *(trackers.announce(peer, trackers.eve, updates=updates) for _ in range(10))
    )
    assert "overloaded" in {reply.code for reply in replies}
    assert (await trackers.announce(peer, trackers.eve)).status == 200
    assert trackers[0].service.announcer.logged == logged


async def test_a_queued_command_is_rejected_if_its_login_is_revoked_meanwhile(trackers: Trackers) -> None:
    service, peer = trackers[0].service, peer_of(await trackers.login("ben"))
    async with service.command_budget.wait_for_turn("ben", c.RemovePeer, is_small=False):
        queued = asyncio.create_task(trackers.call("DELETE", f"/v1/peers/{peer}", login=trackers.ben))
        await until(lambda: any(queue._waiters for queue in service.command_budget._queues.values()))
        await service.write_idempotent(c.ChangePassword("ben", "new hash", 0))
    assert (await queued).status == 401
    assert peer in service.machine.state.peers


async def test_small_publishes_of_one_caller_share_log_entries(trackers: Trackers) -> None:
    body = {"kind": "file", "size_bytes": 1, "pieces": 1, "piece_bytes": 16384, "manifest_id": MANIFEST}
    route, before = BY_NAME["publish_version"], len(trackers.cluster.log)
    paths = [route.path.format(group="crew", name=f"n{number}") for number in range(30)]
    replies = await asyncio.gather(
        *(trackers.call(route.method, path, body=body, login=trackers.eve) for path in paths)
    )
    assert {reply.status for reply in replies} == {200}
    assert len(trackers.cluster.log) - before < len(paths)
