"""One change costs work in proportion to its size, and the checks that depend on unchanged entries still hold."""

from __future__ import annotations

import os
import sys
import threading
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from peer.home.state_db import StateDatabase
from peer.sharing.offers import Offers
from peer.storage.updates.updater import Outcome, Updater
from peer.sync.scan import watcher
from peer.sync.scan.comparison import Comparison
from peer.sync.state.local_state import Observation
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fast
from testkit.waiting import eventually, until
from trimaran.reports import SyncMode, SyncState
from trimaran.system import file_systems


async def until_idle(*devices: Device) -> None:
    for device in devices:
        await eventually(device.sync.list, lambda reports: reports[0].sync_state is SyncState.UP_TO_DATE)


@pytest.mark.parametrize("mode", ["two-way", "receive-only"])
@pytest.mark.ci_cases("two-way")
async def test_one_change_reads_the_rows_of_few_other_files(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: SyncMode
) -> None:
    timings = fast(rescan_seconds=3600)
    ana, ben = await devices.add("ana", timings=timings), await devices.add("ben", timings=timings)
    anas, bens = write(tmp_path / "anas", {"old/first": "1", "z/note": "0"}), tmp_path / "bens"
    for number in range(600):
        (anas / f"old/{number}").mkdir()
    await ana.sync.add("boats/data", anas)
    await ben.sync.add("boats/data", bens, mode=mode)
    await until_idle(ana, ben)
    read_rows, counts = StateDatabase.read, Counter[int]()

    def counted(database: StateDatabase, sql: str, values: tuple[object, ...]) -> list[tuple[Any, ...]]:
        rows = read_rows(database, sql, values)
        counts[version] += len(rows)
        return rows

    version = 0
    monkeypatch.setattr(StateDatabase, "read", counted)
    # The full scans that follow `sync add` may still run during the first changes.
    while version == 0 or counts[version] > 300:
        version += 1
        assert version < 8, counts
        write(anas, {"z/note": str(version), f"z/new-{version}": "new"})
        await arrives(bens / "z/note", str(version))
        await until_idle(ana, ben)


