"""Downloads onto disks that fail, fill up, or are not connected, and onto unusual file systems."""

from __future__ import annotations

import asyncio
import errno
import os
import stat
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from peer.storage.staging import Staging
from testkit.files import corrupt, disk_space, names
from testkit.peers.devices import Device, Devices, fails, fast
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import Progress, State
from trimaran.system.entries import Tree, rename_new

needs_root = pytest.mark.skipif(
    os.geteuid() != 0 or sys.platform != "linux", reason="mounting a disk needs root"
)


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
async def test_a_failed_fsync_after_the_last_piece_fails_the_download(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """The kernel reports a write-back error only once, so the next fsync would succeed."""
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(3 << 20))
    ada, ben = await devices.add("ada"), await devices.add("ben", timings=fast(flush_seconds=0.01))
    await ada.share(source)
    has_all = threading.Event()

    def fail_late(*_: object) -> None:
        if not has_all.is_set():
            has_all.wait(20)
            raise OSError(code, os.strerror(code))

    def note(progress: Progress) -> None:
        if progress.done_bytes == progress.size_bytes:
            has_all.set()

    with monkeypatch.context() as patched:
        patched.setattr(Staging, "_sync_file", fail_late)
        with pytest.raises(TrimaranError) as failed:
            await ben.get("boats/hull.bin", tmp_path / "there", on_progress=note)
    assert failed.value.exit_code is (Exit.NO_SPACE if code == errno.ENOSPC else Exit.UNFINISHED)
    assert not (tmp_path / "there/hull.bin").exists()
    (staged,) = tmp_path.glob("there/.*.part/*")
    corrupt(staged)  # Simulate the data that the disk lost.
    await ben.get("boats/hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def half_done(devices: Devices, source: Path, folder: Path) -> Device:
    """Return ben's device, with a paused download of a file that ada shares."""
    source.write_bytes(os.urandom(2 << 20))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    getting = asyncio.create_task(ben.get(f"boats/{source.name}", folder, down_bytes_per_second=1 << 20))
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes)
    await ben.transfers.pause(f"boats/{source.name}")
    await asyncio.gather(getting, return_exceptions=True)
    return ben


@pytest.mark.parametrize("is_mount_point", [False, pytest.param(True, marks=needs_root)])
async def test_a_download_waits_for_its_disk(
    devices: Devices, tmp_path: Path, *, is_mount_point: bool
) -> None:
    source, there, away = tmp_path / "hull.bin", tmp_path / "there", tmp_path / "away"
    ben = await half_done(devices, source, there)
    done_bytes = (await ben.transfers.list())[0].done_bytes
    await ben.stop()
    there.rename(away)
    if is_mount_point:  # The mount point now shows a different file system.
        there.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", str(there)], check=True)
    try:
        await ben.start()
        getting = asyncio.create_task(ben.get("boats/hull.bin", there))
        await ben.until_transfers(lambda rows: rows[0].reason_code == "directory-missing")
        assert [row.state for row in await ben.transfers.list()] == [State.WAITING]
        assert not there.exists() or names(there) == set()
    finally:
        if is_mount_point:
            subprocess.run(["umount", str(there)], check=True)
            there.rmdir()
    away.rename(there)
    assert (await getting).received_bytes == (2 << 20) - done_bytes
    assert (there / "hull.bin").read_bytes() == source.read_bytes()


async def test_a_deleted_file_is_downloaded_again(devices: Devices, tmp_path: Path) -> None:
    """The peer still serves the deleted file, until it notices."""
    source, there = tmp_path / "hull.bin", tmp_path / "there"
    source.write_bytes(os.urandom(1 << 20))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    for folder in (there, there, tmp_path / "elsewhere"):
        await ben.get("boats/hull.bin", folder)
        assert (folder / "hull.bin").read_bytes() == source.read_bytes()
        (folder / "hull.bin").unlink()


