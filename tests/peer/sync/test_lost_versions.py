"""Versions that the history leaves behind: lost in a restore of the trackers, or skipped while their author was away."""

from __future__ import annotations

import asyncio
import errno
import socket
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from cluster.client.client import TrackerClient
from cluster.client.errors import HistoryGone
from peer.download.downloads import Downloads
from peer.manifest import FileEntry, Manifest
from peer.sync.publish.sender import VersionSender
from peer.sync.state.live_copy import LiveCopy
from state_machine import limits
from state_machine.state.idempotency_cache import IdempotencyCache
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.peers.fake_seeder import fake_seeder
from testkit.peers.manifests import decode_manifest
from testkit.peers.synced_notes import SHARE, directory_of, edit, start_syncing, until_current
from testkit.waiting import eventually, until
from trimaran.chunks import blake3_digest
from trimaran.reports import SyncFolder, SyncState

pytestmark = pytest.mark.slow


@pytest.fixture
async def ana(devices: Devices) -> Device:
    """The owner, who has published the first version of a two-way folder."""
    device = await devices.add("ana")
    await device.sync.add(SHARE, write(directory_of(device), plan="monday", budget="100"))
    await until_current(device)
    return device


# --- an absent author ---------------------------------------------------------------------------


@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.ci_cases("False")
async def test_the_group_continues_without_the_last_editor(
    devices: Devices, ana: Device, is_frozen: bool
) -> None:
    ben = await start_syncing(devices, "ben")
    await ben.stop()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        if is_frozen:
            await ana.restart(advertise=(f"https://127.0.0.1:{silent.getsockname()[1]}",))
        await edit(ana, plan="tuesday", results="ana's")
        if not is_frozen:
            await ana.stop()
        await ben.start()
        cat = await devices.add("cat")
        await cat.sync.add(SHARE, directory_of(cat))
        await arrives(directory_of(cat) / "plan", "monday")
        report = await ben.until_sync(lambda report: report.reason_code == "no-peers")
        assert "ana" in report.reason
        if is_frozen:
            await ana.stop()
        write(directory_of(ben), budget=None, results="ben's")
        await arrives(directory_of(cat) / "results", "ben's")

    await ana.start(advertise=())
    await until_current(ana, ben, cat)
    files = {path.partition("-")[0]: content for path, content in read(directory_of(cat)).items()}
    assert files == {"plan": b"tuesday", "results": b"ana's", "results.conflict": b"ben's"}


async def skip_head(ben: Device) -> None:
    """Start a device, and have it publish an edit while the head is unavailable."""
    await ben.start()
    write(directory_of(ben), budget="2000")
    await eventually(lambda: ben.log(SHARE), lambda versions: versions[-1].shared_by == "ben")


async def test_nobody_waits_for_a_conflict_copy_that_its_author_has_overwritten(
    devices: Devices, ana: Device
) -> None:
    ben = await start_syncing(devices, "ben", allow_mass_deletion=True)
    await ben.stop()
    await edit(ana, plan="ana's")
    await ana.stop()
    await ben.start(history_bytes=1 << 20)
    write(directory_of(ben), plan="too large for a snapshot" * 50_000)
    await eventually(lambda: ben.log(SHARE), lambda versions: versions[-1].seeders and len(versions) == 3)
    await ben.stop()
    write(directory_of(ben), plan="ben's")
    await ana.start()
    await ben.start()
    await until_current(ana, ben)
    assert sorted(read(directory_of(ana)).values()) == [b"100", b"ana's", b"ben's"]


async def test_a_conflict_copy_survives_if_its_author_has_only_moved_the_file(
    devices: Devices, ana: Device
) -> None:
    ben, cat = await start_syncing(devices, "ben"), await start_syncing(devices, "cat")
    await ben.stop()
    await cat.stop()
    await edit(ana, budget="3000")
    await ana.stop()
    await skip_head(ben)
    await cat.start()
    await arrives(directory_of(cat) / "budget", "2000")
    await ben.stop()
    await ana.start()
    await until_current(ana, cat)
    (directory_of(ben) / "budget").rename(directory_of(ben) / "costs")
    await ben.start(timings=fast(unavailable_seconds=30))
    await until_current(ana, ben)
    files = read(directory_of(ben))
    assert sorted(files.values()) == [b"2000", b"3000", b"monday"]
    assert files["costs"] == b"3000"


async def test_a_member_can_give_up_a_file_whose_only_device_is_lost(devices: Devices, ana: Device) -> None:
    ben = await start_syncing(devices, "ben", exclude=["results"])
    await edit(ana, results="only on this device", plan="tuesday")
    await arrives(directory_of(ben) / "plan", "tuesday")
    await ana.stop()
    await ben.sync.add(SHARE, directory_of(ben), reset=["exclude"])
    await ben.until_sync(lambda report: report.sync_state is SyncState.WAITING and report.missing)
    await fails("not-found", ben.rm(f"{SHARE}/typo"))
    await ben.rm(f"{SHARE}/results")
    await until_current(ben)
    assert sorted(read(directory_of(ben))) == ["budget", "plan"]


