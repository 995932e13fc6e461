"""The history store in running devices: what it captures and absorbs, and when it lets go."""

from __future__ import annotations

import random
import sys
import time
from pathlib import Path

import pytest

from peer.sync.publish import capture
from testkit.files import write
from testkit.peers.devices import Device, Devices
from testkit.waiting import eventually, until

TALK = random.Random(1).randbytes(2 << 20)


async def until_published(device: Device, number: int) -> None:
    await eventually(lambda: device.log("boats/work"), lambda versions: versions[-1].version >= number)


async def until_captured(device: Device, files: int) -> None:
    await until(
        lambda: len({row.content for row in device.internals.engine.store.index.chunked_trash()}) >= files
    )


@pytest.mark.parametrize("in_background", [False, True])
async def test_a_large_file_that_no_other_device_received_can_be_brought_back(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_background: bool
) -> None:
    if in_background:
        monkeypatch.setattr(capture, "FOREGROUND_BYTES_MAX", 0)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.sync.add("boats/work", work := write(tmp_path / "work", talk=TALK))
    await until_captured(ana, 1)
    write(work, talk=TALK[::-1])
    await until_published(ana, 2)
    await ana.restart()
    await ben.get("boats/work@1", tmp_path / "old")
    assert (tmp_path / "old/work/talk").read_bytes() == TALK


@pytest.mark.skipif(sys.platform != "linux", reason="optional: files are absorbed at once only on Linux")
async def test_a_replaced_file_is_absorbed_and_counts_towards_the_budget(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ben.call(lambda client: client.config("history_size", "8M"))
    for data in (TALK, TALK + b"more"):
        await ana.share(write(tmp_path / "work", talk=data), replace=True)
        await ben.get("boats/work", tmp_path / "bens", replace=True)
    await eventually(ben.trash.list, lambda entries: entries[0].is_in_history)
    assert not list(tmp_path.glob("bens/.trimaran/trash/*"))
    status = await ben.call(lambda client: client.status())
    assert len(TALK) <= status.history_bytes < status.history_budget_bytes == 8 << 20
    await ben.trash.empty()
    assert not await ben.trash.list()


@pytest.mark.parametrize("how", ["withdraw", "purge", "leave"])
async def test_a_snapshot_leaves_the_disk_with_its_version(
    devices: Devices, tmp_path: Path, how: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ben.sync.add("boats/work", work := write(tmp_path / "work", notes="mistake"))
    await until_captured(ben, 1)
    write(work, notes="corrected")
    await until_published(ana, 2)
    engine = ben.internals.engine

    async def is_gone() -> bool:
        await engine.cleaner.clean(time.time())
        return all(path.read_text() != "mistake" for path in engine.store.history_chunks.folder.iterdir())

    assert not await is_gone()
    if how == "withdraw":
        await ana.rm("boats/work@1")
    elif how == "purge":
        await ana.rm("boats/work")
        await until(lambda: any(row.version for row in engine.store.index.unlisted_snapshots()))
        assert not await is_gone()  # The share can still be restored.
        await ana.call(lambda client: client.purge("boats/work"))
    else:
        await ben.call(lambda client: client.groups.leave("boats"))
    await until(is_gone)


async def test_a_small_share_can_be_restored_although_nobody_has_fetched_it(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    await ana.share(write(tmp_path, note="first") / "note")
    await ana.share(write(tmp_path, note="second") / "note", replace=True)
    await ana.restore("boats/note@1")
    await ana.get("boats/note", tmp_path / "restored")
    assert (tmp_path / "restored/note").read_text() == "first"
