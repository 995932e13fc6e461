"""Content that no device has is called gone, content that any device may have is not, and no folder waits for it."""

from __future__ import annotations

import asyncio
import os
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest

from peer.sharing.gone import GONE
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.waiting import eventually
from trimaran.errors import ConflictError
from trimaran.reports import SyncState

SHARE = "boats/work"
RESCANS = fast(rescan_seconds=0.5, rescan_pause_factor=1.0)  # Only a synced folder has a file watcher.


async def gone_in(device: Device, shared: str = SHARE) -> list[int]:
    history = await device.call(lambda client: client.log(shared))
    assert all(change.available == "no" for change in history.changes if change.is_gone)
    return [change.version for change in history.changes if change.is_gone]


async def until_gone(device: Device, versions: list[int], shared: str = SHARE) -> None:
    await eventually(lambda: gone_in(device, shared), lambda found: found == versions)


async def remove_device(owner: Device, lost: Device) -> None:
    await lost.stop()
    await owner.call(lambda client: client.members.remove("boats", lost.user))


@pytest.mark.parametrize("size_bytes", [10, 1 << 20], ids=["one chunk", "a chunk list"])
async def test_every_command_says_that_an_overwritten_file_is_gone(
    devices: Devices, tmp_path: Path, size_bytes: int
) -> None:
    ana, ben = await devices.add("ana", history_bytes=1), await devices.add("ben")
    work = write(tmp_path / "work", plan=os.urandom(size_bytes), other="stays")
    await ana.share(work)
    await ana.share(write(work, plan="second"), replace=True)

    for device in (ana, ben):
        await until_gone(device, [1])
        assert await gone_in(device, f"{SHARE}/plan") == [1]
        assert await gone_in(device, f"{SHARE}/other") == []
    error = await fails(GONE, ben.restore(f"{SHARE}@1"))
    assert isinstance(error, ConflictError)
    error = await fails(GONE, ben.restore(f"{SHARE}@1/plan"))
    assert "plan" in error.message
    assert "online" not in error.hint
    await fails(GONE, ben.get(f"{SHARE}@1", tmp_path / "bens"))
    assert read(tmp_path / "bens/work") == {"other": b"stays"}
    await ben.get(SHARE, tmp_path / "bens")
    await fails(GONE, ben.get(f"{SHARE}@1", tmp_path / "bens", replace=True))
    assert read(tmp_path / "bens/work") == read(work)
    await fails(GONE, ben.call(lambda client: client.open(f"{SHARE}@1/plan").read()))
    await fails(GONE, ben.call(lambda client: client.cached_path(f"{SHARE}@1")))
    assert await ben.call(lambda client: client.open(f"{SHARE}@1/other").read()) == b"stays"


async def test_a_download_from_a_seeder_does_not_search_for_gone_files(
    devices: Devices, tmp_path: Path
) -> None:
    """The search reads every file that has arrived."""
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path, first="1") / "first")
    await ben.get("boats/first", tmp_path / "out")  # Ben now learns of new shares from events.
    await ana.share(write(tmp_path, second=os.urandom(2 << 20)) / "second")
    with mock.patch("peer.download.download.failing_if_gone") as watch:
        watch.return_value = nullcontext()
        download = asyncio.create_task(
            ben.get("boats/second", tmp_path / "out", down_bytes_per_second=100_000)
        )
        await ben.until_transfers(lambda rows: any(row.name == "second" and row.done_bytes for row in rows))
        _, is_search_due = watch.call_args.args
        assert not is_search_due()
        await ben.transfers.cancel("boats/second")
        await fails("cancelled", download)


