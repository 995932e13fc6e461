"""A part of the daemon that fails or hangs is restarted or named, and no view says "up to date" meanwhile."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from peer.sync.scan.comparison import Comparison
from peer.sync.state.local_state import Observation
from testkit.files import arrives, write
from testkit.peers.devices import Device, Devices, fast
from testkit.processes import is_watching
from testkit.waiting import eventually, until
from trimaran.reports import SyncFolder, SyncState

pytestmark = pytest.mark.parametrize("devices", [1], indirect=True)

# The periodic scan is out of reach, so that only a working watcher finds an edit.
WATCHFUL = fast(rescan_seconds=3600, watchdog_seconds=0.25, disk_probe_seconds=0.5)


class HungDisk:
    """Blocks the listing and the examination of everything below `path`, as an unreachable network disk does."""

    def __init__(self) -> None:
        self.path = ""
        self.responds = threading.Event()

    def call(self, function: Callable[..., Any], path: Any = ".", **options: Any) -> Any:
        if self.path and str(path).startswith(self.path):
            self.responds.wait()
        return function(path, **options)


@pytest.fixture
def hung_disk(devices: Devices, monkeypatch: pytest.MonkeyPatch) -> Iterator[HungDisk]:
    disk = HungDisk()
    for name in ("scandir", "listdir", "stat"):
        monkeypatch.setattr(os, name, partial(disk.call, getattr(os, name)))
    yield disk
    disk.responds.set()


async def report_of(device: Device, name: str) -> SyncFolder:
    return next(report for report in await device.sync.list() if report.name == name)


async def until_state(device: Device, name: str, state: SyncState) -> SyncFolder:
    return await eventually(lambda: report_of(device, name), lambda report: report.sync_state is state, 90)


async def until_published(device: Device, shared: str, path: str) -> None:
    await eventually(lambda: device.file_paths(shared), lambda paths: path in paths)


async def add_folders(device: Device, directory: Path, *names: str) -> None:
    for name in names:
        await device.sync.add(f"boats/{name}", write(directory / name / "folder", {"sub/first": name}))
        await until_state(device, name, SyncState.UP_TO_DATE)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (KeyError("a bug"), "unexpected error (KeyError)"),
        (OSError(24, "Too many open files"), "Too many open files"),
    ],
    ids=["bug", "system-error"],
)
async def test_a_failing_scan_is_named_and_retried_and_delays_no_other_folder(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception, reason: str
) -> None:
    ana = await devices.add("ana", timings=WATCHFUL)
    await add_folders(ana, tmp_path, "broken", "fine")
    compare, is_broken = Comparison.run, True

    def run(comparison: Comparison) -> Observation:
        if is_broken and comparison.copy.name == "broken":
            raise error
        return compare(comparison)

    monkeypatch.setattr(Comparison, "run", run)
    write(tmp_path / "broken/folder", second="2")
    report = await eventually(lambda: report_of(ana, "broken"), lambda report: reason in report.reason)
    assert (report.sync_state, report.reason_code) == (SyncState.STALLED, "daemon-stalled")
    await eventually(ana.status, lambda status: report.reason in status.daemon_problems)
    await ana.until_transfers(
        lambda rows: ("broken", SyncState.STALLED) in [(row.name, row.sync_state) for row in rows]
    )

    write(tmp_path / "fine/folder", second="2")
    await until_published(ana, "boats/fine", "second")
    await until_state(ana, "fine", SyncState.UP_TO_DATE)

    is_broken = False
    await until_published(ana, "boats/broken", "second")  # No further event has reported this file.
    await eventually(ana.status, lambda status: not status.daemon_problems)


async def test_a_hung_scan_is_named(devices: Devices, tmp_path: Path, hung_disk: HungDisk) -> None:
    ana = await devices.add("ana", timings=WATCHFUL)
    await add_folders(ana, tmp_path, "nas")
    write(tmp_path / "prepared", second="2")
    hung_disk.path = str(tmp_path / "nas/folder/new")
    (tmp_path / "prepared").rename(hung_disk.path)
    report = await eventually(
        lambda: report_of(ana, "nas"), lambda report: "waiting for a disk" in report.reason
    )
    assert report.sync_state is SyncState.STALLED
    hung_disk.responds.set()
    await until_published(ana, "boats/nas", "new/second")
    await until_state(ana, "nas", SyncState.UP_TO_DATE)


async def test_status_and_other_folders_do_not_wait_for_a_hung_disk(
    devices: Devices, tmp_path: Path, hung_disk: HungDisk
) -> None:
    ana = await devices.add("ana", timings=WATCHFUL)
    await add_folders(ana, tmp_path, "nas", "local")
    hung_disk.path = str(tmp_path / "nas")
    # There are more reports than the event loop has threads.
    for status in await asyncio.gather(*(ana.status() for _ in range(40))):
        (report,) = (report for report in status.synced_folders if report.name == "nas")
        assert (report.sync_state, report.reason_code) == (SyncState.STALLED, "disk-stalled")
    write(tmp_path / "local/folder", second="2")
    await until_published(ana, "boats/local", "second")
    hung_disk.responds.set()
    await until_state(ana, "nas", SyncState.UP_TO_DATE)


async def test_a_disk_that_hangs_during_the_start_delays_no_other_folder(
    devices: Devices, tmp_path: Path, hung_disk: HungDisk
) -> None:
    ana = await devices.add("ana", timings=replace(WATCHFUL, first_scan_wait_seconds=0.1))
    await add_folders(ana, tmp_path, "nas", "local")
    await ana.stop()
    write(tmp_path / "nas/folder", second="2")
    hung_disk.path = str(tmp_path / "nas")
    await ana.start()
    await until(lambda: is_watching(os.getpid(), tmp_path / "local/folder/sub"))
    write(tmp_path / "local/folder", second="2")
    await until_published(ana, "boats/local", "second")
    await eventually(
        ana.status, lambda status: any(hung_disk.path in problem for problem in status.daemon_problems)
    )
    await until_state(ana, "local", SyncState.UP_TO_DATE)
    hung_disk.responds.set()
    await until_published(ana, "boats/nas", "second")
    await until(lambda: is_watching(os.getpid(), tmp_path / "nas/folder/sub"))


@pytest.mark.skipif(sys.platform != "linux", reason="optional: other systems reject such a name")
async def test_a_name_that_is_not_utf8_is_watched_like_any_other(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana", timings=WATCHFUL)
    await add_folders(ana, tmp_path, "archive")
    folder = tmp_path / "archive/folder"
    latin1 = folder / os.fsdecode(b"r\xe9sum\xe9.txt")
    latin1.write_text("text")
    await until_state(ana, "archive", SyncState.PARTIAL)
    latin1.rename(folder / "resume.txt")
    await until_published(ana, "boats/archive", "resume.txt")


async def test_a_new_members_folder_is_watched(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana", timings=WATCHFUL), await devices.add("ben", timings=WATCHFUL)
    await add_folders(ana, tmp_path, "work")
    (tmp_path / "quiet").mkdir()  # Any event in the parent directory would wake a watcher that hangs.
    await ben.sync.add("boats/work", bens := tmp_path / "quiet/bens")
    await arrives(bens / "sub/first", "work")
    await until(lambda: is_watching(os.getpid(), bens / "sub"), what="the folder is watched")
    write(bens, {"sub/first": "edited"})
    await arrives(tmp_path / "work/folder/sub/first", "edited")


async def test_another_tracker_address_does_not_restart_the_engine(devices: Devices) -> None:
    ana = await devices.add("ana")
    host = ana.internals.host
    host.options = host.options.with_flags(listen=ana.settings.listen)
    await host.reconfigure(
        host.options
    )  # From now on, the settings come from the options, as in a real daemon.
    engine = ana.internals.engine
    await host.reconfigure(host.options.with_trackers(*host.options.tracker_urls, "https://127.0.0.1:9"))
    assert ana.internals.engine is engine
    assert "https://127.0.0.1:9" in engine.client.trackers


async def test_a_restart_of_the_engine_finishes_after_ctrl_c(
    devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    engine, is_stopping, may_stop = ana.internals.engine, asyncio.Event(), asyncio.Event()
    stop = engine.stop

    async def stop_slowly() -> None:
        is_stopping.set()
        await may_stop.wait()
        await stop()

    monkeypatch.setattr(engine, "stop", stop_slowly)
    command = asyncio.create_task(ana.call(lambda client: client.config("compress", "never")))
    await is_stopping.wait()
    (handler,) = ana.internals.host.control.calls
    command.cancel()
    await until(lambda: handler.done() or handler.cancelling())
    may_stop.set()
    await asyncio.wait({command})
    await eventually(ana.status, lambda status: status.listen is not None)
