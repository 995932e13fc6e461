"""A folder never waits for a change that it will not publish."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from testkit.files import arrives, read, write
from testkit.peers.devices import Devices
from testkit.waiting import until
from trimaran.reports import SyncState

SHARE = "boats/work"


@pytest.mark.parametrize("replacement", [{}, {"shoot": "a file"}], ids=["deleted", "replaced by a file"])
async def test_a_directory_is_removed_above_files_that_were_excluded_later(
    devices: Devices, tmp_path: Path, replacement: dict[str, str]
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas = write(tmp_path / "anas", {"shoot/raw/1": "raw", "shoot/notes": "notes", "other": "other"})
    bens = write(tmp_path / "bens")
    await ana.sync.add(SHARE, anas)
    await ben.sync.add(SHARE, bens)
    await until(lambda: read(bens) == read(anas))
    await ben.sync.add(SHARE, exclude=["/shoot/raw"])
    shutil.rmtree(bens / "shoot")
    write(bens, replacement)
    await until(lambda: not (anas / "shoot/notes").exists())
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert read(anas)["shoot/raw/1"] == b"raw"


async def test_a_local_file_has_the_path_of_one_that_the_folder_skips(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas = write(tmp_path / "anas", {".vscode/settings.json": "ana's", "plan": "plan"})
    bens = write(tmp_path / "bens")
    await ana.sync.add(SHARE, anas)
    await ben.sync.add(SHARE, bens)
    await ben.until_left_out("unsafe-path")
    write(bens, {".vscode/settings.json": "ben's", "later": "later"})
    await arrives(anas / "later", "later")
    report = await ben.until_sync(
        lambda report: report.sync_state not in (SyncState.WAITING, SyncState.SYNCING)
    )
    assert (report.sync_state, report.reason_code) == (SyncState.PARTIAL, "local-changes")
    assert "--allow-unsafe" in report.reason
    assert read(anas)[".vscode/settings.json"] == b"ana's"
