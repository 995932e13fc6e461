"""The status lists the changes that the selection keeps on a device, and recognizes a folder that was moved."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.waiting import eventually, until
from trimaran.reports import SyncMode, SyncState

pytestmark = pytest.mark.parametrize("devices", [1], indirect=True)
SHARE = "boats/work"
FILES = {"brief": "1", "raw/a": "1", "raw/deep/b": "1"}


async def until_unpublished(device: Device, folder: Path, *paths: str) -> None:
    expected = SyncState.UP_TO_DATE, [str(folder / path) for path in paths]
    await device.until_sync(lambda report: (report.sync_state, report.unpublished) == expected)


async def test_changes_in_an_excluded_part_of_the_share_are_listed_until_they_are_settled(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(rescan_seconds=3600))
    anas, bens = write(tmp_path / "anas", FILES), tmp_path / "bens"
    await ana.sync.add(SHARE, anas)
    await ben.sync.add(SHARE, bens)
    await arrives(bens / "raw/deep/b", "1")
    await ben.sync.add(SHARE, bens, exclude=("/raw", "*.tmp", "/own"))
    await until_unpublished(ben, bens)

    write(bens, {"raw/deep/b": "2", "raw/new/c": "3", "raw/d.tmp": "4", "raw/.DS_Store": "5", "own/e": "6"})
    await until_unpublished(ben, bens, "raw/deep/b", "raw/new/c")
    await ben.restart()
    await until_unpublished(ben, bens, "raw/deep/b", "raw/new/c")
    write(bens, {"raw/new/c": None})
    await until_unpublished(ben, bens, "raw/deep/b")

    (bens / "brief").rename(bens / "raw/brief")
    await ben.until_sync(lambda report: [issue.code for issue in report.conflicts] == ["held-move"])
    await ben.sync.select(SHARE, bens, add=["raw"], share=True)
    await until(lambda: read(anas) == {"raw/brief": b"1", "raw/a": b"1", "raw/deep/b": b"2"})
    await until_unpublished(ben, bens)


async def test_changes_outside_the_included_files_are_listed(devices: Devices, tmp_path: Path) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", FILES)
    await ana.sync.add(SHARE, work)
    await until_unpublished(ana, work)
    await ana.sync.add(SHARE, work, include=("/raw/a",))
    write(work, brief="2", new="2")
    await until_unpublished(ana, work, "brief", "new")


@pytest.mark.parametrize(
    ("mode", "source", "target", "new_path"),
    [
        ("two-way", "home/projects/work", "home/projects/2026", "home/projects/2026"),
        ("two-way", "home/projects", "home/clients", "home/clients/work"),
        ("two-way", "home/projects/work", "home/projects/old/work", "home/projects/old/work"),
        ("send-only", "home/projects/work", "home/archive/work", "home/archive/work"),
    ],
    ids=["renamed", "parent-renamed", "down", "sideways"],
)
async def test_a_moved_folder_is_found(
    devices: Devices, tmp_path: Path, mode: SyncMode, source: str, target: str, new_path: str
) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "home/projects/work", FILES)
    write(tmp_path / "home/projects/another", FILES | {"brief": "other"})
    await ana.sync.add(SHARE, work, mode=mode)
    await eventually(ana.sync.list, lambda reports: reports[0].sync_state is SyncState.UP_TO_DATE)
    write(shutil.copytree(work, work.with_name("0 copy")), salaries="private")
    write((tmp_path / target).parent)
    (tmp_path / source).rename(tmp_path / target)
    (report,) = await ana.sync.list()
    assert (report.reason_code, report.moved_to) == ("folder-moved", str(tmp_path / new_path))

    if mode == "two-way":  # A program keeps writing to the old path.
        write(work, log="log")
        await fails("folder-moved", ana.sync.wait())
    await ana.sync.move(SHARE, report.moved_to)
    write(tmp_path / new_path, new="new")
    await eventually(lambda: ana.file_paths(SHARE), lambda paths: {*paths} == {*FILES, "new"})
    shutil.rmtree(tmp_path / new_path)
    (report,) = await ana.sync.list()
    assert not report.moved_to