async def test_a_version_whose_manifest_is_on_no_device_is_gone(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana", history_bytes=1), await devices.add("ben")
    await ana.share(write(tmp_path, work="first") / "work")
    await ana.share(write(tmp_path, work="second") / "work", replace=True)
    await until_gone(ana, [1])
    await until_gone(ben, [1])
    await fails(GONE, ben.get(f"{SHARE}@1", tmp_path / "bens"))
    await fails(GONE, ben.call(lambda client: client.open(f"{SHARE}@1").read()))


async def test_what_an_offline_device_may_have_is_not_gone(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana", history_bytes=1), await devices.add("ben")
    await (await devices.add("cho")).stop()  # She has never had the share.
    work = write(tmp_path / "work", plan="first", other="stays")
    await ana.share(work)
    await ben.get(f"{SHARE}/plan", tmp_path / "bens")  # A part of a version is enough.
    await ben.stop()
    for text in ("second", "the third"):
        await ana.share(write(work, plan=text), replace=True)

    await until_gone(ana, [2])  # Ben has left before version 2.
    await ben.start()
    assert await gone_in(ana) == [2]
    await ana.restore(f"{SHARE}@1/plan")


async def test_a_file_whose_chunks_are_on_different_devices_is_not_gone(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = [await devices.add(user, history_bytes=1, timings=RESCANS) for user in ("ana", "ben")]
    data = os.urandom(2 << 20)
    work = write(tmp_path / "work", plan=data)
    await ana.share(work)
    await ben.get(SHARE, tmp_path / "bens")
    write(work, plan=data[:-1000])
    write(tmp_path / "bens/work", plan=b"x" * 1000 + data[1000:] + b"more")
    await eventually(lambda: ana.log(SHARE), lambda versions: not versions[0].seeders)
    assert await gone_in(ana) == await gone_in(ben) == []
    write(tmp_path / "bens/work", plan=data[:-2000])
    await until_gone(ana, [1])


async def test_folders_skip_a_file_that_is_gone_and_take_it_when_it_turns_up(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, cho = (
        await devices.add("ana"),
        await devices.add("ben", history_bytes=1, timings=RESCANS),
        await devices.add("cho"),
    )
    anas, chos = write(tmp_path / "anas", plan="first", other="first"), tmp_path / "chos"
    await ana.sync.add(SHARE, anas)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await cho.sync.add(SHARE, chos, mode="mirror")
    await arrives(chos / "plan", "first")
    await ben.get(SHARE, tmp_path / "bens")
    for device in (ana, cho):
        await device.stop()
    bens = write(tmp_path / "bens/work", plan="second", other="also second")
    await ben.share(bens, replace=True)
    (bens / "plan").rename(tmp_path / "aside")
    await eventually(lambda: ben.log(SHARE), lambda versions: not versions[-1].seeders)
    for device in (ana, cho):
        await device.start()

    report = await ana.until_sync(lambda report: report.sync_state is SyncState.PARTIAL)
    assert [(Path(one.path).name, one.code) for one in report.conflicts] == [("plan", GONE)]
    assert read(anas) == {"plan": b"first", "other": b"also second"}
    assert (await cho.until_skipped("work", GONE)).sync_state is SyncState.BLOCKED
    assert read(chos)["plan"] == b"first"
    assert len(await ana.log(SHARE)) == 2  # The verdict has published nothing.

    (tmp_path / "aside").rename(bens / "plan")
    for folder in (anas, chos):
        await arrives(folder / "plan", "second")
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)


async def test_a_folder_does_not_wait_for_the_version_of_a_removed_device(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = write(tmp_path / "anas", plan="first"), tmp_path / "bens"
    await ana.sync.add(SHARE, anas)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ben.sync.add(SHARE, bens)
    await arrives(bens / "plan", "first")
    await ana.stop()
    write(bens, plan="second")
    await eventually(lambda: ben.log(SHARE), lambda versions: len(versions) == 2)
    await ben.stop()
    await ana.start()
    await ana.until_skipped("work", "no-peers")
    assert await gone_in(ana) == []

    await remove_device(ana, ben)
    await ana.until_skipped("work", GONE)
    write(anas, notes="new")
    await eventually(lambda: ana.log(SHARE), lambda versions: len(versions) == 3)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert await gone_in(ana) == [2]


async def test_get_waits_for_the_successor_that_a_folder_is_about_to_publish(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana", history_bytes=1, timings=fast(settle_seconds=2.0))
    ben, work = await devices.add("ben"), write(tmp_path / "work", plan="first")
    await ana.send_only(work)
    await eventually(lambda: ben.call(lambda client: client.ls("boats")), bool)
    write(work, plan="the second")
    await ben.get(SHARE, tmp_path / "bens")
    assert read(tmp_path / "bens/work") == {"plan": b"the second"}
