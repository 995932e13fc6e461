"""The content of a published version is kept: by `share`, across restarts, on a filling disk, and for a tag."""

from __future__ import annotations

import asyncio
import logging
import random
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from peer.storage.history import History
from peer.storage.rows import TrashRow
from peer.storage.threads import OnRead
from testkit.files import read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.waiting import eventually, until
from trimaran.reports import Progress, Status

MIB = 1 << 20


def blob(seed: int, size_bytes: int = MIB) -> bytes:
    return random.Random(seed).randbytes(size_bytes)


@dataclass
class Disk:
    """A small disk, which holds the history stores of the `homes`, and `other_bytes`."""

    total_bytes: int = 40 * MIB
    other_bytes: int = 0
    homes: list[Path] = field(default_factory=list)

    @property
    def free_bytes(self) -> int:
        chunks = (path for home in self.homes for path in home.glob("history/*"))
        return self.total_bytes - self.other_bytes - sum(path.stat().st_size for path in chunks)

    async def add(self, devices: Devices, user: str, **settings: Any) -> Device:
        device = await devices.add(user, **settings)
        self.homes.append(device.settings.home)
        return device


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    small, disk_usage = Disk(), shutil.disk_usage

    def usage(path: Any) -> Any:
        real = disk_usage(path)
        is_small = any(map(Path(path).is_relative_to, small.homes))
        return real._replace(total=small.total_bytes, free=small.free_bytes) if is_small else real

    monkeypatch.setattr(shutil, "disk_usage", usage)
    return small


@contextmanager
def paused_capture(
    monkeypatch: pytest.MonkeyPatch, path: str, *, is_after: bool = False
) -> Iterator[threading.Event]:
    """Pause before or after the first copy of a path, until the block ends. Yield an event that is set then."""
    has_paused, may_continue, write_chunks = threading.Event(), threading.Event(), History._write

    def write_and_pause(history: History, row: TrashRow, *arguments: Any) -> bool:
        is_written = is_after and write_chunks(history, row, *arguments)
        if row.path == path and not has_paused.is_set():
            has_paused.set()
            may_continue.wait()
        return is_written or write_chunks(history, row, *arguments)

    monkeypatch.setattr(History, "_write", write_and_pause)
    try:
        yield has_paused
    finally:
        may_continue.set()


async def status(device: Device) -> Status:
    return await device.call(lambda client: client.status())


async def kept(device: Device, shared: str = "boats/model") -> list[int]:
    """Return the numbers of the versions that are wholly in a device's history store."""
    store = device.internals.engine.store
    contents = {row.content for row in store.index.chunked_trash()}
    manifests = {version.version: store.manifest(version.manifest_id) for version in await device.log(shared)}
    return [
        number
        for number, manifest in manifests.items()
        if manifest and contents.issuperset(file.file_hash for file in manifest.files)
    ]


async def until_kept(device: Device, *numbers: int) -> None:
    await eventually(lambda: kept(device), lambda found: set(numbers) <= set(found))


async def save(device: Device, folder: Path, **files: bytes) -> None:
    """Change files of the synced folder `model`, and wait until that is published."""
    number = (await device.log("boats/model"))[-1].version
    write(folder, files)
    await eventually(lambda: device.log("boats/model"), lambda versions: versions[-1].version > number)


async def add_folder(device: Device, folder: Path) -> None:
    await device.sync.add("boats/model", folder)
    await device.until_sync(lambda report: report.sync_state == "up-to-date")


async def fetch(device: Device, version: str, tmp_path: Path) -> dict[str, bytes]:
    await device.get(f"boats/model@{version}", target := tmp_path / f"{device.user}-{version}")
    return read(target / "model")


# --- `share` ---


async def test_a_model_larger_than_the_default_budget_is_rolled_back_right_after_share(
    devices: Devices, disk: Disk, tmp_path: Path
) -> None:
    ana, progress = await disk.add(devices, "ana"), list[Progress]()
    assert (await status(ana)).history_budget_bytes == 4 * MIB
    model = write(tmp_path / "model", weights=blob(1, 6 * MIB))
    assert (await ana.share(model, on_progress=progress.append)).history == ""
    assert await kept(ana) == [1]
    assert (progress[-1].message, progress[-1].done_bytes) == ("copying into the history", 6 * MIB)
    await ana.share(write(model, weights=blob(2, 6 * MIB)), replace=True)
    await ana.restore("boats/model@1")
    assert await fetch(ana, "3", tmp_path) == {"weights": blob(1, 6 * MIB)}


