"""The watcher watches the directories that the scanner visits, and the status says when it cannot."""

from __future__ import annotations

import errno
import os
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from peer.sync.scan import notifications
from peer.sync.scan.watcher import Watcher
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fast
from testkit.processes import is_watching
from testkit.waiting import eventually, until
from trimaran.reports import SyncState

pytestmark = [
    pytest.mark.parametrize("devices", [1], indirect=True),
    pytest.mark.skipif(sys.platform != "linux", reason="optional: only inotify watches each directory"),
]
# The periodic scan is out of reach, so that only a watch finds an edit.
WATCHFUL = fast(rescan_seconds=3600)


def watched(*roots: Path) -> set[str]:
    """Return the names of the directories at and below `roots` that have a watch."""
    directories = (Path(directory) for root in roots for directory, _, _ in os.walk(root))
    return {directory.name for directory in directories if is_watching(os.getpid(), directory)}


async def until_idle(device: Device) -> None:
    await device.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)


async def assert_noticed(device: Device, folder: Path, path: str) -> None:
    await until_idle(device)
    write(folder, {path: "new"})
    await eventually(lambda: device.file_paths("boats/work"), lambda paths: path in paths)


async def test_the_watches_follow_the_directories_that_are_scanned(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana", timings=WATCHFUL)
    files = [
        "src/deep/a",
        "build/out/b",
        "env/pyvenv.cfg",
        "env/lib/c",
        "own/d",
        "release/e",
        ".git/objects/f",
    ]
    work = write(tmp_path / "work", dict.fromkeys(files, "1") | {".trimaranignore": "build/\n"})
    (work / "latest").symlink_to("release")
    outside = write(tmp_path / "outside", {"large/g": "1"})
    (work / "build/link").symlink_to(outside)
    await ana.sync.add("boats/work", work, exclude=("/own",))
    await until_idle(ana)
    assert watched(work, outside) == {"work", "src", "deep", "release"}

    (work / "latest").unlink()
    write(work, {".trimaranignore": "src/\n"})
    await ana.until_sync(lambda report: report.questions)
    await ana.sync.answer("boats/work", "share")
    await until(lambda: watched(work) == {"work", "build", "out", "release"})
    (work / "build/link").unlink()
    await assert_noticed(ana, work, "release/new")

    (work / "release").rename(work / "build/out/moved")
    await assert_noticed(ana, work, "build/out/moved/newer")
    (work / "build/out").rename(outside / "out")
    await until(lambda: watched(work, outside) == {"work", "build"})
    await ana.sync.remove("boats/work")
    await until(lambda: not watched(work))


async def test_links_that_form_a_billion_chains_cost_nothing(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana", timings=WATCHFUL), await devices.add("ben", timings=WATCHFUL)
    anas, bens = write(tmp_path / "anas", {f"{week}/notes": "1" for week in range(40)}), tmp_path / "bens"
    for week in range(3, 40):
        for back in (1, 2, 3):
            (anas / f"{week}/back{back}").symlink_to(f"../{week - back}")
    await ana.sync.add("boats/work", anas)
    await ben.sync.add("boats/work", bens)
    await until_idle(ben)
    await ben.restart()
    await assert_noticed(ben, bens, "0/new")


async def test_directories_that_appear_while_events_are_lost_are_watched(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana", timings=WATCHFUL)
    await ana.sync.add("boats/work", work := write(tmp_path / "work", {"a": "1", "b": "1"}))
    await until_idle(ana)
    # The daemon shares this event loop, so it reads nothing until the queue has overflowed.
    for number in range(int(Path("/proc/sys/fs/inotify/max_queued_events").read_text()) + 1):
        os.utime(work / "ab"[number % 2])
    write(work, {"late/first": "1"})
    await eventually(lambda: ana.file_paths("boats/work"), lambda paths: "late/first" in paths)
    await assert_noticed(ana, work, "late/second")


async def test_a_folder_without_watches_says_why_and_is_scanned_periodically(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add = notifications.DirectoryNotifications.add

    def add_up_to_the_limit(self: Any, directory: str, root: str) -> None:
        if directory.endswith("/last"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        add(self, directory, root)

    monkeypatch.setattr(notifications.DirectoryNotifications, "add", add_up_to_the_limit)
    ana = await devices.add("ana", timings=fast(rescan_seconds=0.2, rescan_pause_factor=1e6))
    await ana.sync.add("boats/work", work := write(tmp_path / "work", {"last/a": "1"}))
    await ana.until_sync(lambda report: "max_user_watches" in report.unwatched_reason)
    for path in ("last/b", "last/c"):
        await assert_noticed(ana, work, path)
    monkeypatch.setattr(notifications.DirectoryNotifications, "add", add)
    await ana.until_sync(lambda report: not report.unwatched_reason)
    assert watched(work) == {"work", "last"}


async def test_an_edit_through_a_hard_link_is_found_by_the_periodic_scan(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana", timings=fast(rescan_seconds=0.2)), await devices.add("ben")
    work = write(tmp_path / "work", model="1")
    (tmp_path / "link").hardlink_to(work / "model")
    await ana.sync.add("boats/work", work)
    await ben.sync.add("boats/work", tmp_path / "bens")
    await ana.until_sync(lambda report: "another path" in report.unwatched_reason)
    (tmp_path / "link").write_text("2")
    await arrives(tmp_path / "bens/model", "2")


async def test_adding_a_folder_leaves_the_others_alone(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana", timings=WATCHFUL)
    await ana.sync.add("boats/large", write(tmp_path / "large", {"photos/a": "1"}))
    await until_idle(ana)
    scandir, listed = os.scandir, []

    def record(path: Any) -> Any:
        listed.append(str(path))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", record)
    await ana.sync.add("boats/work", work := write(tmp_path / "work", a="1"))
    write(work, b="2")
    await eventually(lambda: ana.ls("boats"), lambda shares: len(shares) == 2)
    await eventually(lambda: ana.file_paths("boats/work"), lambda paths: "b" in paths)
    assert str(work) in listed and str(tmp_path / "large/photos") not in listed


async def test_the_watcher_of_other_systems_follows_folders_and_files(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifications, "WATCHES_EACH_DIRECTORY", False)
    ana, ben = await devices.add("ana", timings=WATCHFUL), await devices.add("ben", timings=WATCHFUL)
    anas, bens = write(tmp_path / "anas/work", {"sub/a": "1"}), tmp_path / "bens/work"
    await ana.sync.add("boats/work", anas)
    await ben.sync.add("boats/work", bens)
    await arrives(bens / "sub/a", "1")
    await assert_noticed(ben, bens, "sub/b")
    await until(lambda: read(anas) == read(bens))

    await ana.send_only(write(tmp_path / "single", report="1") / "report")
    (write(tmp_path / "single", saved="2") / "saved").rename(tmp_path / "single/report")
    await eventually(lambda: ana.log("boats/report"), lambda versions: len(versions) == 2)
    await ana.stop()
    await ben.stop()
    await until(lambda: all(thread.name != "watch" for thread in threading.enumerate()))


async def test_the_events_of_a_failed_dispatch_are_not_lost(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana", timings=WATCHFUL)
    await ana.sync.add("boats/work", work := write(tmp_path / "work", {"sub/a": "1"}))
    dispatch = Watcher._dispatch

    def fail_once(watcher: Watcher, folders: Any, paths: set[str]) -> None:
        if str(work / "sub/b") in paths:
            monkeypatch.setattr(Watcher, "_dispatch", dispatch)
            raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
        dispatch(watcher, folders, paths)

    monkeypatch.setattr(Watcher, "_dispatch", fail_once)
    await assert_noticed(ana, work, "sub/b")