@pytest.fixture
def walks(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count how often each directory is listed, by its name."""
    scandir, counts = os.scandir, Counter[str]()

    def counted(path: Any) -> Any:
        counts[str(path).rpartition("/")[2]] += 1
        return scandir(path)

    monkeypatch.setattr(os, "scandir", counted)
    return counts


@pytest.mark.skipif(
    sys.platform != "linux", reason="optional: only inotify is trusted to report every change"
)
async def test_a_first_sync_walks_a_large_tree_once_and_still_sees_later_changes(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, walks: Counter[str]
) -> None:
    monkeypatch.setattr("peer.sync.scan.scanner.PATHS_MAX", 10)
    anas = write(tmp_path / "anas/data", {"note": "old"} | {f"photos/{number}": "x" for number in range(20)})
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.sync.add("boats/data", anas)
    write(anas, note="new")
    await eventually(lambda: ana.ls("boats"), bool)
    await ben.sync.add("boats/data", bens := tmp_path / "bens", mode="receive-only", include=("note",))
    await arrives(bens / "note", "new")
    await until_idle(ana)
    assert walks["photos"] == 1


@pytest.mark.skipif(
    sys.platform != "linux", reason="optional: only inotify is trusted to report every change"
)
async def test_a_send_only_folder_is_walked_once_to_publish_it_and_once_under_the_watcher(
    devices: Devices, tmp_path: Path, walks: Counter[str]
) -> None:
    ana = await devices.add("ana")
    await ana.sync.add("boats/data", write(tmp_path / "data", {"photos/a": "a"}), mode="send-only")
    await until_idle(ana)
    assert walks["photos"] == 2


@pytest.mark.skipif(
    sys.platform != "linux", reason="optional: only inotify is trusted to report every change"
)
async def test_a_slow_first_scan_neither_blocks_the_start_nor_runs_twice(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, walks: Counter[str]
) -> None:
    ana = await devices.add("ana", timings=fast(first_scan_wait_seconds=0.1, rescan_seconds=3600))
    await ana.sync.add("boats/data", anas := write(tmp_path / "data", {"photos/a": "a"}))
    await until_idle(ana)
    await ana.stop()
    scandir, disk_responds = os.scandir, threading.Event()

    def slow(path: Any) -> Any:
        if str(path).endswith("/photos"):
            assert disk_responds.wait(60), "the start has waited for the scan"
        return scandir(path)

    monkeypatch.setattr(os, "scandir", slow)
    walks.clear()
    await ana.start()
    await ana.until_sync(lambda report: report.reason_code == "scanning")
    disk_responds.set()
    await until_idle(ana)
    write(anas, note="new")
    await eventually(lambda: ana.file_paths("boats/data"), lambda paths: "note" in paths)
    assert walks["photos"] == 1


@pytest.mark.skipif(
    sys.platform != "linux", reason="optional: only inotify is trusted to report every change"
)
async def test_only_a_folder_without_reliable_events_is_scanned_while_it_is_idle(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, walks: Counter[str]
) -> None:
    monkeypatch.setattr(file_systems, "reports_all_changes", lambda folder: folder.name == "local")
    ana = await devices.add("ana", timings=fast(rescan_seconds=0.05))
    for name in ("local", "network"):
        await ana.sync.add(f"boats/{name}", write(tmp_path / name, {f"{name}-photos/a": "a"}))
    walks.clear()
    await until(lambda: walks["network-photos"] >= 20)
    assert walks["local-photos"] < 10


@pytest.mark.parametrize("added", ["repo/refs/main", "repo/Refs./main"])
async def test_a_change_cannot_complete_a_git_repository_with_unchanged_files(
    devices: Devices, tmp_path: Path, added: str
) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    await ana.share(write(tmp_path / "data", {"repo/HEAD": "1", "other": "1"}))
    await ben.sync.add("boats/data", bens, mode="receive-only")
    await until_idle(ben)
    await ana.share(write(tmp_path / "data", {added: "2", "other": "2"}), replace=True)
    await ben.until_left_out("unsafe-path")
    assert read(bens) == {"repo/HEAD": b"1", "other": b"2"}

    # The skipped path is still reported after a version that does not touch it.
    await ana.share(write(tmp_path / "data", other="3"), replace=True)
    await arrives(bens / "other", "3")
    await ben.until_left_out("unsafe-path")


async def test_a_new_name_that_clashes_with_an_unchanged_file_is_skipped(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "mac/data"
    await ana.share(write(tmp_path / "data", readme="old"))
    await ben.sync.add("boats/data", bens, mode="receive-only")
    await until_idle(ben)
    monkeypatch.setattr("peer.storage.updates.inspection._ignores_case", lambda folder: True)
    (bens / "README").hardlink_to(bens / "readme")  # On such a disk, both names lead to the same file.
    await ana.share(write(tmp_path / "data", README="new"), replace=True)
    await ben.until_sync(lambda report: report.reason_code in ("name-clash", "not-all-written"))
    assert read(bens) == {"readme": b"old", "README": b"old"}


async def test_unchanged_files_count_when_a_deletion_is_weighed(devices: Devices, tmp_path: Path) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    files = {f"{folder}/{number}": "1" for folder in "ab" for number in range(10)}
    anas = write(tmp_path / "anas", files)
    await ana.sync.add("boats/data", anas)
    await ben.sync.add("boats/data", bens)
    await until_idle(ana, ben)
    (anas / "a").rename(tmp_path / "a")
    await until(lambda: not (bens / "a").exists())
    (anas / "b").rename(tmp_path / "b")
    await ana.until_sync(lambda report: report.reason_code == "mass-deletion")


async def test_a_folder_that_returns_is_watched_again_before_any_periodic_check(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "CHECK_SECONDS", 3600)
    ana = await devices.add("ana", timings=fast(rescan_seconds=3600))
    await ana.sync.add("boats/data", anas := write(tmp_path / "work/data", {"photos/a": "a"}))
    await until_idle(ana)
    await ana.stop()
    (tmp_path / "elsewhere").mkdir()
    moved = anas.rename(tmp_path / "elsewhere/data")
    await ana.start()
    await ana.until_sync(lambda report: report.sync_state is not SyncState.UP_TO_DATE)
    moved.rename(anas)
    await until_idle(ana)
    write(anas, {"photos/b": "the scan that follows the return may find this file"})
    await eventually(lambda: ana.file_paths("boats/data"), lambda paths: "photos/b" in paths)
    write(anas, {"photos/c": "only a watch finds this file"})
    await eventually(lambda: ana.file_paths("boats/data"), lambda paths: "photos/c" in paths)


@pytest.mark.skipif(
    sys.platform != "linux", reason="optional: only inotify is trusted to report every change"
)
@pytest.mark.parametrize("mode", ["two-way", "receive-only"])
async def test_an_edit_among_the_writes_of_a_large_update_is_found_without_a_full_scan(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: SyncMode
) -> None:
    timings = fast(rescan_seconds=3600)
    ana, ben = await devices.add("ana", timings=timings), await devices.add("ben", timings=timings)
    anas, bens = write(tmp_path / "anas", {"photos/first": "1"}), tmp_path / "bens"
    await ana.share(anas, "boats", name="data")
    await ben.sync.add("boats/data", bens, mode=mode)
    await arrives(bens / "photos/first", "1")
    await until_idle(ben)
    apply_plan, compare = Updater.apply_plan, Comparison.run
    edits_in_partial_scans: set[str] = set()

    def apply_and_edit(*arguments: Any, **options: Any) -> Outcome:
        outcome = apply_plan(*arguments, **options)
        if row := outcome.rows.get("bens/photos/7"):
            # Only the ctime shows this edit, and the clock for it may be coarse.
            while (file := bens / "photos/7").stat().st_ctime_ns == row.ctime_ns:
                file.write_text("!")
                os.utime(file, ns=(row.signature.mtime_ns, row.signature.mtime_ns))
        return outcome

    def record_edit(comparison: Comparison) -> Observation:
        found = compare(comparison)
        if comparison.only is not None and (found.has_unread or found.row_updates):
            edits_in_partial_scans.update(comparison.only)
        return found

    monkeypatch.setattr("peer.sync.scan.scanner.PATHS_MAX", 10)
    monkeypatch.setattr(Updater, "apply_plan", apply_and_edit)
    monkeypatch.setattr(Comparison, "run", record_edit)
    write(anas, {f"photos/{number}": str(number) for number in range(50)})
    await ana.share(anas, "boats", name="data", replace=True)
    await until(lambda: "bens/photos/7" in edits_in_partial_scans)


async def test_only_a_complete_first_copy_is_offered_without_a_lookup(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    offer, claims = Offers.offer, []

    async def record_claim(*arguments: Any, has_all_files: bool = False) -> None:
        claims.append(has_all_files)
        await offer(*arguments, has_all_files=has_all_files)

    monkeypatch.setattr(Offers, "offer", record_claim)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "data", a="a", b="b"), "boats")
    assert claims.count(True) == 1
    write(tmp_path / "own/data", a="a")
    await ben.get("boats/data", tmp_path / "own")
    await ben.get("boats/data", tmp_path / "part", include=("a",))
    assert claims.count(True) == 1
    await ben.get("boats/data", tmp_path / "all")
    assert claims.count(True) == 2
