"""What `sync list` says about the trackers and the other devices."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from testkit.files import write
from testkit.peers.devices import Device, Devices
from testkit.trackers.in_memory import reachable, unreachable
from trimaran.reports import SyncFolder, SyncState


async def until_state(device: Device, state: SyncState) -> SyncFolder:
    return await device.until_sync(lambda report: report.sync_state is state and report.present)


def awaited_users(report: SyncFolder) -> list[str]:
    return [device.partition("/")[0] for device in report.waiting_for]


async def test_a_device_without_trackers_is_offline_and_lists_its_edits(
    devices: Devices, tmp_path: Path
) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", plan="monday")
    await ana.sync.add("boats/work", work)
    await until_state(ana, SyncState.UP_TO_DATE)

    await unreachable(devices.trackers)
    await ana.until_offline()
    assert [row.sync_state for row in await ana.sync.list()] == ["offline"]
    assert [row.sync_state for row in await ana.transfers.list()] == ["offline"]

    write(work, plan="tuesday")
    await ana.restart()
    report = await ana.until_sync(lambda report: report.unpublished)
    assert (report.sync_state, report.unpublished) == (SyncState.OFFLINE, [str(work / "plan")])

    await reachable(devices.trackers)
    await until_state(ana, SyncState.UP_TO_DATE)


async def test_a_device_that_wakes_is_offline_until_the_next_heartbeat(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    await ana.sync.add("boats/work", write(tmp_path / "work", plan="monday"))
    await until_state(ana, SyncState.UP_TO_DATE)

    # During a suspend, only the wall clock advances.
    wall_clock = time.time
    monkeypatch.setattr(time, "time", lambda: wall_clock() + 20)
    assert not ana.internals.engine.agent.has_current_views
    await until_state(ana, SyncState.UP_TO_DATE)


@pytest.mark.parametrize("name", ["/work", ""], ids=["share", "group"])
@pytest.mark.ci_cases("group")
async def test_both_ends_of_an_unfinished_transfer_name_each_other(
    devices: Devices, tmp_path: Path, name: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    work = write(tmp_path / "anas/work", plan="monday")
    await ana.sync.add("boats/work", work)
    alone = await ana.until_sync(lambda report: report.only_copies == ["work"])
    assert not alone.waiting_for
    await ben.sync.add(f"boats{name}", f"{tmp_path}/bens{name}")
    await ana.until_sync(lambda report: not report.only_copies)

    await ana.limit(upload=50_000)
    (work / "video").write_bytes(os.urandom(8 << 20))
    await ana.until_sync(lambda report: report.only_copies == ["work"] and awaited_users(report) == ["ben"])
    report = await ben.until_sync(lambda report: report.missing == [f"{tmp_path}/bens/work/video"])
    assert not report.only_copies

    await ana.stop()
    await ben.until_sync(lambda report: awaited_users(report) == ["ana"])


async def test_nobody_waits_for_a_device_that_excludes_a_file(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.sync.add("boats/work", write(tmp_path / "anas", plan="monday", video="long"))
    await ben.sync.add("boats/work", tmp_path / "bens", exclude=("video",))
    await until_state(ben, SyncState.UP_TO_DATE)
    await ana.until_sync(lambda report: report.only_copies == ["work"] and not report.waiting_for)


async def test_nobody_waits_for_a_device_that_has_deleted_its_copy(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.sync.add("boats/work", write(tmp_path / "anas", plan="monday"))
    await ben.sync.add("boats/work", tmp_path / "bens")
    await until_state(ben, SyncState.UP_TO_DATE)
    (tmp_path / "bens").rename(tmp_path / "elsewhere")
    write(tmp_path / "anas", plan="tuesday")
    await ana.until_sync(lambda report: report.only_copies == ["work"] and not report.waiting_for)


async def test_sync_add_warns_a_user_who_may_not_edit(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "work", plan="monday"))
    (warning,) = (await ben.sync.add("boats/work", tmp_path / "bens")).warnings
    assert "sync editors boats/work all" in warning

    await ana.call(lambda client: client.sync.editors("boats/work", "all"))
    await until_state(ben, SyncState.UP_TO_DATE)
    assert not (await ben.sync.add("boats/work")).warnings


async def test_one_bad_path_neither_blocks_the_folder_nor_hides_an_outage(
    devices: Devices, tmp_path: Path
) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", plan="monday")
    await ana.sync.add("boats/work", work)
    await until_state(ana, SyncState.UP_TO_DATE)
    (work / "outside").symlink_to(tmp_path)
    await until_state(ana, SyncState.PARTIAL)

    await unreachable(devices.trackers)
    await ana.until_offline()
    assert [row.sync_state for row in await ana.sync.list()] == ["offline"]
