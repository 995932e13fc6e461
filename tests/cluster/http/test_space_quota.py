"""No account can grow the trackers' state beyond the space quota, or use it all up."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from cluster.client.idempotency import new_idempotency_key
from testkit.trackers.in_memory import PASSWORD, Reply, Trackers, file_body, manifest_id, running
from testkit.waiting import until

QUOTA_BYTES = 600_000
LONG = "😀" + "x" * 240


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    async with running(tmp_path, nodes=3, changes={"state_bytes_max": QUOTA_BYTES}) as started:
        yield started


async def publish(trackers: Trackers, session: str, group: str, name: str, **options: Any) -> Reply:
    path = f"/v1/groups/{group}/files/{name}"
    return await trackers.call("PUT", path, body=file_body(), session=session, **options)


async def fill(trackers: Trackers, session: str, group: str) -> int:
    """Publish through all nodes until the quota rejects a file, and return the number of published files."""
    for number in range(300):
        reply = await publish(trackers, session, group, f"{LONG}{number}", node=number % 3)
        if reply.status != 200:
            assert (reply.code, reply.json["field"]) == ("over-limit", "state_bytes_max")
            return number
    pytest.fail("the quota was never reached")


async def test_a_leaked_key_is_stopped_while_its_creator_keeps_working(trackers: Trackers) -> None:
    ana = await trackers.user("ana")
    await trackers.group("crew", ana)
    keys = []
    for name in ("leaked", "other"):
        await trackers.access_key("crew", ana, name, name=name, write=True)
        keys.append(await trackers.login_with_key("crew", name, name))
    assert await fill(trackers, keys[0], "crew") > 50
    assert (await publish(trackers, keys[1], "crew", "more")).code == "over-limit"
    assert (await publish(trackers, ana, "crew", "more")).status == 200


async def test_many_accounts_cannot_use_up_the_reserve(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, changes={"state_bytes_max": 4 * QUOTA_BYTES}) as trackers:
        sessions = {f"user{number}": await trackers.user(f"user{number}") for number in range(70)}
        for user, session in sessions.items():
            await trackers.group(user, session)
        for user, session in sessions.items():
            assert await fill(trackers, session, user) > 0
        reply = await trackers.call("POST", "/v1/users", body={"user": "more", "password": PASSWORD})
        assert reply.code == "over-limit"


async def test_a_full_cluster_serves_logins_retries_and_removals(trackers: Trackers) -> None:
    """In a quota this small, one file exceeds an allowance several times, so many accounts can fill it."""
    sessions = {f"user{number}": await trackers.user(f"user{number}") for number in range(40)}
    for user, session in sessions.items():
        await trackers.group(user, session)
    ana, key = await trackers.user("ana"), new_idempotency_key()
    await trackers.group("crew", ana, {"user1": sessions["user1"]})
    assert (await publish(trackers, ana, "crew", "first", key=key)).status == 200
    for user, session in sessions.items():
        await fill(trackers, session, user)
    assert (await publish(trackers, ana, "crew", "second")).code == "over-limit"
    assert trackers[0].machine.state.estimated_bytes() < QUOTA_BYTES * 1.02

    await trackers.peer("laptop", await trackers.login("ana"))
    assert (await publish(trackers, ana, "crew", "first", key=key)).status == 200
    assert (await trackers.call("DELETE", "/v1/groups/crew/members/user1", session=ana)).status == 200
    assert (await trackers.call("DELETE", "/v1/groups/user0", session=sessions["user0"])).status == 200
    await until(lambda: not trackers[0].machine.state.deleted_groups)
    assert (await publish(trackers, sessions["user1"], "user1", "again")).status == 200


async def test_swarm_entries_count_and_their_peers_stay_online(trackers: Trackers) -> None:
    mal, names = await trackers.user("mal"), [f"{LONG}{number}" for number in range(20)]
    await trackers.group("own", mal)
    for name in names:
        await publish(trackers, mal, "own", name)
    updates = [
        {"group": "own", "name": name, "manifest_id": manifest_id("a"), "complete": True} for name in names
    ]
    for number in range(30):
        peer = await trackers.peer(str(number), mal)
        assert (await trackers.announce(peer, mal, updates=updates)).status == 200
    state = trackers[0].machine.state
    assert len(state.leases) == 30
    assert QUOTA_BYTES / 2 < state.estimated_bytes() < QUOTA_BYTES
