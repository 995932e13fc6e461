"""A synced folder on a real exFAT disk, which ignores case, and stores neither links, modes nor early dates."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.files import arrives, names, read, write
from testkit.peers.devices import Devices
from testkit.waiting import until
from trimaran.reports import SyncState

SHARE = "boats/work"


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    if os.geteuid() or not shutil.which("mount.exfat-fuse"):
        pytest.skip("needs root, exfatprogs and exfat-fuse")
    image, mount_point = tmp_path / "image", write(tmp_path / "disk")
    run("truncate", "--size=4G", image)
    run("mkfs.exfat", image)
    loop = run("losetup", "--find", "--show", image)
    try:
        run("mount.exfat-fuse", loop, mount_point)
    finally:
        run("losetup", "--detach", loop)  # This takes effect at the unmount.
    yield mount_point
    run("umount", "--lazy", mount_point)


async def test_a_rename_that_changes_only_the_case_deletes_nothing(
    disk: Path, devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas = write(tmp_path / "anas", {"Photos/a": "a", "Photos/deep/b": "b", "note": "note", "empty": ""})
    await ana.sync.add(SHARE, anas)
    await ben.sync.add(SHARE, disk)
    await until(lambda: read(disk) == read(anas))
    for source, target in ((anas, disk), (disk, anas)):
        renamed = {name: name.swapcase() for name in names(source)}
        for old, new in renamed.items():
            (source / old).rename(source / new)
        await until(lambda: names(target) == set(renamed.values()))  # noqa: B023
        await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    write(disk, last="last")
    await arrives(anas / "last", "last")
    assert read(anas).keys() == read(disk).keys() == {"Photos/a", "Photos/deep/b", "note", "empty", "last"}


async def test_the_paths_that_the_disk_cannot_hold_are_named(
    disk: Path, devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas = write(
        tmp_path / "anas", {"README": "1", "readme": "2", "why?": "3", "a:b/c": "4", "photo": "5", "run": "6"}
    )
    (anas / "link").symlink_to("photo")
    (anas / "run").chmod(0o755)
    os.utime(anas / "photo", (-1e8, -1e8))
    before = read(anas)
    await ana.sync.add(SHARE, anas)
    await ben.sync.add(SHARE, disk)
    report = await ben.until_sync(lambda report: report.sync_state is SyncState.PARTIAL)
    assert {Path(skipped.path).name for skipped in report.conflicts} >= {"readme", "why?", "a:b", "link"}
    reasons = {Path(skipped.path).name: skipped.reason for skipped in report.conflicts}
    assert reasons["why?"] == reasons["a:b"] == "this disk cannot store its name"
    assert (disk / "photo").stat().st_mtime < time.time()

    write(disk, run="by ben")
    write(anas, README="by ana")
    await arrives(anas / "run", "by ben")
    await arrives(disk / "README", "by ana")
    assert read(anas) == before | {"run": b"by ben", "README": b"by ana"}
    assert [name for name in ("run", "photo") if (anas / name).stat().st_mode & 0o100] == ["run"]
