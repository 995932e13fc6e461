"""Rights, the watch, failover and quarantine, with real trackers behind proxies and real peers.

`make campaign NAME=revocation` runs the long form.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import pytest
import pytest_asyncio
from liar import Liar

from chaos_tests.revocation import GROUP, SOURCE, Setup, running_setup, trial
from cluster.api.types import WatchMessage
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.manifest import Manifest
from peer.settings import PeerSettings
from testkit.peers.devices import Device
from testkit.peers.processes import PASSWORD
from testkit.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
WITNESSES = 3


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def setup(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Setup]:
    async with running_setup(1, tmp_path_factory.mktemp("rig"), file_bytes=16 << 20, upload="4M") as made:
        yield made


@pytest.mark.parametrize(("way", "fault"), [("kick", ""), ("kick", "paused"), ("remove file", "")])
async def test_a_right_ends_when_it_is_withdrawn(setup: Setup, way: str, fault: str) -> None:
    seen = await trial(setup, 1, way, fault)
    assert seen.refused, seen  # `make campaign NAME=revocation` judges how soon
    if way == "kick":
        assert seen.witness_bytes, "the other member lost its transfer"


async def collect(client: TrackerClient, since: int, upto: int) -> list[tuple[int, Any]]:
    """What one watch says of the group from a revision to another."""
    heard: list[tuple[int, Any]] = []
    async with aclosing(client.watch([f"/groups/{GROUP}"], since)) as news:
        async for item in news:
            if isinstance(item, WatchMessage):
                heard.append((item.revision, [(event.type, event.path) for event in item.events]))
                if item.revision >= upto:
                    return heard
    raise AssertionError("the watch ended")


async def test_the_watch_goes_on_through_the_leaders_death(setup: Setup) -> None:
    """Ordered, unique, without a gap: what the product's follower heard while leaders died is, to the message, what
    each node tells afterwards of the same revisions."""
    owner = await setup.owner()
    since = (await owner.list_revocations(GROUP)).revision
    applicant = TrackerClient(setup.cluster.direct_urls(), ca=setup.ca)
    await applicant.register("applicant", PASSWORD)
    applicant = applicant.as_session((await applicant.login("applicant", PASSWORD)).session)
    last = asyncio.get_running_loop().create_future()
    heard: list[tuple[int, Any]] = []

    async def follow() -> None:
        async with aclosing(owner.watch([f"/groups/{GROUP}"], since)) as news:
            async for item in news:
                if isinstance(item, WatchMessage):
                    heard.append((item.revision, [(event.type, event.path) for event in item.events]))
                if heard and last.done() and heard[-1][0] >= last.result():
                    return

    async def change() -> int:
        done = await applicant.request_join(GROUP)
        done = await applicant.withdraw_request(GROUP)
        return done.revision

    following = asyncio.create_task(follow())
    try:
        revision = 0
        for round_number in range(2):
            for _ in range(4):
                revision = await change()
            if round_number < 1:
                leader = await setup.cluster.leader()
                assert leader is not None
                killing = asyncio.create_task(setup.cluster.kill(leader))
                for _ in range(4):
                    revision = await change()
                await killing
                await setup.cluster.start(leader)
        last.set_result(revision)
        await asyncio.wait_for(following, 30)
        revisions = [number for number, _ in heard]
        assert revisions == sorted(set(revisions))
        await setup.heal()
        for node in setup.cluster.nodes.values():
            async with TrackerClient([setup.cluster.direct_url(node.node_id)], ca=setup.ca) as alone:
                session = (await alone.login(setup.seeder.name, PASSWORD)).session
                told = await asyncio.wait_for(collect(alone.as_session(session), since, revision), 20)
            assert told == [each for each in heard if each[0] <= revision], node.node_id
            # Resumed in the middle, on any node: the rest and nothing else.
            middle = revisions[len(revisions) // 2]
            async with TrackerClient([setup.cluster.direct_url(node.node_id)], ca=setup.ca) as alone:
                rest = await asyncio.wait_for(collect(alone.as_session(session), middle, revision), 20)
            assert rest == [each for each in told if each[0] > middle]
    finally:
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)
        await applicant.close()


@pytest.mark.parametrize("fault", ["killed", "paused"])
async def test_a_client_moves_on_when_its_node_dies(setup: Setup, fault: str) -> None:
    leader = await setup.cluster.leader()
    preferred = next(node for node in setup.cluster.node_ids if node != leader)
    first = setup.cluster.direct_url(preferred)
    client = TrackerClient([first, *setup.cluster.direct_urls(preferred)], ca=setup.ca)
    try:
        client = client.as_session((await client.login(setup.seeder.name, PASSWORD)).session)
        await client.list_files(GROUP)
        await setup.hurt(preferred, fault)
        for _ in range(5):
            await client.list_files(GROUP)
    finally:
        await client.close()
        await setup.heal()


async def test_one_liar_cannot_quarantine_and_several_members_can(setup: Setup) -> None:
    manifest_id, pieces = await setup.share(GROUP)
    owner = await setup.owner()
    liar_member = await setup.member(GROUP)
    # A member that reports an honest peer, as often as it likes, under one name.
    for _ in range(6):
        await liar_member.trackers.report_peer(GROUP, SOURCE, manifest_id, setup.seeder.peer_id, "bad_piece")
    assert not (await owner.list_quarantine(GROUP)).peers
    # A peer that lies to members, who notice and report each for himself.
    kept = setup.seeder.home / "manifests" / manifest_id
    manifest = Manifest.decode(kept.read_bytes(), manifest_id)
    assert manifest.pieces == pieces
    liar = Liar(liar_member, GROUP, SOURCE, manifest)
    await liar.start()

    async def fall_for_it(number: int) -> None:
        """A member that gets the file, and ends; in this process, which saves the starts of four."""
        name = f"victim-{number}"
        folder = setup.cluster.folder / name
        trackers = tuple(setup.cluster.direct_urls())
        settings = PeerSettings(home=folder / "home", trackers=trackers, ca=setup.ca, listen="127.0.0.1:0")
        async with TrackerClient(trackers, ca=setup.ca) as client:
            await client.register(name, PASSWORD)
            await client.as_session((await client.login(name, PASSWORD)).session).request_join(GROUP)
        await owner.accept_request(GROUP, name)
        victim = Device(settings, name, PASSWORD, machine=name)
        await victim.start()
        try:
            report = await victim.get(f"{GROUP}/{SOURCE}", folder)
        finally:
            await victim.stop()
        assert report.verified
        assert (folder / SOURCE).read_bytes() == setup.source.read_bytes()

    try:
        await asyncio.gather(*(fall_for_it(number) for number in range(WITNESSES)))
        for number in range(WITNESSES, 2 * WITNESSES):  # one may have had every piece from somebody else
            if len(liar.deceived) < WITNESSES:
                await fall_for_it(number)

        async def quarantined() -> bool:
            return {peer.peer_id for peer in (await owner.list_quarantine(GROUP)).peers} == {
                liar_member.peer_id
            }

        await until(quarantined, 10, "the liar is in quarantine")
        with pytest.raises(TrackerError):  # a plain member cannot lift it
            await liar_member.trackers.lift_quarantine(GROUP, liar_member.peer_id)
        await setup.seeder.run("member", "unban", GROUP, liar_member.peer_id)
        assert not (await owner.list_quarantine(GROUP)).peers
    finally:
        await liar.stop()
        with contextlib.suppress(TrackerError):
            await liar_member.trackers.close()
