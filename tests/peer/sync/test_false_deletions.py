"""Half of a move, a mount, and the work of another installation are not published as the user's changes."""

from __future__ import annotations

import asyncio
import os
import shutil
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from peer.sync.scan import watcher
from testkit.files import arrives, names, read, write
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import eventually, until
from trimaran.reports import SyncFolder, SyncMode, SyncState

pytestmark = pytest.mark.parametrize("devices", [1], indirect=True)
SHARE = "boats/work"
FILES = {"contracts/a": "a", "contracts/deep/b": "b", "note": "note"}


async def until_report(device: Device, condition: Callable[[SyncFolder], object]) -> SyncFolder:
    return (await eventually(device.sync.list, lambda reports: condition(reports[0])))[0]


async def until_idle(device: Device) -> SyncFolder:
    return await until_report(device, lambda report: report.sync_state is SyncState.UP_TO_DATE)


async def until_listed(device: Device, path: Path, code: str) -> None:
    await until_report(
        device, lambda report: (str(path), code) in [(issue.path, issue.code) for issue in report.conflicts]
    )


async def published_after_a_change(device: Device, folder: Path) -> set[str]:
    """Publish one more file, and return the share's other files. Earlier changes have settled by then."""
    name = f"later-{len(await device.log(SHARE))}"
    write(folder, {name: "later"})
    paths = await eventually(lambda: device.file_paths(SHARE), lambda paths: name in paths)
    return {path for path in paths if not path.startswith("later")}


@pytest.mark.parametrize("target", ["contracts\t2026", os.fsdecode(b"vertr\xe4ge"), ".ssh"])
@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
async def test_a_directory_stays_in_the_group_while_its_new_name_is_skipped(
    devices: Devices, tmp_path: Path, target: str, *, is_running: bool
) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", FILES | {"old": "old"})
    await ana.sync.add(SHARE, work)
    await until_idle(ana)
    if not is_running:
        await ana.stop()
    moved = (work / "contracts").rename(work / target)
    (write(moved, saved="edited") / "a").write_text("edited in place")
    (work / "old").rename(tmp_path / "old")
    if not is_running:
        await ana.start()
    await until_listed(ana, work / "contracts", "held-move")
    assert await published_after_a_change(ana, work) == FILES.keys()

    moved.rename(work / "2026")
    if target == ".ssh":  # A new name is no answer.
        await ana.until_asked("secrets", 5)
        await ana.sync.answer(SHARE, "share")
    await until_idle(ana)
    assert await published_after_a_change(ana, work) == {"2026/a", "2026/saved", "2026/deep/b", "note"}


async def test_a_move_keeps_the_files_that_cannot_follow_yet(devices: Devices, tmp_path: Path) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", {"admin/readme": "1", "plan": "1"})
    (work / "admin/link").symlink_to("../plan")
    with closing(sqlite3.connect(work / "admin/stock.db")) as database:
        database.executescript("pragma journal_mode=wal; create table t(x)")
    await ana.sync.add(SHARE, work)
    await until_idle(ana)
    with closing(sqlite3.connect(work / "admin/stock.db")) as database:
        database.executescript("insert into t values (1)")
        (work / "admin").rename(work / "office")
        (work / "office/link").rename(work / "link")  # It now leads out of the folder.
        await until_listed(ana, work / "admin/stock.db", "held-move")
        await until_listed(ana, work / "admin/link", "held-move")
        assert {"admin/stock.db", "office/readme"} <= await published_after_a_change(ana, work)
        (work / "office").rename(work / "admin")
    (work / "link").unlink()
    await until_idle(ana)
    assert await published_after_a_change(ana, work) == {"admin/stock.db", "admin/readme", "plan"}


