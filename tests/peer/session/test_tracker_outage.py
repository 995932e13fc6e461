"""An outage of all trackers: running downloads continue, and new downloads start from the cache, while the tokens are
valid."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from cluster.client.client import TrackerClient
from testkit.files import random_file
from testkit.peers.devices import Device, Devices, fails
from testkit.trackers.in_memory import Trackers, reachable, unreachable
from testkit.waiting import until
from trimaran.reports import Progress, State, Transfer


async def all_gone(trackers: Trackers) -> None:
    for node in trackers.nodes:
        await node.service.stop()
        await node.runner.cleanup()


async def test_a_new_download_starts_from_the_cache(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Reads never reach their own deadline, so only the detection of the outage can end them.
    monkeypatch.setitem(TrackerClient.__init__.__kwdefaults__ or {}, "read_deadline_seconds", 3600.0)
    before, after, small = tmp_path / "before.bin", tmp_path / "after.bin", tmp_path / "small.bin"
    for path, size in ((before, 3 << 20), (after, 3 << 20), (small, 1000)):
        path.write_bytes(os.urandom(size))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(before, "boats")
    await ben.share(small, "boats")  # Ben's peer watches the group, but has not downloaded the other files.
    await ada.share(after, "boats")  # Ben's peer learns of this file from an event.
    for name in ("before.bin", "after.bin"):
        await ben.until_cached(name, seeder=ada)
    await all_gone(devices.trackers)
    # The listing and the first download start before the daemon has detected the outage.
    listing = asyncio.create_task(ben.ls("boats"))
    for path in (before, after):
        report = await ben.get(f"boats/{path.name}", tmp_path / "there")
        assert (tmp_path / "there" / path.name).read_bytes() == path.read_bytes()
        assert report.received_bytes == 3 << 20
    # The cache has only files that exist in the group.
    assert {file.name for file in await listing} == {"before.bin", "after.bin", "small.bin"}


async def test_a_slow_tracker_is_awaited_if_the_cache_cannot_answer(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(random_file(tmp_path / "hull.bin", 1000), "boats")
    # The daemon takes the trackers for unreachable, and they miss its short deadline, as after a slow start.
    agent = ben.internals.engine.agent
    monkeypatch.setattr("peer.tracker.agent.UNREACHABLE_SECONDS_MAX", 0.0)
    ensure_token = agent.ensure_token

    async def get_token_slowly(group: str) -> None:
        await ensure_token(group)
        agent.trackers_unreachable = True

    monkeypatch.setattr(agent, "ensure_token", get_token_slowly)
    assert (await ben.get("boats/hull.bin", tmp_path / "there")).received_bytes == 1000


async def test_whoami_responds_quickly_without_trackers(devices: Devices) -> None:
    ada = await devices.add("ada")
    await all_gone(devices.trackers)
    async with asyncio.timeout(6):  # A starting daemon calls this before it serves.
        assert (await ada.call(lambda client: client.account.whoami())).user == "ada"


async def test_the_cache_survives_a_restart_of_the_peer(devices: Devices, tmp_path: Path) -> None:
    source, small = tmp_path / "hull.bin", tmp_path / "small.bin"
    source.write_bytes(os.urandom(3 << 20))
    small.write_bytes(b"x")
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source, "boats")
    await ben.share(small, "boats")
    await ben.until_cached("hull.bin", seeder=ada)
    await ben.stop()
    await all_gone(devices.trackers)
    await ben.start()
    await ben.get("boats/hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_a_dead_seeder_is_replaced_by_one_from_peer_exchange(devices: Devices, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(12 << 20))
    ada, ben, cho = await devices.add("ada"), await devices.add("ben"), await devices.add("cho")
    await ada.share(source, "boats")
    await ben.get("boats/hull.bin", tmp_path / "bens")
    getting = asyncio.create_task(cho.get("boats/hull.bin", tmp_path / "chos", down_bytes_per_second=3 << 20))
    await row_when(cho, lambda row: row.done_bytes > 0)
    await all_gone(devices.trackers)
    await ada.stop()
    await getting
    assert (tmp_path / "chos/hull.bin").read_bytes() == source.read_bytes()


async def test_a_file_removed_from_its_group_is_removed_from_the_cache(
    devices: Devices, tmp_path: Path
) -> None:
    source, small = tmp_path / "hull.bin", tmp_path / "small.bin"
    source.write_bytes(b"hull")
    small.write_bytes(b"x")
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source, "boats")
    await ben.share(small, "boats")
    await ben.until_cached("hull.bin", seeder=ada)
    reply = await devices.trackers.call(
        "DELETE", "/v1/groups/boats/files/hull.bin", login=devices.owner_login
    )
    assert reply.status == 200
    await ada.share(small, name="later.bin")
    await ben.until_cached("later.bin")
    await all_gone(devices.trackers)
    await ben.until_offline()
    assert {file.name for file in await ben.ls("boats")} == {"small.bin", "later.bin"}


@asynccontextmanager
async def download_without_trackers(devices: Devices, folder: Path) -> AsyncIterator[tuple[Device, Device]]:
    """Yield a seeder and a peer that downloads slowly from it, while no tracker is reachable.

    Afterwards the trackers return, and the download must finish automatically.
    """
    source = folder / "hull.bin"
    source.write_bytes(os.urandom(40 << 20))
    ada, ben = await devices.add("ada", up_bytes_per_second=1 << 20), await devices.add("ben")
    await ada.share(source, "boats")
    getting = asyncio.create_task(ben.get("boats/hull.bin", folder / "there"))
    try:
        await row_when(ben, lambda row: row.done_bytes > 0)
        await unreachable(devices.trackers)
        yield ada, ben
        assert not getting.done()
        await reachable(devices.trackers)
        await ada.limit(upload=0)
        await asyncio.wait_for(getting, 60)
        assert (folder / "there/hull.bin").read_bytes() == source.read_bytes()
    finally:
        getting.cancel()
        await asyncio.gather(getting, return_exceptions=True)


async def row_when(device: Device, holds: Callable[[Transfer], bool]) -> Transfer:
    return (await device.until_transfers(lambda rows: rows and holds(rows[0])))[0]


async def test_a_download_continues_while_the_tokens_are_valid(devices: Devices, tmp_path: Path) -> None:
    async with download_without_trackers(devices, tmp_path) as (_, ben):
        await ben.until_offline()
        (before,) = await ben.transfers.list()
        await row_when(ben, lambda row: row.state is State.DOWNLOADING and row.done_bytes > before.done_bytes)


async def test_a_download_continues_when_a_corrected_clock_makes_its_token_valid_again(
    devices: Devices, tmp_path: Path
) -> None:
    async with download_without_trackers(devices, tmp_path) as (_, ben):
        ben.set_clock_ahead(3600)
        waiting = await row_when(ben, lambda row: row.reason_code == "token-expired")
        ben.set_clock_ahead(0)
        await row_when(
            ben, lambda row: row.state is State.DOWNLOADING and row.done_bytes > waiting.done_bytes
        )


async def test_a_download_waits_while_its_token_cannot_be_renewed(devices: Devices, tmp_path: Path) -> None:
    async with download_without_trackers(devices, tmp_path) as (ada, ben):
        for device in (ada, ben):
            device.set_clock_ahead(3600)
        waiting = await row_when(ben, lambda row: row.reason_code == "token-expired")
        # A new `get` can follow the existing download without a tracker and without a token.
        told: list[Progress] = []
        download = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there", on_progress=told.append))
        await until(lambda: any(progress.state is State.WAITING for progress in told))
        said = {progress.reason_code for progress in told if progress.state is State.WAITING}
        assert said == {"token-expired"}
        assert told[-1].done_bytes == waiting.done_bytes, "it got pieces without a token"
    await download


async def test_a_download_reports_that_the_token_of_its_seeder_expired(
    devices: Devices, tmp_path: Path
) -> None:
    async with download_without_trackers(devices, tmp_path) as (ada, ben):
        seeder = ada.internals.engine
        # This simulates an expired token: the seeder has none, and its connections close.
        seeder.agent.credentials.forget_group("boats")
        for swarm in seeder.swarms:
            seeder.connections.reopen(swarm)
        waiting = await row_when(ben, lambda row: ada.address in row.reason)
        assert "it needs a new token from a tracker" in waiting.reason


async def rejected_shares(device: Device) -> dict[str, str]:
    """Wait until no share is queued. Return the error codes of the rejected ones, by name."""
    rows = await device.until_transfers(lambda rows: "share-pending" not in [row.reason_code for row in rows])
    return {row.name: row.reason_code for row in rows if not row.manifest_id}


async def test_queued_shares_are_published_unless_the_group_has_changed_in_conflict(
    devices: Devices, tmp_path: Path
) -> None:
    for name in ("plan", "new", "withdrawn", "gone", "ada/plan", "keys/.env"):
        (tmp_path / "files" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "files" / name).write_text(name)
    folder = tmp_path / "files"
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ben.share(folder / "plan", "boats")
    await ben.until_cached("plan")
    await ada.stop()  # If she saw the outage, her own share could be queued too.
    await unreachable(devices.trackers)
    await ben.until_offline()

    await fails("secrets", ben.share(folder / "keys", "boats"))
    (folder / "plan").write_text("ben's second plan")
    for name in ("plan", "new", "withdrawn", "gone"):
        assert (await ben.share(folder / name, "boats", replace=True)).is_waiting
    await ben.unshare("boats/withdrawn", force=True)
    (folder / "gone").unlink()
    (folder / "new").write_text("changed meanwhile")
    await ben.stop()
    await reachable(devices.trackers)
    await ada.start()
    adas = await ada.share(folder / "ada/plan", "boats", force=True)
    assert not adas.is_waiting

    await ben.start()
    assert (await rejected_shares(ben)).keys() == {"plan", "gone"}
    listed = {file.name: file for file in await ada.ls("boats")}
    assert listed.keys() == {"plan", "new"}
    assert (listed["plan"].manifest_id, listed["new"].size_bytes) == (
        adas.manifest_id,
        len("changed meanwhile"),
    )
    await ben.share(folder / "plan", "boats", force=True)
    assert await rejected_shares(ben) == {"gone": "no-such-path"}


async def test_a_queued_share_does_not_go_to_another_group_of_the_same_name(
    devices: Devices, tmp_path: Path
) -> None:
    (source := tmp_path / "plan").write_text("for the old group")
    ada = await devices.add("ada")
    await ada.share(random_file(tmp_path / "earlier", 10))
    await ada.until_cached("earlier")
    await unreachable(devices.trackers)
    await ada.until_offline()
    assert (await ada.share(source, "boats")).is_waiting
    await ada.stop()
    await reachable(devices.trackers)
    assert (
        await devices.trackers.call("DELETE", "/v1/groups/boats", login=devices.owner_login)
    ).status == 200
    await devices.trackers.group("boats", devices.owner_login)
    await ada.start()
    assert await rejected_shares(ada) == {"plan": "group-replaced"}
    assert not await ada.ls("boats")
