"""A fault or a user's save between two system calls of an update."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from peer.home.records import WorkingCopy
from peer.storage.rows import RowChanges
from peer.storage.updates import updater
from testkit.files import arrives, read, write
from testkit.peers.devices import Devices, fast
from testkit.waiting import eventually, until
from trimaran.reports import SyncState
from trimaran.system.entries import DirEntryRef, rename_in_use


@pytest.mark.parametrize("is_applied", [True, False])
async def test_an_interrupted_chmod_is_not_published(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_applied: bool
) -> None:
    ana, ben, anas, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "a", tmp_path / "b"
    await ana.sync.add("boats/work", write(anas, script="true"))
    await ben.sync.add("boats/work", bens)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    fchmod, attempts = os.fchmod, []

    def fail(descriptor: int, mode: int) -> None:
        if is_applied:
            fchmod(descriptor, mode)
        attempts.append(mode)
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patches:
        patches.setattr(os, "fchmod", fail)
        (anas / "script").chmod(0o755)
        await until(lambda: bool(attempts))
        await ben.stop()
    if is_applied:
        (anas / "script").chmod(0o644)
        await eventually(lambda: ana.log("boats/work"), lambda versions: len(versions) == 3)
    write(anas, later="later")
    await ben.start()
    await arrives(bens / "later", "later")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert os.access(bens / "script", os.X_OK) != is_applied


async def test_a_file_that_is_saved_just_before_its_deletion_keeps_its_name(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben, anas, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "a", tmp_path / "b"
    await ana.sync.add("boats/work", write(anas, note="old", other="other"))
    await ben.sync.add("boats/work", bens)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)

    def save_first(source: DirEntryRef, target: DirEntryRef) -> None:
        if source.name == "note":
            write(bens, note="edited")
        rename_in_use(source, target)

    monkeypatch.setattr(updater, "rename_in_use", save_first)
    write(anas, note=None)
    await eventually(lambda: ana.log("boats/work"), lambda versions: len(versions) == 3)
    assert await ana.file_paths("boats/work") == ["note", "other"]


async def test_a_directory_of_an_interrupted_update_is_not_taken_for_the_users_own(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben, anas, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "a", tmp_path / "b"
    await ana.sync.add("boats/work", write(anas, note="old"))
    await ben.sync.add("boats/work", bens, mode="receive-only")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)

    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patches:
        patches.setattr(updater.Updater, "_sync", fail)
        (anas / "empty").mkdir()
        await until((bens / "empty").exists)
        await ben.stop()
    (anas / "empty").rmdir()
    await eventually(lambda: ana.log("boats/work"), lambda versions: len(versions) == 3)
    write(anas, note="new")
    await ben.start()
    await arrives(bens / "note", "new")
    assert not (bens / "empty").exists()


async def test_a_deletion_is_published_although_the_interrupted_download_is_discarded(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben, anas, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "a", tmp_path / "b"
    snapshot = devices.trackers.snapshot()
    await ana.sync.add("boats/work", write(anas, note="old"))
    await ben.sync.add("boats/work", bens)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    index = ben.internals.engine.store.index
    save = index.apply_row_changes

    def fail_for_draft(copy: WorkingCopy, rows: RowChanges) -> None:
        if "b/draft" in rows:
            raise OSError(errno.ENOSPC, "No space left on device")
        save(copy, rows)

    with monkeypatch.context() as patches:
        patches.setattr(index, "apply_row_changes", failing := Mock(side_effect=fail_for_draft))
        write(anas, draft="new")
        await until(lambda: any("b/draft" in call.args[1] for call in failing.call_args_list))
        assert (bens / "draft").read_text() == "new"
        await ben.stop()
    write(bens, draft=None)
    devices.trackers.restore(snapshot)
    await eventually(lambda: ana.ls("boats"), bool)
    await ben.start(timings=fast(rescan_seconds=3600))
    await until(lambda: not (anas / "draft").exists())


async def test_a_move_that_has_not_begun_does_not_count_as_done_if_its_file_is_deleted(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben, anas, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "a", tmp_path / "b"
    await ana.sync.add("boats/work", write(anas, {"plan": "old", "drafts/text": "text"}))
    await ben.sync.add("boats/work", bens)
    await ben.sync.wait()
    await ana.stop()
    (write(anas, plan=None) / "drafts").rename(anas / "plan")
    failing_drop = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    with monkeypatch.context() as patches:
        patches.setattr(updater.Updater, "_drop", failing_drop)
        await ana.start()
        await until(lambda: failing_drop.called)
        await ben.stop()
    write(bens, {"drafts/text": None})
    await ben.start()
    for device in (ben, ana):
        await device.sync.wait()
    assert read(anas) == read(bens) == {"plan/text": b"text"}
