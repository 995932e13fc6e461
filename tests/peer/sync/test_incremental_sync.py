"""One change costs work in proportion to its size, and the checks that depend on unchanged entries still hold."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from peer.home.state_db import StateDatabase
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fast
from testkit.waiting import eventually, until
from trimaran.reports import SyncMode, SyncState


async def until_idle(*devices: Device) -> None:
    for device in devices:
        await eventually(device.sync.list, lambda reports: reports[0].sync_state is SyncState.UP_TO_DATE)


@pytest.mark.parametrize("mode", ["two-way", "receive-only"])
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
    monkeypatch.setattr("peer.storage.update._ignores_case", lambda folder: True)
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
