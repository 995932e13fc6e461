"""Verifies the access matrix. Each case tests one action against all kinds of access, with the peers in one state.

The suite runs each action in one state. `make campaign NAME=revocation` runs each in all states.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import aiohttp
import pytest
from access_kinds import KINDS, Probe, is_served
from access_table import ACTIONS, STATES, TABLE, markdown
from access_world import FILE, GROUP, WAIT_SECONDS, ServingPeer, World, is_accepted

from cluster.api import types as t
from peer.home.identity import load_sign_in
from state_machine import commands as c
from testkit.logins import log_in
from testkit.peers.piece_requester import PieceRequester
from testkit.peers.processes import PASSWORD
from testkit.unsynced import without_fsync
from testkit.waiting import until
from trimaran_cli.client import CommandClient
from trimaran_cli.commands.status import status_rows
from trimaran_cli.common_options import CommonOptions

ALL = list(itertools.product(ACTIONS, STATES))
SAMPLE = list(zip(ACTIONS, itertools.cycle(("off", "signed out", "off", "running", "running"))))
# A tracker denies access at once. Peers enforce these kinds, so a running peer must first receive the event.
ENFORCED_BY_PEERS = {"token", "key's token", "serving", "public link"}
# These wait for an event even on a peer that has just started.
EVENT_DRIVEN = {"web UI token", "relay connection"}


@pytest.fixture(autouse=True)
def no_fsync() -> Iterator[None]:
    with without_fsync():
        yield


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    async with AsyncExitStack() as stack:
        world = World(tmp_path, stack)
        await world.start()
        yield world


async def expect(probes: dict[str, Probe], denied: set[str], when: str, *, at_once: bool = False) -> None:
    """Wait until exactly these kinds are denied. With `at_once`, peers must deny the very first request."""

    async def is_right(kind: str) -> bool:
        deadline = asyncio.get_running_loop().time() + WAIT_SECONDS
        while (works := await probes[kind]()) is not (kind not in denied):
            is_too_late = works and kind not in (
                EVENT_DRIVEN if at_once else EVENT_DRIVEN | ENFORCED_BY_PEERS
            )
            if is_too_late or asyncio.get_running_loop().time() > deadline:
                return False
            await asyncio.sleep(0.1)
        return True

    for kinds, fault in ((sorted(denied), "not denied"), (sorted(probes.keys() - denied), "not working")):
        results = await asyncio.gather(*map(is_right, kinds))
        wrong = [kind for kind, right in zip(kinds, results, strict=True) if not right]
        assert not wrong, f"{fault} {when}: {wrong}"


@pytest.mark.parametrize(("act", "state"), ALL if os.environ.get("TRIMARAN_FULL") else SAMPLE)
async def test_an_action_revokes_exactly_what_the_matrix_says(
    world: World, monkeypatch: pytest.MonkeyPatch, act: str, state: str
) -> None:
    # The tracker stays up. A peer that took a slow response for an outage would serve by its stale permissions.
    monkeypatch.setattr("peer.tracker.agent.SILENCE_SECONDS_MAX", 300)
    ended = {kind for kind, row in TABLE.items() if {act, state} & set(row.ends)}
    paused = {kind for kind, row in TABLE.items() if {act, state} & set(row.pauses)}
    probes = {kind: await KINDS[kind](world) for kind in TABLE}
    await expect(probes, set(), "at first")

    for peer in world.peers:
        if state == "off":
            await peer.stop()
        elif state == "signed out":
            await world.client_of(peer).log_out()
            await world.laptop.renew(GROUP)  # Signing out revokes all of a user's tokens.
    await world.act(act)
    if state == "off":
        for peer in reversed(world.peers):
            shutil.copytree(peer.home, peer.home.with_suffix(".unconfirmed"))
            await peer.start()
    await expect(probes, ended | paused, "after the action", at_once=state == "off")

    # Restore the stale homes, as if the peers had been offline until the action was undone.
    if state == "off":
        for peer in world.peers:
            await peer.stop()
            shutil.rmtree(peer.home)
            peer.home.with_suffix(".unconfirmed").rename(peer.home)
    await world.undo(act)
    for peer in world.peers:
        is_signed_in = await is_accepted(world.client_of(peer).whoami())
        if state == "off":
            await peer.start()
        if not is_signed_in:
            await peer.login(peer.password)
    await world.ana.share(world.folder / FILE, "boats")  # A recreated group needs the file again.
    await expect(probes, ended, "after the action was undone", at_once=True)


def test_the_documentation_includes_the_matrix() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/permissions.md").read_text(encoding="utf-8")
    assert f"\n\n{markdown()}\n\n" in page, "paste the output of: python tests/access/access_table.py"
    assert KINDS.keys() == TABLE.keys()
    assert {cause for row in TABLE.values() for cause in row.ends + row.pauses} == {*ACTIONS, *STATES[1:]}


async def test_a_disabled_users_peer_aborts_its_running_transfers(world: World) -> None:
    ben = world.ben
    link = await ben.links.create(f"{GROUP}/{FILE}", valid_seconds=3600)
    await ben.limit(upload=1024)
    member = PieceRequester(ben.address, world.file.manifest_id, 1, lambda: world.cho.token, world.cho.tls())
    world.stack.push_async_callback(member.stop)
    async with world.http.get(link.url) as download:
        await until(lambda: member.bytes, WAIT_SECONDS)
        await world.act("disable")
        with pytest.raises(aiohttp.ClientError):
            await asyncio.wait_for(download.read(), WAIT_SECONDS)
    await until(lambda: member.cut and member.rejected, WAIT_SECONDS)


async def test_a_signed_out_peer_serves_nothing_after_starting_without_trackers(world: World) -> None:
    probes = {kind: await KINDS[kind](world) for kind in ("token", "serving", "public link")}
    await expect(probes, set(), "at first")
    await world.client_of(world.ben).log_out()
    await world.laptop.renew(GROUP)
    await expect(probes, {"serving", "public link"}, "after the sign-out")
    await until(lambda: (sign_in := load_sign_in(world.ben.home)) and sign_in.is_rejected, WAIT_SECONDS)
    for peer in world.peers:
        await peer.stop()
    await world.tracker.aclose()
    for peer in world.peers:
        await peer.start()
    options = CommonOptions(home=str(world.ben.home), trackers=world.url, ca=str(world.ca))
    with CommandClient(options) as client:
        status = await asyncio.to_thread(client.status)
        assert not status.signed_in
        rows = dict(await asyncio.to_thread(status_rows, status, client))
        assert "trimaran login" in rows["User"] or "TRIMARAN_KEY" in rows["User"]
    await expect(probes, {"serving", "public link"}, "without trackers", at_once=True)


async def test_a_peer_that_starts_with_the_new_ca_serves_members_of_the_old_one(world: World) -> None:
    await world.act("CA rotation")
    await world.ben.call(lambda client: client.trackers())  # This replaces the home's copy of the CA.
    await world.ben.stop()
    await world.ben.start()
    await expect({"serving": await KINDS["serving"](world)}, set(), "after the start")


async def test_without_trackers_public_links_last_half_an_hour_and_tokens_their_lifetime(
    world: World,
) -> None:
    probes = {kind: await KINDS[kind](world) for kind in ("token", "serving", "public link")}
    await expect(probes, set(), "at first")
    await world.tracker.aclose()

    async def works_after(minutes: int) -> set[str]:
        for peer in world.peers:
            peer.set_clock_ahead(minutes * 60)
        return {kind for kind, probe in probes.items() if await probe()}

    assert await works_after(20) == probes.keys()
    assert await works_after(31) == {"token", "serving"}
    assert await works_after(71 * 60) == {"token", "serving"}
    assert await works_after(72 * 60 + 1) == set()


async def test_only_peers_listed_as_unconfirmed_of_a_kick_serve_the_member_without_trackers(
    world: World,
) -> None:
    """Ben's peer is offline during the kick. Ana's peer learns of the kick, and must remember it across a restart."""
    probes = {peer.user: partial(is_served, world, peer, world.cho) for peer in world.peers}
    assert [await probe() for probe in probes.values()] == [True, True]
    await world.ben.stop()
    # Cho's existing token is still valid for three days.
    await world.owner.send(c.UpdateGroupSettings(GROUP, token_lifetime_seconds=60))
    await world.owner.send(c.RemoveMember(GROUP, "cho"))

    async def is_named(peer: ServingPeer) -> bool:
        response = await world.owner.list_unconfirmed_peers(GROUP, "cho")
        assert datetime.fromisoformat(response.until or "") > datetime.now(UTC) + timedelta(days=3)
        return peer.peer_id in [unconfirmed.peer_id for unconfirmed in response.peers]

    async def has_ana_confirmed() -> bool:
        return not await is_named(world.ana)

    await until(has_ana_confirmed, WAIT_SECONDS)
    assert await is_named(world.ben)
    await world.tracker.aclose()
    await world.ana.stop()
    for peer in world.peers:
        await peer.start()
    assert {user: await probe() for user, probe in probes.items()} == {"ana": False, "ben": True}


async def test_removing_a_device_lists_the_peers_that_are_unconfirmed_of_it(world: World) -> None:
    phone = await log_in(world.anonymous, "cho", PASSWORD)
    await world.ben.stop()
    await phone.send(t.RemovePeer(world.cho.peer_id))

    async def named() -> set[str]:
        return {peer.peer_id for peer in (await phone.list_unconfirmed_peers(GROUP, "cho")).peers}

    async def has_ana_confirmed() -> bool:
        return world.ana.peer_id not in await named()

    await until(has_ana_confirmed, WAIT_SECONDS)
    assert world.ben.peer_id in await named()
    assert not await is_accepted(phone.list_unconfirmed_peers(GROUP, "ben"))