async def test_a_withdrawn_version_is_not_merged(devices: Devices, ana: Device) -> None:
    ben, server = await start_syncing(devices, "ben"), await start_syncing(devices, "server", mode="mirror")
    await devices.promote("ben")
    await ben.stop()
    await edit(ana, leak="a mistake")
    await until_current(ana, server)
    await ana.stop()
    await server.stop()
    await skip_head(ben)
    await ben.rm(f"{SHARE}@2")
    await ana.start()
    await server.start()
    await until_current(ana, ben, server)
    assert read(directory_of(ana)) == {"plan": b"monday", "budget": b"2000"}


async def publish_without_recording(device: Device, **files: str) -> None:
    """Change files, and stop the device as soon as the trackers have accepted its version."""
    has_response = asyncio.Event()

    async def hang(*_arguments: Any, **_options: Any) -> None:
        has_response.set()
        await asyncio.Event().wait()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(VersionSender, "record_version", hang)
        write(directory_of(device), files)
        await until(has_response.is_set)
        await device.stop()


async def test_an_unrecorded_version_keeps_the_files_of_its_withdrawn_parent(
    devices: Devices, ana: Device
) -> None:
    ben = await start_syncing(devices, "ben")
    await devices.promote("ben")
    await ben.stop()
    await publish_without_recording(ana, agenda="new")
    await skip_head(ben)
    await ben.rm(f"{SHARE}@1")
    await ben.sync.pause(SHARE)  # This leaves the merge to Ana.
    await ana.start()
    await arrives(directory_of(ana) / "budget", "2000")
    await ben.stop()
    assert read(directory_of(await start_syncing(devices, "cy"))) == read(directory_of(ana))


@pytest.mark.parametrize("retry", ["is answered", "is too old", "has another name"])
@pytest.mark.ci_cases("has another name")
async def test_a_version_that_is_withdrawn_before_its_author_has_recorded_it_stays_withdrawn(
    devices: Devices, ana: Device, monkeypatch: pytest.MonkeyPatch, retry: str
) -> None:
    ben = await start_syncing(devices, "ben")
    await devices.promote("ben")
    await ben.stop()
    await publish_without_recording(ana, leak="a mistake")
    await skip_head(ben)
    await ben.rm(f"{SHARE}@2")
    if retry == "is too old":
        evicted_at_ms = time.time() * 1000
        monkeypatch.setattr(IdempotencyCache, "find", lambda *_: None)
        monkeypatch.setattr(IdempotencyCache, "is_too_old", lambda _, __, at_ms: at_ms <= evicted_at_ms)
    elif retry == "has another name":
        await ben.mv(SHARE, "minutes")
    await ana.start()
    if retry != "is answered":
        report = await ana.until_sync(lambda report: report.reason_code == "maybe-withdrawn")
        target = report.reason.split()[-2]
        await ana.sync.add(target)
        await fails("maybe-withdrawn", ana.share(directory_of(ana), "boats"))
        if retry == "is too old":
            await fails("maybe-withdrawn", ana.get(SHARE, directory_of(ana).parent))
        write(directory_of(ana), leak=None)
        await ana.sync.remove(target)
        await ana.sync.add(f"boats/{(await ana.ls('boats'))[0].name}", directory_of(ana))
    await until_current(ana, ben)
    assert read(directory_of(ben)) == {"plan": b"monday", "budget": b"2000"}


