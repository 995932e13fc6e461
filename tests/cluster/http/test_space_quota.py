"""No account can grow the trackers' state beyond the space quota, or use it all up."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from cluster.api.logins import Login
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.client.idempotency import new_idempotency_key
from state_machine import commands as c
from testkit.invites import device_invite, new_device
from testkit.logins import peer_id, peer_of
from testkit.tls import ca_file
from testkit.trackers.in_memory import PASSWORD, Reply, Trackers, file_body, manifest_id, running
from testkit.waiting import until

QUOTA_BYTES = 600_000
LONG = "😀" + "x" * 240


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    async with running(tmp_path, nodes=3, changes={"state_bytes_max": QUOTA_BYTES}) as started:
        yield started


async def publish(trackers: Trackers, login: Login, group: str, name: str, **options: Any) -> Reply:
    path = f"/v1/groups/{group}/files/{name}"
    return await trackers.call("PUT", path, body=file_body(), login=login, **options)


async def fill(trackers: Trackers, login: Login, group: str, prefix: str = "") -> int:
    """Publish through all nodes until the quota rejects a file, and return the number of published files."""
    for number in range(300):
        reply = await publish(trackers, login, group, f"{prefix}{LONG}{number}", node=number % 3)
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
    assert await fill(trackers, keys[0], "crew") > 30
    assert (await publish(trackers, keys[1], "crew", "more")).code == "over-limit"
    assert trackers[0].machine.state.estimated_bytes() < QUOTA_BYTES * 0.53
    assert await fill(trackers, ana, "crew", prefix="ana") > 5
    ben = await trackers.user("ben")
    await trackers.group("own", ben)
    assert await fill(trackers, ben, "own") > 2


async def test_an_owner_keeps_its_allowance_when_others_lower_the_threshold(trackers: Trackers) -> None:
    sessions = {user: await trackers.user(user) for user in ("ana", "mal", "eve")}
    for user, login in sessions.items():
        await trackers.group(user, login)
    for number in range(35):
        assert (await publish(trackers, sessions["ana"], "ana", f"{LONG}{number}")).status == 200
    for user in ("mal", "eve"):
        await fill(trackers, sessions[user], user)
    assert (await publish(trackers, sessions["ana"], "ana", "more")).status == 200


async def test_many_accounts_cannot_use_up_the_reserve(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, changes={"state_bytes_max": 4 * QUOTA_BYTES}) as trackers:
        sessions = {f"user{number}": await trackers.user(f"user{number}") for number in range(70)}
        for user, login in sessions.items():
            await trackers.group(user, login)
        for user, login in sessions.items():
            assert await fill(trackers, login, user) > 0
        reply = await trackers.call("POST", "/v1/users", body={"user": "more", "password": PASSWORD})
        assert reply.code == "over-limit"


async def test_a_full_cluster_serves_logins_retries_and_removals(trackers: Trackers) -> None:
    """In a quota this small, one file exceeds an allowance several times, so many accounts can fill it."""
    sessions = {f"user{number}": await trackers.user(f"user{number}") for number in range(40)}
    for user, login in sessions.items():
        await trackers.group(user, login)
    ana, key = await trackers.user("ana"), new_idempotency_key()
    await trackers.group("crew", ana, {"user1": sessions["user1"]})
    assert (await publish(trackers, ana, "crew", "first", key=key)).status == 200
    for user, login in sessions.items():
        await fill(trackers, login, user)
    assert (await publish(trackers, ana, "crew", "second")).code == "over-limit"
    assert trackers[0].machine.state.estimated_bytes() < QUOTA_BYTES * 1.02

    await trackers.login("ana")
    assert (await publish(trackers, ana, "crew", "first", key=key)).status == 200
    assert (await trackers.call("DELETE", "/v1/groups/crew/members/user1", login=ana)).status == 200
    for user in sessions.keys() - {"user1"}:
        assert (await trackers.call("DELETE", f"/v1/groups/{user}", login=sessions[user])).status == 200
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
    for _ in range(30):
        device = await trackers.login("mal")
        assert (await trackers.announce(peer_of(device), device, updates=updates)).status == 200
    state = trackers[0].machine.state
    assert len(state.leases) == 30
    assert QUOTA_BYTES / 2 < state.estimated_bytes() < QUOTA_BYTES


async def test_a_rename_cannot_inflate_a_large_swarm_beyond_the_allowance(trackers: Trackers) -> None:
    mal = await trackers.user("mal")
    await trackers.group("own", mal)
    await publish(trackers, mal, "own", "a")
    update = {"group": "own", "name": "a", "manifest_id": manifest_id("a"), "complete": True}
    for _ in range(90):
        device = await trackers.login("mal")
        await trackers.announce(peer_of(device), device, updates=[update])
    async with TrackerClient([trackers[0].url], ca=ca_file(), login=mal) as client:
        with pytest.raises(TrackerError, match="no space"):
            await client.rename_file("own", "a", LONG)
        with pytest.raises(TrackerError) as outsider:
            await client.with_login(await trackers.user("eve")).rename_file("own", "a", LONG)
        assert outsider.value.code == "denied"
        await client.rename_file("own", "a", "b")


async def test_one_announcement_cannot_exceed_the_owners_part(trackers: Trackers) -> None:
    mal = await trackers.user("mal")
    peer = peer_of(mal)
    await trackers.group("own", mal)
    update = {"group": "own", "manifest_id": manifest_id("a"), "complete": True}
    updates = [update | {"name": f"{LONG}{number}"} for number in range(await fill(trackers, mal, "own"))]
    assert (await trackers.announce(peer, mal, updates=updates)).status == 200
    assert trackers[0].machine.state.estimated_bytes() < QUOTA_BYTES * 0.55


async def test_adding_and_removing_devices_does_not_renew_the_allowance(trackers: Trackers) -> None:
    mal, service = await trackers.user("mal"), trackers[0].service
    laptop, now_ms, secret_hash = peer_of(mal), service.wall_ms(), "1" * 64
    await trackers.group("own", mal)
    await fill(trackers, mal, "own")
    for _ in range(20):
        for caller, command in (
            ("mal", device_invite(laptop, secret_hash, now_ms + 1000, False, "mal", now_ms)),
            ("", c.RedeemDeviceInvite("mal", secret_hash, new_device("new"), now_ms, now_ms)),
            ("mal", c.RemovePeer(peer_id("new"), "mal", now_ms, now_ms)),
        ):
            await service.write_idempotent(command, caller=caller)
    assert (await publish(trackers, mal, "own", "more")).code == "over-limit"