async def test_a_share_with_only_changed_metadata_is_seeded_again(devices: Devices, tmp_path: Path) -> None:
    """This happens after a restore from a backup, or on a file system with unstable inode numbers."""
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(1 << 20))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    await ada.stop()
    content = source.read_bytes()
    source.rename(tmp_path / "old")
    source.write_bytes(content)
    await ada.start()
    await ben.get("boats/hull.bin", tmp_path / "there")
    assert [row.state for row in await ada.transfers.list()] == [State.COMPLETE]
    os.utime(source)
    assert (await ada.verify("boats/hull.bin")).state is State.COMPLETE


async def test_zeros_are_neither_sent_nor_stored(devices: Devices, tmp_path: Path) -> None:
    source = tmp_path / "disk.img"
    with source.open("wb") as file:
        file.write(os.urandom(1 << 20))
        file.truncate(100 << 20)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    assert (await ben.get("boats/disk.img", tmp_path / "there")).received_bytes < 2 << 20
    assert (tmp_path / "there/disk.img").read_bytes() == source.read_bytes()
    assert (tmp_path / "there/disk.img").stat().st_blocks * 512 < 4 << 20


async def test_the_umask_of_the_command_sets_the_file_modes(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command's umask may differ from the daemon's. Files inherit the Unix group of a team's folder."""
    source, there = tmp_path / "boat", tmp_path / "there"
    (source / "inner").mkdir(parents=True)
    (source / "inner/hull").write_bytes(b"x")
    there.mkdir()
    there.chmod(0o2775)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    monkeypatch.setattr("trimaran.client.own_umask", lambda: 0o027)  # The daemon shares this process.
    await ben.get("boats/boat", there)
    modes = [
        stat.S_IMODE((there / item).stat().st_mode) for item in ("boat", "boat/inner", "boat/inner/hull")
    ]
    assert [oct(mode) for mode in modes] == ["0o2750", "0o2750", "0o640"]


# --- unusual file systems ---------------------------------------------------------------------------


async def with_a_small_share(devices: Devices) -> Device:
    (devices.directory / "boat").write_bytes(os.urandom(10_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(devices.directory / "boat")
    return ben


@pytest.mark.parametrize(("blocks", "free"), [(0, 0), (10_000, 100)])
async def test_a_download_that_fits_is_not_rejected(
    devices: Devices, tmp_path: Path, blocks: int, free: int
) -> None:
    """Some file systems do not report their size."""
    ben = await with_a_small_share(devices)
    with disk_space(total_bytes=4096 * blocks, free_bytes=4096 * free):
        await ben.get("boats/boat", tmp_path / "there")


async def test_a_file_too_large_for_the_file_system_is_not_reported_as_a_full_disk(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(*_: object) -> None:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))

    ben = await with_a_small_share(devices)
    monkeypatch.setattr(Staging, "reserve", reject)
    rejected = await fails("file-too-large", ben.get("boats/boat", tmp_path / "there"))
    assert rejected.exit_code is Exit.DENIED


@pytest.mark.parametrize("kind", ["file", "folder"])
def test_downloads_work_without_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """The shared folders of virtual machines support neither hard links nor a no-replace rename."""

    def no_link(*_: object, **__: object) -> None:
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr("trimaran.system.posix.entries._rename", lambda *_: False)
    monkeypatch.setattr(os, "link", no_link)
    source = tmp_path / "source"
    if kind == "file":
        source.write_bytes(b"new")
    else:
        source.mkdir()
        (source / "new").write_bytes(b"")
    with Tree(tmp_path) as tree:
        rename_new(tree.at("source"), tree.at("target"))
        assert names(tmp_path) == {"target"}
        source.mkdir()
        with pytest.raises(FileExistsError):
            rename_new(tree.at("source"), tree.at("target"))


async def test_changed_inodes_lose_no_progress(devices: Devices, tmp_path: Path) -> None:
    there = tmp_path / "there"
    ben = await half_done(devices, tmp_path / "hull.bin", there)
    done_bytes = (await ben.transfers.list())[0].done_bytes
    await ben.stop()
    there.rename(tmp_path / "old")
    subprocess.run(["cp", "-a", str(tmp_path / "old"), str(there)], check=True)
    await ben.start()
    assert (await ben.get("boats/hull.bin", there)).received_bytes == (2 << 20) - done_bytes