async def test_a_publish_does_not_revive_a_base_that_is_withdrawn_meanwhile(
    devices: Devices, ana: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben = await start_syncing(devices, "ben", allow_mass_deletion=True)
    await ana.stop()
    await edit(ben, budget=None)
    await ben.stop()
    publish, requests = TrackerClient.publish_file, []

    async def withdraw_first(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(TrackerClient, "publish_file", publish)
        await ana.rm(f"{SHARE}@1")
        try:
            return await publish(*arguments, **options)
        finally:
            requests.append(arguments)

    monkeypatch.setattr(TrackerClient, "publish_file", withdraw_first)
    write(directory_of(ana), results="new")
    await ana.start()
    await until(lambda: bool(requests))
    assert [version.version for version in await ana.log(SHARE)] == [2]
    await ben.start()
    await arrives(directory_of(ben) / "results", "new")


async def test_a_withdrawal_spares_the_files_that_the_next_version_has(devices: Devices, ana: Device) -> None:
    ben = await start_syncing(devices, "ben", exclude=["results"])
    await devices.promote("ben")
    await edit(ana, results="only on this device", plan="tuesday")
    await arrives(directory_of(ben) / "plan", "tuesday")
    await ana.stop()
    await edit(ben, plan="monday")
    await ben.rm(f"{SHARE}@2")
    await ana.start()
    await eventually(lambda: ana.log(SHARE), lambda versions: versions[-1].seeders == 1)


async def test_a_withdrawal_spares_a_manifest_that_was_listed_again_before_it(
    devices: Devices, ana: Device
) -> None:
    ben = await devices.add("ben")
    await devices.promote("ben")
    await edit(ana, results="only on this device")
    manifest_id = (await ana.log(SHARE))[-1].manifest_id
    encoded = await devices.request_manifest(ana, manifest_id)
    assert encoded is not None
    await ana.stop()
    async with fake_seeder(devices, "cat") as cat:
        await cat.publish("notes", Manifest.of("folder", []))
        await cat.publish("notes", decode_manifest(manifest_id, encoded))
        await cat.leave()
    await ben.rm(f"{SHARE}@2")
    await ana.start()
    await ben.sync.add(SHARE, directory_of(ben))
    await arrives(directory_of(ben) / "results", "only on this device")


async def test_a_withdrawal_spares_the_files_that_an_earlier_merge_has(devices: Devices, ana: Device) -> None:
    ben = await start_syncing(devices, "ben", exclude=["results"])
    await devices.promote("ben")
    await ben.stop()
    await edit(ana, results="only on this device")
    await ana.sync.pause(SHARE)
    await ana.stop()
    await skip_head(ben)
    await ana.start()
    await eventually(lambda: ben.log(SHARE), lambda versions: len(versions) == 4)
    await ana.stop()
    await ben.rm(f"{SHARE}@2")
    await ana.start()
    await ana.sync.resume(SHARE)
    await eventually(lambda: ana.log(SHARE), lambda versions: versions[-1].seeders == 1)


async def test_a_withdrawn_base_stays_until_its_absent_successor_arrives(
    devices: Devices, ana: Device
) -> None:
    ben, cat = await start_syncing(devices, "ben", exclude=["results"]), await start_syncing(devices, "cat")
    await devices.promote("ben")
    await cat.stop()
    await edit(ana, results="only on this device", plan="tuesday")
    await arrives(directory_of(ben) / "plan", "tuesday")
    await ana.stop()
    await edit(ben, plan="monday")
    await ben.rm(f"{SHARE}@2")
    await ben.stop()
    await cat.start()
    write(directory_of(cat), budget="2000")
    await eventually(lambda: cat.log(SHARE), lambda versions: versions[-1].shared_by == "cat")
    await ana.start()
    await ana.history(SHARE)  # This fetches the manifest of Cat's version, which she could then merge.
    await ana.until_sync(lambda report: "ben" in report.reason)
    assert (directory_of(ana) / "results").exists()
    await ana.stop()
    await ben.start()
    await arrives(directory_of(ben) / "budget", "2000")
    await ana.start(timings=fast(unavailable_seconds=30))
    await arrives(directory_of(cat) / "results", "only on this device")


async def test_the_successor_of_a_withdrawn_base_is_requested_again_when_a_later_version_arrives(
    devices: Devices, ana: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben = await start_syncing(devices, "ben", exclude=["results"])
    await devices.promote("ben")
    await edit(ana, results="only on this device", budget="200")
    await arrives(directory_of(ben) / "budget", "200")
    await ana.stop()
    await edit(ben, budget="300")
    await ben.rm(f"{SHARE}@2")
    await edit(ben, budget="400")
    offer_manifest, attempts, has_stalled = Downloads.offer_manifest, {3: 0, 4: 0}, asyncio.Event()

    async def fail_once_and_then_stall_the_successor(
        downloads: Downloads, request: Any, version: Any, quota: int
    ) -> None:
        attempts[version.version] += 1
        if attempts[version.version] == 1:
            raise OSError(errno.EIO, "I/O error")
        if version.version == 3 and not has_stalled.is_set():
            has_stalled.set()
            await asyncio.Event().wait()
        await has_stalled.wait()
        await offer_manifest(downloads, request, version, quota)

    with monkeypatch.context() as patch:
        patch.setattr(Downloads, "offer_manifest", fail_once_and_then_stall_the_successor)
        await ana.start(timings=fast(unavailable_seconds=30, rescan_seconds=0.5))
        await arrives(directory_of(ana) / "budget", "400")
    await arrives(directory_of(await start_syncing(devices, "cy")) / "results", "only on this device")


async def test_a_folder_is_not_up_to_date_between_two_attempts_to_merge(
    devices: Devices, ana: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben = await start_syncing(devices, "ben")
    await ben.stop()
    await edit(ana, results="new")
    await ana.stop()
    await skip_head(ben)
    monkeypatch.setattr(VersionSender, "try_send_version", send := AsyncMock(return_value=None))
    await ben.sync.pause(SHARE)
    await ana.start()
    await until(lambda: send.called)
    attempts = send.call_count
    report = await ana.until_sync(
        lambda report: report.sync_state is SyncState.UP_TO_DATE or send.call_count > attempts + 2
    )
    assert report.sync_state is not SyncState.UP_TO_DATE


@pytest.mark.parametrize("why", ["seen", "withdrawn"])
async def test_a_restore_undoes_a_version_that_was_seen_or_withdrawn(
    devices: Devices, ana: Device, why: str
) -> None:
    ben = await start_syncing(devices, "ben")
    await devices.promote("ben")
    if why == "withdrawn":
        await ben.stop()
    await edit(ana, plan="a mistake")
    if why == "seen":
        await until_current(ana, ben)
    await ana.stop()
    if why == "withdrawn":
        await ben.start()
    await ben.restore(f"{SHARE}@1")
    if why == "withdrawn":
        await ben.rm(f"{SHARE}@2")
    await ana.start()
    await arrives(directory_of(ana) / "plan", "monday")
    await until_current(ana, ben)
    assert (await ben.log(SHARE))[-1].version == 3


async def test_skipped_changes_are_published_again_only_once(devices: Devices, ana: Device) -> None:
    ben, cat = await start_syncing(devices, "ben"), await start_syncing(devices, "cat")
    await ben.stop()
    await edit(ana, results="new")
    await until_current(ana, cat)
    await ana.stop()
    await cat.stop()
    await skip_head(ben)
    await ana.start()
    await arrives(directory_of(ben) / "results", "new")
    await until_current(ana, ben)
    await edit(ben, results=None)

    await cat.start()
    await until_current(ana, ben, cat)
    assert read(directory_of(cat)) == {"plan": b"monday", "budget": b"2000"}


async def test_a_version_is_merged_although_its_author_does_not_sync(devices: Devices, ana: Device) -> None:
    ben = await start_syncing(devices, "ben")
    await ben.stop()
    await ana.sync.remove(SHARE)
    await ana.share(write(directory_of(ana), results="new"), replace=True)
    await ana.stop()
    await skip_head(ben)
    await ana.start()
    await until_current(ben)
    assert read(directory_of(ben)) == {"plan": b"monday", "budget": b"2000", "results": b"new"}


# --- a restore of the trackers ------------------------------------------------------------------


async def lose_two_versions(devices: Devices, ana: Device, ben: Device, *others: Device) -> None:
    """Restore the trackers to the first version. Ben has the second, and the others have the third. All are stopped."""
    snapshot = devices.trackers.snapshot()
    await edit(ana, plan="tuesday", draft="draft")
    await until_current(ana, ben)
    await ben.stop()
    await edit(ana, plan="wednesday", draft=None)
    await until_current(ana, *others)
    for device in (ana, *others):
        await device.stop()
    devices.trackers.restore(snapshot)


async def test_a_lost_version_that_could_not_be_recorded_does_not_conflict_with_its_author(
    devices: Devices, ana: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben = await start_syncing(devices, "ben")
    await ana.restart(timings=fast(rescan_seconds=1))
    snapshot = devices.trackers.snapshot()
    with monkeypatch.context() as patch:
        full = OSError(errno.ENOSPC, "No space left on device")
        patch.setattr(ana.internals.engine.store.index, "confirm_snapshots", Mock(side_effect=full))
        write(directory_of(ana), plan="tuesday", budget=None)
        await until(lambda: not (directory_of(ben) / "budget").exists())
        write(directory_of(ana), plan="wednesday")
        devices.trackers.restore(snapshot)
        await eventually(lambda: ana.log(SHARE), lambda versions: versions[-1].shared_by == "ben")
    await until_current(ana, ben)
    assert read(directory_of(ben)) == {"plan": b"wednesday"}


async def test_a_share_is_served_although_its_author_learns_of_the_restore_only_afterwards(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    watch, has_published = TrackerClient.watch, asyncio.Event()

    async def report_restore_late(*arguments: Any, **options: Any) -> AsyncIterator[object]:
        try:
            async for message in watch(*arguments, **options):
                yield message
        except HistoryGone:
            await has_published.wait()
            raise

    monkeypatch.setattr(TrackerClient, "watch", report_restore_late)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "earlier", plan="monday"), "boats")
    devices.trackers.restore(devices.trackers.snapshot())
    await ana.share(write(directory_of(ana), plan="tuesday"), "boats")
    has_published.set()
    await ben.sync.add(SHARE, directory_of(ben))
    await arrives(directory_of(ben) / "plan", "tuesday")


async def test_a_version_whose_response_arrives_after_a_restore_is_lost_and_not_withdrawn(
    devices: Devices, ana: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben = await start_syncing(devices, "ben")
    await ben.stop()
    snapshot, publish, has_responded = (
        devices.trackers.snapshot(),
        TrackerClient.publish_file,
        asyncio.Event(),
    )
    (live,) = ana.internals.engine.sync.copies

    async def respond_after_restore(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(TrackerClient, "publish_file", publish)
        with monkeypatch.context() as patch:
            # Otherwise Ana would hold the version as soon as its event arrives.
            patch.setattr("peer.sync.reconciler.missing_versions", lambda _: [])
            response = await publish(*arguments, **options)
            devices.trackers.restore(snapshot)
            await until(lambda: live.view.era and live.view.history(live.copy.share_id))
        has_responded.set()
        return response

    monkeypatch.setattr(TrackerClient, "publish_file", respond_after_restore)
    write(directory_of(ana), plan="tuesday")
    await until(has_responded.is_set)
    await ben.start()
    await arrives(directory_of(ben) / "plan", "tuesday")


async def test_a_mirror_is_not_rolled_back_by_a_device_that_republishes_older_work(
    devices: Devices, ana: Device, tmp_path: Path
) -> None:
    log = tmp_path / "deployed"
    ben = await start_syncing(devices, "ben")
    command = f'cat "$TRIMARAN_EVENT_PATH/plan" > {log}.new && echo "$(cat {log}.new)" >> {log}'
    server = await start_syncing(devices, "server", mode="mirror", command=command)
    await lose_two_versions(devices, ana, ben, server)
    await ben.start()
    await eventually(lambda: ben.log(SHARE), lambda versions: len(versions) == 2)
    await server.start()
    report = await server.until_sync(lambda report: report.sync_state in ("blocked", "partial", "up-to-date"))
    assert report.reason_code == "ahead"

    await ana.start()
    await until_current(ana, ben, server)
    assert read(directory_of(server)) == {"plan": b"wednesday", "budget": b"100"}
    deployed = log.read_text().split()
    assert set(deployed[deployed.index("wednesday") :]) == {"wednesday"}


async def test_a_mirror_continues_if_another_device_has_republished_the_files_of_its_lost_version(
    devices: Devices, ana: Device
) -> None:
    ben, server = await start_syncing(devices, "ben"), await start_syncing(devices, "server", mode="mirror")
    snapshot = devices.trackers.snapshot()
    await edit(ana, plan="tuesday")
    await until_current(ana, ben, server)
    await ben.stop()
    devices.trackers.restore(snapshot)
    await eventually(
        lambda: server.log(SHARE), lambda versions: versions[-1].era and versions[-1].seeders == 2
    )
    await until_current(ana, server)
    await ana.stop()
    await server.stop()

    # Ben publishes the same files as Ana did, but has never seen her version, which is the mirror's base.
    devices.trackers.restore(snapshot)
    await ben.start()
    await eventually(lambda: ben.log(SHARE), lambda versions: len(versions) == 2)
    await edit(ben, budget="200")
    await server.start()
    await until_current(ben, server)


async def test_a_mirror_keeps_a_lost_deletion_although_an_earlier_version_has_the_same_files(
    devices: Devices, ana: Device
) -> None:
    server = await start_syncing(devices, "server", mode="mirror")
    await edit(ana, draft="draft")
    await until_current(ana, server)
    snapshot = devices.trackers.snapshot()
    await edit(ana, draft=None)
    await until_current(ana, server)
    await ana.stop()
    devices.trackers.restore(snapshot)
    report = await server.until_sync(lambda report: report.reason_code == "ahead")
    assert "start the device that published it" in report.reason
    assert not (directory_of(server) / "draft").exists()


async def test_a_device_that_was_behind_does_not_republish_older_work(devices: Devices, ana: Device) -> None:
    ben = await start_syncing(devices, "ben")
    await lose_two_versions(devices, ana, ben)
    await ana.start()
    await eventually(lambda: ana.log(SHARE), lambda versions: len(versions) == 2)
    await ben.start()
    await until_current(ana, ben)
    assert read(directory_of(ben)) == {"plan": b"wednesday", "budget": b"100"}
    await eventually(lambda: ben.log(SHARE), lambda versions: versions[-1].seeders == 2)


async def test_lost_work_spreads_although_the_device_that_republished_it_is_away(
    devices: Devices, ana: Device
) -> None:
    ben, cat = await start_syncing(devices, "ben"), await start_syncing(devices, "cat")
    await lose_two_versions(devices, ana, ben, cat)
    await ana.start()
    await eventually(lambda: ana.log(SHARE), lambda versions: len(versions) == 2)
    await ana.stop()
    await ben.start()
    await cat.start()
    await arrives(directory_of(ben) / "plan", "wednesday")


async def test_a_lost_base_is_not_republished_after_its_successor_was_withdrawn(
    devices: Devices, ana: Device
) -> None:
    ben = await start_syncing(devices, "ben")
    await lose_two_versions(devices, ana, ben)
    await ana.start()
    await eventually(lambda: ana.log(SHARE), lambda versions: len(versions) == 2)
    await edit(ana, budget=None)
    for version in (await ana.log(SHARE))[:-1]:
        await ana.rm(f"{SHARE}@{version.version}")
    await ana.stop()
    write(directory_of(ben), results="new")
    await ben.start()
    await ben.until_sync(lambda report: report.reason_code == "no-peers")
    assert [version.shared_by for version in await ben.log(SHARE)] == ["ana"]
    await ana.start()
    await arrives(directory_of(ana) / "results", "new")


@pytest.mark.parametrize("how", ["pruned", "withdrawn"])
@pytest.mark.ci_cases("pruned")
async def test_removing_a_version_after_a_restore_does_not_block_lost_work(
    devices: Devices, ana: Device, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    if how == "pruned":
        monkeypatch.setattr(limits, "AUTOMATIC_VERSIONS_RETAINED", 1)
        monkeypatch.setattr(limits, "HISTORY_RETENTION_MS", -limits.DAY_MS)  # No version counts as recent.
    ben = await start_syncing(devices, "ben")
    await ana.stop()
    snapshot = devices.trackers.snapshot()
    await edit(ben, results="lost")
    await ben.stop()
    devices.trackers.restore(snapshot)
    await ana.start()
    await edit(ana, plan="tuesday")
    await edit(ana, plan="wednesday")
    if how == "withdrawn":
        await ana.rm(f"{SHARE}@1")
    await ben.start()
    await arrives(directory_of(ana) / "results", "lost")
    assert read(directory_of(ana))["plan"] == b"wednesday"


async def test_a_republished_version_serves_the_files_of_its_pruned_parent(
    devices: Devices, ana: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "AUTOMATIC_VERSIONS_RETAINED", 1)
    monkeypatch.setattr(limits, "HISTORY_RETENTION_MS", -limits.DAY_MS)  # No version counts as recent.
    ben = await start_syncing(devices, "ben")
    await ana.stop()
    snapshot = devices.trackers.snapshot()
    await edit(ben, results="lost")
    await ben.stop()
    devices.trackers.restore(snapshot)
    await ana.start()
    await edit(ana, plan="tuesday")
    await edit(ana, plan="wednesday")
    assert 1 not in [version.version for version in await ana.log(SHARE)]
    await ana.stop()
    await ben.start()
    await eventually(lambda: ben.log(SHARE), lambda versions: versions[-1].shared_by == "ben")
    cat = await devices.add("cat")
    await cat.sync.add(SHARE, directory_of(cat), mode="receive-only")
    await arrives(directory_of(cat) / "budget", "100")


async def test_lost_work_comes_back_if_nobody_has_the_restored_head(devices: Devices, ana: Device) -> None:
    ben = await start_syncing(devices, "ben")
    await ben.stop()
    await edit(ana, plan="tuesday")
    await ana.stop()  # Otherwise the snapshot lists her device as online.
    snapshot = devices.trackers.snapshot()
    await ana.start()
    await edit(ana, plan="wednesday")
    await ben.start()
    await until_current(ana, ben)
    await ana.stop()
    await ben.stop()
    devices.trackers.restore(snapshot)

    await ben.start()
    await eventually(lambda: ben.log(SHARE), lambda versions: len(versions) == 3)
    await until_current(ben)
    assert read(directory_of(ben)) == {"plan": b"wednesday", "budget": b"100"}


@pytest.mark.parametrize("is_restricted", [False, True])
async def test_a_lost_share_comes_back_with_its_editors_and_does_not_roll_a_mirror_back(
    devices: Devices, is_restricted: bool
) -> None:
    ana, ben, server = [await devices.add(user) for user in ("ana", "ben", "server")]
    snapshot = devices.trackers.snapshot()
    write(directory_of(ana), plan="monday")
    if is_restricted:
        await ana.share(directory_of(ana))
    for device in (ana, ben, server):
        await device.sync.add(SHARE, directory_of(device), mode="mirror" if device is server else "two-way")
        await arrives(directory_of(device) / "plan", "monday")
    await until_current(ana, ben, server)
    await ben.stop()
    await edit(ana, plan="tuesday")
    await until_current(ana, server)
    await ana.stop()
    await server.stop()
    devices.trackers.restore(snapshot)

    await ben.start()
    if is_restricted:  # Ben must not become the owner.
        await ben.until_sync(lambda report: report.reason_code == "ahead")
        await ana.start()
    (share,) = await eventually(lambda: ben.ls("boats"), bool)
    assert (share.owner, share.editors) == (("ana", "owner") if is_restricted else ("ben", "all"))
    await server.start()
    await server.until_sync(lambda report: report.sync_state in ("blocked", "partial", "up-to-date"))
    assert read(directory_of(server)) == {"plan": b"tuesday"}


async def test_a_group_folder_continues_with_a_lost_share_that_is_created_again(devices: Devices) -> None:
    ana, server = await devices.add("ana"), await devices.add("server")
    snapshot, crew = devices.trackers.snapshot(), devices.directory / "crew"
    await ana.sync.add(SHARE, write(directory_of(ana), plan="monday"))
    await server.sync.add("boats", crew)
    entry = crew / SHARE.partition("/")[2]
    await arrives(entry / "plan", "monday")
    await server.stop()
    write(entry, private="private")
    devices.trackers.restore(snapshot)
    await eventually(lambda: ana.ls("boats"), bool)
    await edit(ana, plan="tuesday")
    await server.start()
    await arrives(entry / "plan", "tuesday")
    assert read(crew) == {f"{entry.name}/plan": b"tuesday", f"{entry.name}/private": b"private"}


async def test_a_lost_share_that_a_partial_copy_recreates_is_merged_with_later_work(devices: Devices) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    snapshot = devices.trackers.snapshot()
    await ana.sync.add(SHARE, write(directory_of(ana), plan="monday", draft="draft", film="film"))
    await ben.sync.add(SHARE, directory_of(ben), exclude=["film"])
    await arrives(directory_of(ben) / "plan", "monday")
    await until_current(ben)
    await ben.stop()
    await edit(ana, plan="tuesday", draft=None)
    await ana.stop()
    devices.trackers.restore(snapshot)

    await ben.start()
    await eventually(lambda: ben.ls("boats"), bool)
    await ana.start()
    await arrives(directory_of(ben) / "plan", "tuesday")
    await until_current(ana)
    assert read(directory_of(ana)) == {"plan": b"tuesday", "film": b"film"}


async def test_a_device_without_a_version_leaves_a_lost_share_to_one_that_has_it(devices: Devices) -> None:
    ana, ben, server = [await devices.add(user) for user in ("ana", "ben", "server")]
    await ben.restart(timings=fast(rescan_seconds=1))
    snapshot = devices.trackers.snapshot()
    await ana.sync.add(SHARE, write(directory_of(ana), plan="monday"))
    await until_current(ana)
    await server.sync.add(SHARE, directory_of(server), mode="mirror")
    await until_current(ana, server)
    await ana.stop()
    await server.stop()
    await ben.sync.add(SHARE, write(directory_of(ben), notes="ben's"))
    await ben.until_sync(lambda report: report.reason_code == "no-peers")
    devices.trackers.restore(snapshot)

    await ben.until_sync(lambda report: report.reason_code == "ahead" or report.sync_state == "up-to-date")
    await ana.start()
    await server.start()
    await arrives(directory_of(server) / "notes", "ben's")


async def test_a_share_that_is_lost_while_a_device_binds_to_it_does_not_count_as_deleted(
    devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ben.restart(timings=fast(rescan_seconds=1))
    snapshot = devices.trackers.snapshot()
    await ana.sync.add(SHARE, write(directory_of(ana), plan="monday"))
    await until_current(ana)
    await ana.stop()
    in_thread, is_restored = LiveCopy.in_thread, asyncio.Event()

    async def restore_first(live: LiveCopy, work: Callable[[], None]) -> None:
        """Restore the trackers just before the working copy is bound to its share."""
        monkeypatch.setattr(LiveCopy, "in_thread", in_thread)
        assert not live.copy.share_id
        era = live.view.era
        devices.trackers.restore(snapshot)
        await until(lambda: live.view.era != era and live.view.is_loaded)
        await in_thread(live, work)
        assert live.copy.share_id
        is_restored.set()

    monkeypatch.setattr(LiveCopy, "in_thread", restore_first)
    await ben.sync.add(SHARE, directory_of(ben))
    await until(is_restored.is_set)
    await ana.start()
    await arrives(directory_of(ben) / "plan", "monday")


async def test_a_lost_share_stays_restricted_if_no_version_followed_the_restriction(devices: Devices) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    snapshot = devices.trackers.snapshot()
    await ana.sync.add(SHARE, write(directory_of(ana), plan="monday"))
    await ben.sync.add(SHARE, directory_of(ben))
    await arrives(directory_of(ben) / "plan", "monday")
    await until_current(ana, ben)
    await ana.call(lambda client: client.sync.editors(SHARE, "owner"))

    def editors_seen_by(device: Device) -> str:
        view = device.internals.engine.agent.views.by_name("boats")
        return head.editors if view and (head := view.by_name("notes")) else ""

    await until(lambda: editors_seen_by(ana) == editors_seen_by(ben) == "owner")
    await until_current(ana, ben)
    await ana.stop()
    await ben.stop()
    devices.trackers.restore(snapshot)

    await ana.start()
    (share,) = await eventually(lambda: ana.ls("boats"), bool)
    assert share.editors == "owner"


@pytest.mark.parametrize("is_source", [True, False])
async def test_a_working_copy_of_a_lost_version_is_not_reported_as_outdated(
    devices: Devices, tmp_path: Path, is_source: bool
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await devices.promote("ben")
    await ana.share(write(tmp_path / "model", weights="old"))
    snapshot = devices.trackers.snapshot()
    await ana.share(write(tmp_path / "model", weights="newer"), replace=True)
    await ben.get("boats/model", tmp_path / "got")
    for device in (ana, ben):
        await device.stop()
    devices.trackers.restore(snapshot)
    await (device := ana if is_source else ben).start()
    (row,) = await eventually(device.transfers.list, lambda rows: rows[0].reason_code == "ahead")
    assert not row.has_new_version and "--replace --force" in row.reason
    await device.share(row.path, replace=True, force=True)
    (row,) = await device.transfers.list()
    assert not row.reason and not row.has_new_version


@pytest.mark.parametrize("attack", ["rename", "publish"])
async def test_a_member_does_not_take_over_the_folders_of_a_lost_restricted_share(
    devices: Devices, tmp_path: Path, attack: str
) -> None:
    ana, mal = await devices.add("ana"), await devices.add("mal")
    await ana.share(write(tmp_path / "open", script="harmless"))
    await ana.call(lambda client: client.sync.editors("boats/open", "all"))
    snapshot = devices.trackers.snapshot()
    await ana.share(write(directory_of(ana), plan="monday"))
    await ana.sync.add(SHARE, directory_of(ana))
    await until_current(ana)
    await ana.stop()
    await mal.stop()
    devices.trackers.restore(snapshot)

    await mal.start()
    if attack == "rename":
        await mal.mv("boats/open", "notes")
    await mal.share(write(directory_of(mal), script="hostile"), replace=True, force=True)
    await ana.start()
    await ana.until_sync(
        lambda report: report.reason_code == "owner-changed" or (directory_of(ana) / "script").exists()
    )
    assert read(directory_of(ana)) == {"plan": b"monday"}

    if attack == "rename":
        await ana.rm(SHARE)
        await until_current(ana)
        assert await ana.file_paths(SHARE) == ["plan"]
    else:
        await ana.get(SHARE, directory_of(ana).parent, replace=True)
        await until_current(ana)
        assert "script" in read(directory_of(ana))


@pytest.mark.parametrize("edits", [1, 2])
@pytest.mark.ci_cases("1")
async def test_a_lost_base_still_serves_the_files_that_the_head_had_before_a_withdrawal(
    devices: Devices, ana: Device, edits: int
) -> None:
    ben = await start_syncing(devices, "ben")
    await ana.stop()
    snapshot = devices.trackers.snapshot()
    await edit(ben, results="lost")
    await ben.stop()
    devices.trackers.restore(snapshot)
    await ana.start()
    for number in range(edits):
        await edit(ana, plan=f"draft {number}")
    await ana.rm(f"{SHARE}@1")
    await ben.start()
    await until_current(ana, ben)
    await ana.stop()

    cat = await devices.add("cat")
    await cat.sync.add(SHARE, directory_of(cat))
    await arrives(directory_of(cat) / "budget", "100")


def waits_for_the_stolen_file(report: SyncFolder) -> bool:
    return report.sync_state is SyncState.WAITING and any(path.endswith("stolen") for path in report.missing)


async def assert_listing_its_hash_gains_nothing(devices: Devices, holder: Device, secret: bytes) -> None:
    """Have a hostile editor list the hash of a withdrawn file, and then start the device that had it."""
    dan = await devices.add("dan")
    head = (await dan.log(SHARE))[-1]
    stamp = head.lineage.stamp + 1_000_000
    stolen = FileEntry("stolen", len(secret), blake3_digest(secret), stamp=stamp)
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish("notes", Manifest.of("folder", [stolen]))
        await holder.start()
        await until(lambda: not (directory_of(holder) / "plan").exists())
        await mal.leave()
    await dan.sync.add(SHARE, directory_of(dan))
    for device in (holder, dan):
        await device.until_sync(
            lambda report: report.sync_state is SyncState.UP_TO_DATE or waits_for_the_stolen_file(report)
        )
        assert not (directory_of(device) / "stolen").exists()


async def test_the_first_version_after_a_restore_gains_no_file_that_was_withdrawn_before_it(
    devices: Devices, ana: Device
) -> None:
    ben = await start_syncing(devices, "ben", allow_mass_deletion=True)
    await edit(ana, leak="the secret", other="harmless")
    await until_current(ana, ben)
    await ben.stop()
    await edit(ana, leak=None)
    await ana.stop()
    snapshot = devices.trackers.snapshot()
    await skip_head(ben)
    await eventually(lambda: ben.log(SHARE), lambda versions: versions[-1].seeders)
    await ben.stop()
    devices.trackers.restore(snapshot)
    await ana.start()
    await ana.rm(f"{SHARE}@2")
    await ana.stop()
    await assert_listing_its_hash_gains_nothing(devices, ben, b"the secret")


@pytest.mark.parametrize("has_caught_up", [False, True])
@pytest.mark.ci_cases("True")
async def test_the_files_of_a_version_that_is_withdrawn_before_it_is_recorded_are_not_served(
    devices: Devices, ana: Device, has_caught_up: bool
) -> None:
    ben = await start_syncing(devices, "ben")
    await devices.promote("ben")
    await ben.stop()
    await publish_without_recording(ana, leak="the secret")
    await skip_head(ben)
    await ben.rm(f"{SHARE}@2")
    if has_caught_up:
        await ana.start()
        await until_current(ana, ben)
        await ana.stop()
    await assert_listing_its_hash_gains_nothing(devices, ana, b"the secret")


async def test_the_files_of_a_share_that_is_deleted_before_its_version_is_recorded_are_not_reused(
    devices: Devices, ana: Device, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    ben = await devices.add("ben")
    await devices.promote("ben")
    record_version, is_recorded = VersionSender.record_version, asyncio.Event()

    async def delete_first(sender: VersionSender, live: LiveCopy, *arguments: Any, **options: Any) -> None:
        await ben.rm(SHARE)
        await until(lambda: live.head is None)
        await record_version(sender, live, *arguments, **options)
        is_recorded.set()

    monkeypatch.setattr(VersionSender, "record_version", delete_first)
    write(directory_of(ana), leak="the secret")
    await until(is_recorded.is_set)
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish(
            "bait", Manifest.of("folder", [FileEntry("stolen", 10, blake3_digest(b"the secret"))])
        )
        await ana.file_paths("boats/bait")
        await ana.sync.add("boats/bait", tmp_path / "bait")
        await mal.leave()
    stolen = tmp_path / "bait" / "stolen"
    await eventually(
        ana.sync.list, lambda reports: stolen.exists() or any(map(waits_for_the_stolen_file, reports))
    )
    assert not stolen.exists()