async def test_a_version_is_offered_while_share_copies_it(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    with paused_capture(monkeypatch, "model/weights") as has_paused:
        sharing = asyncio.create_task(ana.share(write(tmp_path / "model", weights=blob(1))))
        await until(has_paused.is_set)
        assert await fetch(ben, "1", tmp_path) == {"weights": blob(1)}
        assert not sharing.done() and (await status(ana)).history_pending_bytes == MIB
    assert (await sharing).history == ""


async def test_share_says_that_a_file_changed_before_it_was_copied(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    with paused_capture(monkeypatch, "model/weights") as has_paused:
        sharing = asyncio.create_task(ana.share(model := write(tmp_path / "model", weights=blob(1))))
        await until(has_paused.is_set)
        write(model, weights=blob(2))
    assert "model/weights changed before it was copied" in (await sharing).history


async def test_a_version_that_does_not_fit_evicts_nothing_and_is_copied_once_it_does(
    devices: Devices, disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sync.publish.capture.RETRY_FACTOR", 0)  # Or a slow machine would wait long.
    ana = await disk.add(devices, "ana", timings=fast(rescan_seconds=0.2))
    await ana.share(model := write(tmp_path / "model", weights=blob(1, 3 * MIB)))
    disk.other_bytes = 32 * MIB
    shared = await ana.share(write(model, weights=blob(2, 3 * MIB)), replace=True)
    assert "no room for 3.0 MiB" in shared.history
    assert (await kept(ana), (await status(ana)).history_no_room_bytes) == ([1], 3 * MIB)
    disk.other_bytes = 0
    await until_kept(ana, 1, 2)
    await eventually(lambda: status(ana), lambda report: not report.history_no_room_bytes)


async def test_versions_that_are_shared_by_hand_do_not_fill_the_disk(
    devices: Devices, disk: Disk, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "trimaran.peer.history")
    ana = await disk.add(devices, "ana")
    for seed in range(1, 6):
        await ana.share(write(tmp_path / "model", weights=blob(seed, 6 * MIB)), replace=True)
    assert await kept(ana) == [4, 5]
    assert "boats/model: evicted 1 file (6.0 MiB) from the history" in caplog.text


@pytest.mark.parametrize("history_bytes", [None, 4 * MIB])
async def test_a_version_that_is_shared_by_hand_outlasts_automatic_saves(
    devices: Devices, disk: Disk, tmp_path: Path, history_bytes: int | None
) -> None:
    ana = await disk.add(devices, "ana", history_bytes=history_bytes)
    await add_folder(ana, model := write(tmp_path / "model", weights=blob(0)))
    await save(ana, model, weights=blob(1))
    await save(ana, model, weights=blob(2))
    submitted = await ana.share(model, replace=True, message="Submitted")
    for seed in range(3, 8):
        await save(ana, model, weights=blob(seed))
    assert 2 not in await kept(ana)
    assert await fetch(ana, str(submitted.version), tmp_path) == {"weights": blob(2)}


async def test_another_share_does_not_keep_the_snapshot_of_a_withdrawn_version(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, laptop = (
        await devices.add("ana"),
        await devices.sign_in("ana", machine="laptop", home=tmp_path / "laptop-home"),
    )
    with paused_capture(monkeypatch, "model/secret", is_after=True) as has_paused:
        sharing = asyncio.create_task(ana.share(write(tmp_path / "model", secret=blob(1))))
        await until(has_paused.is_set)
        await ana.share(write(tmp_path / "other", secret=blob(1)))
        await laptop.share(write(tmp_path / "laptop/model", notes=b"clean"), replace=True, force=True)
        await ana.rm("boats/model@1")
        await ana.internals.engine.offers.wait_for_withdrawals(
            ana.internals.engine.agent.credentials.require_group("boats")
        )
    await sharing
    assert [row.path for row in ana.internals.engine.store.index.chunked_trash()] == ["other/secret"]


# --- Restarts and other files ---


@pytest.mark.parametrize("is_synced", [False, True])
async def test_a_restart_continues_the_copying(devices: Devices, tmp_path: Path, is_synced: bool) -> None:
    ana, model = await devices.add("ana"), write(tmp_path / "model", weights=blob(1))
    with pytest.MonkeyPatch.context() as crash:
        crash.setattr(History, "lacking", lambda *_: iter(()))
        await (add_folder(ana, model) if is_synced else ana.share(model))
        assert await kept(ana) == []
        await ana.stop()
    await ana.start()
    await until_kept(ana, 1)


async def test_the_copying_continues_if_share_is_interrupted(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    has_begun, capture = threading.Event(), History.capture

    def copy_until_stopped(history: History, rows: object, on_read: OnRead) -> None:
        monkeypatch.setattr(History, "capture", capture)
        has_begun.set()
        while True:
            on_read(0)
            time.sleep(0.01)

    monkeypatch.setattr(History, "capture", copy_until_stopped)
    sharing = asyncio.create_task(ana.share(write(tmp_path / "model", weights=blob(1))))
    await until(has_begun.is_set)
    sharing.cancel()
    await asyncio.wait([sharing])
    await until_kept(ana, 1)


@pytest.mark.parametrize("free_bytes", [6 * MIB, MIB // 2])
async def test_other_files_on_the_disk_evict_nothing(
    devices: Devices, disk: Disk, tmp_path: Path, free_bytes: int
) -> None:
    ana = await disk.add(devices, "ana")
    await add_folder(ana, model := write(tmp_path / "model", poster=blob(1, MIB // 2), plan=b"1"))
    await until_kept(ana, 1)
    for seed in range(2, 5):
        await save(ana, model, poster=blob(seed, MIB // 2))
    disk.other_bytes = disk.free_bytes - free_bytes
    await save(ana, model, plan=b"2")
    await asyncio.to_thread(ana.internals.engine.history.collect)
    assert (await kept(ana))[:4] == [1, 2, 3, 4]
    assert (await status(ana)).history_budget_bytes == 4 * MIB


async def test_a_held_file_is_not_copied(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await add_folder(ana, model := write(tmp_path / "model", weights=b"1"))
    await save(ana, write(model, {".env": "PASSWORD=1"}), weights=b"2")
    await ana.restart()
    await until_kept(ana, 2)
    assert b"PASSWORD=1" not in read(ana.settings.home / "history").values()


# --- Tags ---


async def test_a_tagged_version_outlasts_its_publisher_the_budget_and_the_working_copy(
    devices: Devices, tmp_path: Path
) -> None:
    ana, cleo = await devices.add("ana"), await devices.add("cleo")
    laptop = await devices.sign_in("ana", machine="laptop", home=tmp_path / "laptop-home", history_bytes=1000)
    files = {"weights": blob(1), "config": b"1"}
    await ana.share(write(tmp_path / "model", files))
    await ana.share(write(tmp_path / "model", weights=blob(2)), replace=True)
    await laptop.get("boats/model", tmp_path / "laptop")
    await laptop.tag("boats/model@1", "v1")
    await ana.stop()

    await laptop.unshare("boats/model", force=True)
    await laptop.trash.empty()
    assert await asyncio.to_thread(laptop.internals.engine.history.make_room, [], 1, frees_home=True)
    await laptop.restart()
    assert await fetch(cleo, "v1", tmp_path) == files


async def test_a_version_is_kept_while_it_has_any_tag(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana", history_bytes=1000, timings=fast(rescan_seconds=0.1))
    laptop, history = (
        await devices.sign_in("ana", machine="laptop", home=tmp_path / "laptop-home"),
        ana.internals.engine.history,
    )

    async def after_collection() -> list[int]:
        await asyncio.to_thread(history.collect)
        return await kept(ana)

    for number, tags in ((1, ("stable", "v1")), (2, ("next",))):
        await ana.share(write(tmp_path / "model", weights=blob(number)), replace=True)
        for tag in tags:
            await ana.tag("boats/model", tag)
    await laptop.untag("boats/model", "stable")
    await laptop.untag("boats/model", "next")
    await eventually(after_collection, lambda numbers: numbers == [1])


async def test_a_replica_relieves_the_device_that_has_tagged_a_version(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana", timings=fast(rescan_seconds=0.1))
    await ana.share(write(tmp_path / "model", weights=blob(1)))
    await ana.tag("boats/model", "v1")
    assert ana.internals.engine.offers.pinned()
    nas = await devices.sign_in("ana", machine="nas", home=tmp_path / "nas-home")
    await nas.replicas.add("boats", tmp_path / "replica")
    await until(lambda: not ana.internals.engine.offers.pinned())
    laptop = await devices.sign_in("ana", machine="laptop", home=tmp_path / "laptop-home")
    await laptop.tag("boats/model", "stable")
    assert await kept(laptop) == []
    await nas.call(lambda client: client.replicas.remove("boats"))
    await until(ana.internals.engine.offers.pinned)


async def test_a_withdrawal_removes_the_content_of_a_tagged_version(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await ana.share(model := write(tmp_path / "model", weights=b"mistake"))
    await ana.tag("boats/model", "v1")
    await ana.share(write(model, weights=b"corrected"), replace=True)
    await ana.rm("boats/model@1")

    async def stored() -> list[bytes]:
        await asyncio.to_thread(ana.internals.engine.history.collect)
        return list(read(ana.settings.home / "history").values())

    await eventually(stored, lambda chunks: chunks == [b"corrected"])


@pytest.mark.parametrize("code", ["no-space", "content-gone"])
async def test_a_version_that_cannot_be_kept_gets_no_tag(
    devices: Devices, disk: Disk, tmp_path: Path, code: str
) -> None:
    ana = await disk.add(devices, "ana", timings=fast(restore_wait_seconds=0.5))
    disk.other_bytes = 36 * MIB
    await ana.share(model := write(tmp_path / "model", weights=blob(1, 3 * MIB)))
    if code != "no-space":
        await ana.share(write(model, weights=b"2"), replace=True)
        disk.other_bytes = 0
    error = await fails(code, ana.tag("boats/model@1", "v1"))
    assert "was not tagged" in error.message and not (await ana.log("boats/model"))[-1].tags
