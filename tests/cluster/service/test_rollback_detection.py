"""A tracker rejects a device that has seen a lost revision, or begins an era. Nothing else raises that alarm."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest

from cluster.api.logins import Login
from cluster.api.positions import POSITION_HEADER, Position
from cluster.api.types import WatchMessage
from cluster.client.client import TrackerClient
from cluster.client.errors import Unavailable
from testkit.tls import ca_file
from testkit.trackers.in_memory import Reply, Trackers, running
from testkit.waiting import until


async def whoami(trackers: Trackers, login: Login, position: str, node: int = 0) -> Reply:
    headers = {POSITION_HEADER: position}
    return await trackers.call("GET", "/v1/logins/current", login=login, headers=headers, node=node)


async def latest_position(trackers: Trackers, login: Login) -> str:
    return (await whoami(trackers, login, "")).headers[POSITION_HEADER]


async def lose_a_group(trackers: Trackers, login: Login, *, home_of: str = "") -> str:
    """Create a group and roll the trackers back. Return a position from the lost time."""
    snapshot = trackers.snapshot()
    await trackers.group("boats", login)
    position = await latest_position(trackers, login)
    trackers.roll_back(snapshot, home_of=home_of)
    return position


def era_revision(trackers: Trackers) -> int:
    return trackers[0].machine.state.timelines.era_revision


async def test_a_homes_tracker_begins_one_era_however_often_the_proof_is_sent(tmp_path: Path) -> None:
    async with running(tmp_path) as trackers:
        ana = await trackers.user("ana")
        proof = await lose_a_group(trackers, ana, home_of="ana")
        replies = await asyncio.gather(*(whoami(trackers, ana, proof) for _ in range(3)))
        assert all(reply.json["unconfirmed_rollback_at"] for reply in replies)
        assert sum(timeline.start_id == 0 for timeline in trackers[0].machine.state.timelines.listed) == 1

        era = era_revision(trackers)
        assert (await trackers.call("GET", "/v1/cluster/access")).json["entries"][-1] == "user:ana"
        assert (await trackers.call("PUT", "/v1/cluster/access")).status == 200
        assert (await whoami(trackers, ana, proof)).json["unconfirmed_rollback_at"] is None
        assert era_revision(trackers) == era


async def test_a_device_whose_login_was_lost_still_proves_the_rollback(tmp_path: Path) -> None:
    async with running(tmp_path) as trackers:
        await trackers.user("ana")
        snapshot = trackers.snapshot()
        ben = await trackers.user("ben")
        proof = await latest_position(trackers, ben)
        trackers.roll_back(snapshot, home_of="ana")
        reply = await whoami(trackers, ben, proof)
        assert reply.code == "unauthenticated"
        assert POSITION_HEADER not in reply.headers
        assert era_revision(trackers)


async def test_a_member_cannot_force_an_era(tmp_path: Path) -> None:
    async with running(tmp_path) as trackers:
        mal = await trackers.user("mal")
        trackers.roll_back(trackers.snapshot(), home_of="ana")  # This is a restart, which loses nothing.
        genuine = Position.parse(await latest_position(trackers, mal))
        assert genuine is not None
        for revision in (genuine.timeline - 1, genuine.revision + 1_000):
            assert (
                await whoami(trackers, mal, str(genuine._replace(revision=revision)))
            ).code == "rolled-back"
        for text in ("nonsense", "9" * 400, str(genuine)):
            assert (await whoami(trackers, mal, text)).status == 200
        assert not era_revision(trackers)


async def test_a_lagging_follower_raises_no_alarm(tmp_path: Path) -> None:
    async with running(tmp_path, nodes=3, changes={"read_seconds": 30.0}) as trackers:
        ana, follower = await trackers.user("ana"), trackers[1].consensus
        follower.lagging = True
        await trackers.group("boats", ana)
        asking = asyncio.create_task(whoami(trackers, ana, await latest_position(trackers, ana), node=1))
        await until(lambda: follower._barriers or asking.done())
        follower.lagging = False
        follower.catch_up()
        assert (await asking).status == 200


@pytest.mark.parametrize(("nodes", "home_of"), [(1, ""), (3, "ana")])
async def test_other_clusters_reject_the_device_until_they_are_restored(
    tmp_path: Path, nodes: int, home_of: str
) -> None:
    async with running(tmp_path, nodes) as trackers:
        ana = await trackers.user("ana")
        async with TrackerClient([node.url for node in trackers.nodes], ca=ca_file(), login=ana) as client:
            snapshot = trackers.snapshot()
            await client.create_group("boats")
            trackers.roll_back(snapshot, home_of=home_of)
            with pytest.raises(Unavailable) as raised:
                await client.create_group("hulls")
            assert raised.value.code == "rolled-back"
            assert "tracker restore" in raised.value.hint
            assert not era_revision(trackers)

            trackers.restore(trackers.snapshot())
            assert (await client.list_own_groups()).groups == []


async def test_an_event_advances_the_position_like_a_response(tmp_path: Path) -> None:
    async with running(tmp_path) as trackers:
        ana = await trackers.user("ana")
        async with (
            TrackerClient([trackers[0].url], ca=ca_file(), login=ana) as client,
            aclosing(client.watch(["/groups"], trackers[0].machine.revision)) as stream,  # type: ignore[type-var]
        ):
            await anext(stream)
            await trackers.group("boats", ana)
            event = await anext(item async for item in stream if isinstance(item, WatchMessage))
            assert client.position.revision >= event.revision


class LostRemoval:
    """A home's tracker that has lost the removal of Cy from the group `boats`, and Ben's proof of it."""

    def __init__(self, trackers: Trackers) -> None:
        self._trackers = trackers

    async def prepare(self) -> None:
        trackers = self._trackers
        self.ana, self.ben, self.cy = [await trackers.user(name) for name in ("ana", "ben", "cy")]
        await trackers.group("boats", self.ana)
        await trackers.group("other", self.ana)  # In a closed cluster, this lets Cy ask to join again.
        await trackers.call("POST", "/v1/groups/other/join-requests", login=self.cy)
        await trackers.member("other", "cy", "accept", self.ana)
        await self.admit("ben", self.ben)
        await self.admit("cy", self.cy)
        self.snapshot = trackers.snapshot()
        await self.remove_cy()
        listed = await trackers.call("GET", "/v1/groups/boats/revocations", login=self.ben)
        (self.proof,), self.position = listed.json["removals"], listed.headers[POSITION_HEADER]
        trackers.roll_back(self.snapshot, home_of="ana")

    async def admit(self, user: str, login: Login) -> None:
        assert (
            await self._trackers.call("POST", "/v1/groups/boats/join-requests", login=login)
        ).status == 200
        await self._trackers.member("boats", user, "accept", self.ana)

    async def remove_cy(self) -> None:
        assert (
            await self._trackers.call("DELETE", "/v1/groups/boats/members/cy", login=self.ana)
        ).status == 200

    async def members_after_presenting(self, **forged: object) -> list[str]:
        reply = await self._trackers.call(
            "POST",
            "/v1/groups/boats/removals",
            body={"removals": [self.proof | forged]},
            login=self.ben,
            headers={POSITION_HEADER: self.position},
        )
        assert reply.status == 200, reply.body
        return sorted(self._trackers[0].machine.state.human_members("boats"))


@pytest.fixture
async def lost(tmp_path: Path) -> AsyncIterator[tuple[Trackers, LostRemoval]]:
    async with running(tmp_path) as trackers:
        removal = LostRemoval(trackers)
        await removal.prepare()
        yield trackers, removal


async def test_only_a_genuine_proof_removes_a_member_and_only_once(
    lost: tuple[Trackers, LostRemoval],
) -> None:
    _, removal = lost
    for forged in ({"user": "ana"}, {"at_ms": 2**50}, {"revision": 1}, {"signature": "é"}):
        assert await removal.members_after_presenting(**forged) == ["ana", "ben", "cy"]
    assert await removal.members_after_presenting() == ["ana", "ben"]
    await removal.admit("cy", removal.cy)
    assert await removal.members_after_presenting() == ["ana", "ben", "cy"]


async def test_a_user_who_was_admitted_again_before_the_proof_arrived_stays(
    lost: tuple[Trackers, LostRemoval],
) -> None:
    _, removal = lost
    await removal.remove_cy()
    await removal.admit("cy", removal.cy)
    assert await removal.members_after_presenting() == ["ana", "ben", "cy"]


async def test_a_proof_does_not_override_an_operators_restore(lost: tuple[Trackers, LostRemoval]) -> None:
    trackers, removal = lost
    trackers.restore(removal.snapshot)
    assert await removal.members_after_presenting() == ["ana", "ben", "cy"]
