"""A seeder whose tracker is cut off from the leader, but keeps sending heartbeats, as under the timers for homes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import aiohttp
import pytest

from cluster.client.client import TrackerClient
from state_machine import commands as c
from testkit.files import random_file
from testkit.peers.devices import GROUP, Device, Devices
from testkit.peers.piece_requester import PieceRequester
from testkit.peers.raw_member import RawMember, raw_member
from testkit.tls import ca_file
from testkit.trackers.in_memory import Node, unreachable
from testkit.waiting import until
from trimaran.reports import SharedFile

pytestmark = pytest.mark.parametrize("devices", [3], indirect=True)


async def seeder_in_a_home(devices: Devices, tmp_path: Path) -> tuple[Device, SharedFile, RawMember, Node]:
    """Return Ada's device, her file, another member, and the follower that her device prefers."""
    leader, other, own = devices.trackers.nodes
    for node in devices.trackers.nodes:
        node.service.addresses = [node.url]  # Only a node in a home tracks its addresses.
        node.service.use_home_timers(True)
    ada = await devices.add("ada", trackers=(own.url, leader.url, other.url))
    shared = await ada.share(random_file(tmp_path / "hull.bin", 1 << 20))
    await devices.register("dan")
    return ada, shared, await raw_member(devices, "dan"), own


async def remove_dan(devices: Devices, *, cut_off: Node) -> None:
    """Commit the removal without one node, which applies nothing until the end of the test."""
    cut_off.consensus.lagging = True
    devices.cleanup.callback(cut_off.consensus.catch_up)
    devices.cleanup.callback(setattr, cut_off.consensus, "lagging", False)
    async with TrackerClient([devices.trackers[0].url], ca=ca_file(), login=devices.owner_login) as owner:
        await owner.send(c.RemoveMember(GROUP, "dan"))


async def test_an_upload_to_a_removed_member_stops(devices: Devices, tmp_path: Path) -> None:
    ada, shared, dan, own = await seeder_in_a_home(devices, tmp_path)
    await ada.limit(upload=2_000)  # The first piece lasts for the whole test.
    requester = PieceRequester(
        ada.address, shared.manifest_id, shared.pieces, lambda: dan.token, dan.tls, peer_id=ada.peer_id
    )
    devices.cleanup.push_async_callback(requester.stop)
    await until(lambda: requester.bytes)
    await remove_dan(devices, cut_off=own)
    await until(lambda: requester.cut and requester.rejected)


async def test_an_idle_seeder_sends_nothing_to_a_removed_member(devices: Devices, tmp_path: Path) -> None:
    ada, shared, dan, own = await seeder_in_a_home(devices, tmp_path)
    await remove_dan(devices, cut_off=own)
    with pytest.raises(aiohttp.ClientConnectionError):  # The upload is aborted before its headers.
        await dan.is_served(ada, shared.manifest_id)
    assert not await dan.is_served(ada, shared.manifest_id)


async def test_uploads_continue_without_any_tracker(devices: Devices, tmp_path: Path) -> None:
    ada, shared, dan, _ = await seeder_in_a_home(devices, tmp_path)
    await unreachable(devices.trackers)
    assert await dan.is_served(ada, shared.manifest_id)


async def test_only_uploads_cause_checks(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.tracker.watch_check.INTERVAL_SECONDS", 0.01)
    ada, shared, dan, own = await seeder_in_a_home(devices, tmp_path)
    barriers, read_barrier = [], own.consensus.read_barrier

    async def count(*, deadline_seconds: float) -> None:
        barriers.append(deadline_seconds)
        await read_barrier(deadline_seconds=deadline_seconds)

    async def is_quiet() -> bool:
        barriers.clear()
        await asyncio.sleep(0.2)
        return not barriers

    monkeypatch.setattr(own.consensus, "read_barrier", count)
    await until(is_quiet)
    assert await dan.is_served(ada, shared.manifest_id)
    assert barriers
    await until(is_quiet)