async def test_a_moved_file_stays_in_the_group_while_it_is_being_written(
    devices: Devices, tmp_path: Path
) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", run="1", note="1")
    await ana.sync.add(SHARE, work, busy_timeout_seconds=3600)
    await until_idle(ana)

    async def keep_writing(log: Path) -> None:
        with log.open("ab", buffering=0) as file:
            while file.write(b"."):
                await asyncio.sleep(0.01)

    writing = asyncio.create_task(keep_writing((work / "run").rename(work / "run.1")))
    try:
        assert not {"run", "run.1"}.isdisjoint(await published_after_a_change(ana, work))
    finally:
        writing.cancel()
    await until_idle(ana)
    assert await published_after_a_change(ana, work) == {"run.1", "note"}


async def test_a_new_file_with_the_inode_of_a_deleted_one_is_no_move(
    devices: Devices, tmp_path: Path
) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", FILES)
    await ana.sync.add(SHARE, work)
    await until_idle(ana)
    await ana.stop()
    (work / "contracts/a").rename(work / "renamed\t").write_text("and edited")
    write(work, note=None)
    write(work, {f"new\t{number}": "new" for number in range(20)})  # On ext4, one of them gets the inode.
    await ana.start()
    assert await published_after_a_change(ana, work) == FILES.keys() - {"note"}


async def test_a_device_keeps_what_has_moved_to_a_path_that_it_skips(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = write(tmp_path / "anas", FILES), tmp_path / "bens"
    await ana.sync.add(SHARE, anas)
    await ben.sync.add(SHARE, bens)
    await until_idle(ben)
    (anas / "contracts").rename(anas / ".vscode")
    await until_report(ben, lambda report: str(bens / "contracts") in [path.path for path in report.ignored])
    assert read(bens).keys() == FILES.keys()

    write(bens, {"contracts/a": None})
    await ben.sync.wait()
    (anas / ".vscode").rename(anas / "2026")
    await until(lambda: read(bens) == {"2026/a": b"a", "2026/deep/b": b"b", "note": b"note"})
    await until_idle(ben)


async def test_a_move_to_an_ignored_path_is_a_deletion(devices: Devices, tmp_path: Path) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", FILES)
    await ana.sync.add(SHARE, work, exclude=("/private",))
    await until_idle(ana)
    (work / "contracts").rename(work / "private")
    await eventually(lambda: ana.file_paths(SHARE), lambda paths: paths == ["note"])


Bind = Callable[[Path, Path], ExitStack]


@pytest.fixture
def bind(monkeypatch: pytest.MonkeyPatch) -> Iterator[Bind]:
    """Return a function that makes a bind mount. Closing its result unmounts it."""
    if os.geteuid():
        pytest.skip("needs root")
    monkeypatch.setattr(watcher, "CHECK_SECONDS", 0.1)
    with ExitStack() as mounts:

        def mount(source: Path, target: Path) -> ExitStack:
            subprocess.run(["mount", "--bind", source, target], check=True)
            unmount = mounts.enter_context(ExitStack())
            unmount.callback(lambda: subprocess.run(["umount", "--lazy", target], check=True))
            return unmount

        yield mount


@pytest.mark.parametrize("mode", ["two-way", "send-only"])
@pytest.mark.parametrize("path", ["contracts", "note"])
async def test_a_mount_inside_a_folder_changes_nothing(
    devices: Devices, tmp_path: Path, bind: Bind, mode: SyncMode, path: str
) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "my work", FILES)
    other = write(tmp_path / "other", {"contracts/photo": "photo", "note": "another note"})
    await ana.sync.add(SHARE, work, mode=mode)
    await until_idle(ana)
    with bind(other / path, work / path):
        await until_listed(ana, work / path, "not-shareable")
    await until_idle(ana)
    assert len(await ana.log(SHARE)) == 1


@pytest.mark.parametrize("mode", ["two-way", "send-only"])
async def test_the_published_files_of_a_mount_outlast_it(
    devices: Devices, tmp_path: Path, bind: Bind, mode: SyncMode
) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", note="note")
    with bind(write(tmp_path / "photos", a="a"), write(work / "photos")):
        await ana.share(work)
        await ana.sync.add(SHARE, work, mode=mode)
        await until_listed(ana, work / "photos", "not-shareable")
        await ana.stop()
    await ana.start()
    assert await published_after_a_change(ana, work) == {"note", "photos/a"}
    shutil.rmtree(work / "photos")
    if mode == "send-only":
        await eventually(lambda: ana.file_paths(SHARE), lambda paths: "photos/a" not in paths)


