"""`sync.wait` returns only when a folder has published and received everything, and otherwise says why not."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from testkit.files import read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.trackers.in_memory import unreachable
from testkit.waiting import HANG_SECONDS
from trimaran.errors import Exit
from trimaran.reports import SyncFolder, SyncState

SHARE = "boats/work"
FILES = {f"notes/{number}": str(number) for number in range(12)}


@pytest.fixture
async def ana(devices: Devices, tmp_path: Path) -> Device:
    ana = await devices.add("ana")
    await ana.sync.add(SHARE, write(tmp_path / "anas", FILES, readme="readme"))
    return ana


async def test_a_save_arrives_once_both_devices_have_waited(
    ana: Device, devices: Devices, tmp_path: Path
) -> None:
    ben, anas, bens = await devices.add("ben"), tmp_path / "anas", tmp_path / "bens"
    await fails("not-synced", ben.sync.wait())
    await ben.sync.add("boats", bens)
    # No event reports a write through a hard link outside the folder.
    (tmp_path / "link").hardlink_to(anas / "readme")
    for folder in (None, "boats", SHARE, anas / "notes"):
        (tmp_path / "link").write_text(f"saved before waiting for {folder}")
        progress: list[SyncFolder] = []
        (report,) = await ana.sync.wait(folder, on_progress=progress.append)
        assert report.sync_state is SyncState.UP_TO_DATE and progress
        await ben.sync.wait()
        assert read(bens / "work") == read(anas)
    await fails("not-synced", ana.sync.wait("boats/other"))
    await fails("not-synced", ana.sync.wait(tmp_path))


async def test_a_version_is_received_although_its_event_is_late(
    ana: Device, devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben = await devices.add("ben")
    await ben.sync.add(SHARE, tmp_path / "bens")
    await ben.sync.wait()
    views = ben.internals.engine.agent.views
    apply_change = views.apply_change
    monkeypatch.setattr(
        views, "apply_change", lambda key, change: change.is_event or apply_change(key, change)
    )
    write(tmp_path / "anas", late="late")
    await ana.sync.wait()
    await ben.sync.wait()
    assert read(tmp_path / "bens") == read(tmp_path / "anas")
    await ana.rm(SHARE)
    await fails("removed", ben.sync.wait())


async def test_what_needs_the_user_is_an_error_after_the_rest_is_published(
    ana: Device, tmp_path: Path
) -> None:
    anas = tmp_path / "anas"
    shutil.rmtree(anas / "notes")
    error = await fails("needs-answer", ana.sync.wait())
    assert error.exit_code == Exit.CONFLICT and f"not published: {anas}/notes/0" in error.details
    write(anas, later="later")
    await fails("needs-answer", ana.sync.wait())
    assert "later" in await ana.file_paths(SHARE)
    write(anas, FILES)
    await ana.sync.wait()

    (write(anas, last="last") / "link").symlink_to(tmp_path)
    error = await fails("not-shareable", ana.sync.wait())
    assert str(anas / "link") in error.details[0] and "last" in await ana.file_paths(SHARE)
    (anas / "link").unlink()

    await ana.sync.pause(SHARE)
    await fails("paused", ana.sync.wait())
    await ana.sync.resume(SHARE)
    await ana.sync.wait()


async def test_it_does_not_wait_forever_for_a_device_or_a_tracker(
    ana: Device, devices: Devices, tmp_path: Path
) -> None:
    await ana.stop()
    ben = await devices.add("ben", timings=fast(give_up_seconds=0.5))
    await ben.sync.add(SHARE, tmp_path / "bens")
    assert (await fails("no-peers", ben.sync.wait())).exit_code == Exit.UNFINISHED
    assert (await fails("timeout", ben.sync.wait(timeout_seconds=0.5))).exit_code == Exit.UNFINISHED
    await ana.start()
    await ben.sync.wait(timeout_seconds=HANG_SECONDS)
    await unreachable(devices.trackers)
    await ben.until_offline()
    error = await fails("cluster-unavailable", ben.sync.wait(timeout_seconds=0.5))
    assert error.exit_code == Exit.CLUSTER_UNAVAILABLE


async def test_a_rollout_names_a_file_that_keeps_changing(ana: Device, tmp_path: Path) -> None:
    async def keep_writing() -> None:
        with (tmp_path / "anas/log").open("wb", buffering=0) as file:
            while file.write(b"."):
                await asyncio.sleep(0.01)

    await ana.restart(timings=fast(link_wait_seconds=0.5, settle_seconds=30))
    writing = asyncio.create_task(keep_writing())
    notes: list[str] = []
    try:
        await ana.rollout(SHARE, wait=True, on_note=notes.append)
    finally:
        writing.cancel()
    assert notes == [f"Changes to {tmp_path}/anas/log are not published."]