@pytest.mark.parametrize("mode", ["two-way", "send-only", "mirror"])
@pytest.mark.parametrize("mount_point", ["drive", "drive/work"])
@pytest.mark.ci_cases("drive/work-two-way-1", "drive-send-only-1", "drive/work-mirror-1")
async def test_a_stray_file_does_not_stand_for_a_missing_drive(
    devices: Devices, tmp_path: Path, bind: Bind, mode: SyncMode, mount_point: str
) -> None:
    ana, work, drive = await devices.add("ana"), tmp_path / "drive/work", write(tmp_path / "device")
    with bind(drive, write(tmp_path / mount_point)):
        if mode == "mirror":
            await ana.share(write(tmp_path / "source/work", FILES))
        await ana.sync.add(SHARE, work if mode == "mirror" else write(work, FILES), mode=mode)
        await until_idle(ana)
        await ana.stop()
    write(work, note="a job has written this into the mount point")
    await ana.start()
    if mode != "mirror":
        await ana.sync.add(SHARE, work)  # As a service does at each start.
    report = await until_report(ana, lambda report: report.sync_state is SyncState.BLOCKED)
    assert "not on its usual disk" in report.reason and read(work).keys() == {"note"}
    with bind(drive, tmp_path / mount_point):
        await until_idle(ana)
        assert len(await ana.log(SHARE)) == 1


@pytest.mark.parametrize("mode", ["two-way", "send-only"])
async def test_a_folder_continues_on_a_new_disk_that_has_its_files(
    devices: Devices, tmp_path: Path, bind: Bind, mode: SyncMode
) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", FILES)
    await ana.sync.add(SHARE, work, mode=mode)
    await until_idle(ana)
    await ana.stop()
    bind(shutil.copytree(work, tmp_path / "larger"), work)
    await ana.start()
    await until_idle(ana)
    assert await published_after_a_change(ana, work) == FILES.keys()


async def test_a_second_installation_is_refused_but_may_start_from_a_copy(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, cy = [await devices.add(name) for name in ("ana", "ben", "cy")]
    await ana.sync.add(SHARE, drive := write(tmp_path / "drive", FILES))
    await until_idle(ana)
    await fails("already-synced", ben.sync.add(SHARE, drive))
    await fails("already-synced", ben.sync.add("boats/part", drive / "contracts", mode="send-only"))
    await cy.sync.add(SHARE, shutil.copytree(drive, tmp_path / "copy"))
    await until_idle(cy)
    await ana.sync.remove(SHARE)
    await ben.sync.add(SHARE, drive)
    write(drive, new="new")
    await arrives(tmp_path / "copy/new", "new")


async def test_an_installation_stops_when_another_has_taken_its_folder(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, cy = [await devices.add(name) for name in ("ana", "ben", "cy")]
    await ana.sync.add(SHARE, drive := write(tmp_path / "drive", FILES))
    await cy.sync.add(SHARE, cys := tmp_path / "cys")
    await until_idle(cy)
    await ana.stop()
    (drive / ".trimaran/claim").unlink()
    await ben.sync.add(SHARE, drive)
    await until_idle(ben)
    write(drive, note="second")
    await arrives(cys / "note", "second")
    await ben.sync.remove(SHARE)
    write(cys, note="third")
    await eventually(lambda: cy.log(SHARE), lambda versions: len(versions) == 3)

    await ana.start()
    await until_report(ana, lambda report: report.reason_code == "already-synced")
    assert len(await ana.log(SHARE)) == 3
    await ana.sync.remove(SHARE)
    await ana.sync.add(SHARE, drive)
    await until(lambda: read(drive).get("note") == b"third")
    await until_idle(ana)
    assert names(drive) - {".trimaran"} == {"contracts", "note"}
