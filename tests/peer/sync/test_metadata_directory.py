"""Where a synced folder keeps its staging and trash, and what that directory tells about the folder."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from peer.manifest import LinkEntry, Manifest, ManifestError
from testkit.files import arrives, names, read, write
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import eventually, until
from trimaran.reports import SyncMode, SyncState


async def until_up_to_date(device: Device) -> None:
    await device.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[Path]:
    """The mount point of an empty disk, in a read-only directory."""
    parent = write(tmp_path / "mnt")
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4k", "none", parent], check=False).returncode:
        pytest.skip("nothing can be mounted here")
    try:
        subprocess.run(["mount", "--bind", write(tmp_path / "disk"), write(parent / "volume")], check=True)
        subprocess.run(["mount", "-o", "remount,ro", parent], check=True)
        yield write(parent / "volume/lost+found").parent
    finally:
        subprocess.run(["umount", "-l", parent], check=True)


@pytest.mark.parametrize("mode", ["two-way", "mirror"])
async def test_a_folder_needs_nothing_from_its_parent(
    volume: Path, devices: Devices, tmp_path: Path, mode: SyncMode
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas = write(tmp_path / "site", page="first", Page="twin", large="x" * 10_000)
    await ana.sync.add("boats/site", anas)
    await fails("cannot-switch", ben.sync.add("boats/site", volume, mode="mirror", check="true"))
    await ben.sync.add("boats/site", volume, mode=mode)
    await arrives(volume / "page", "first")
    write(anas, page="second")
    await arrives(volume / "page", "second")
    assert [Path(entry.stored_at).read_text() for entry in await ben.trash.list()] == ["first"]
    assert (volume / ".trimaran").stat().st_mode & 0o777 == 0o700

    write(volume, added="added")
    await until(lambda: read(volume) == read(anas))
    await until_up_to_date(ben)
    assert names(volume) - names(anas) == {"lost+found"}

    await ben.stop()
    subprocess.run(["umount", "-l", volume], check=True)
    await ben.start()
    await ben.until_sync(lambda report: report.reason_code == "directory-missing")


async def test_the_trash_follows_the_mode_and_is_hidden_from_git(devices: Devices, tmp_path: Path) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "srv/site"
    modes: list[SyncMode] = ["receive-only", "two-way", "mirror"]
    for mode in modes:
        await ben.sync.add("boats/site", bens, mode=mode)
        await ana.share(write(tmp_path / "site", page=mode), replace=True)
        await arrives(bens / "page", mode)
        await until_up_to_date(ben)
    assert [Path(entry.stored_at).parents[2] for entry in await ben.trash.list()] == [bens, bens.parent]
    git = ["git", f"--git-dir={tmp_path}/git", f"--work-tree={bens}"]
    subprocess.run([*git, "init", "-q"], check=True)
    assert subprocess.check_output([*git, "status", "--porcelain"], text=True) == "?? page\n"


async def test_sync_continues_after_the_metadata_is_deleted(devices: Devices, tmp_path: Path) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    anas = write(tmp_path / "anas", page="first")
    await ana.sync.add("boats/site", anas)
    await ben.sync.add("boats/site", bens)
    await until_up_to_date(ben)
    shutil.rmtree(bens / ".trimaran")
    write(anas, page="second")
    await arrives(bens / "page", "second")
    write(bens, added="added")
    await eventually(lambda: ana.file_paths("boats/site"), lambda paths: paths == ["added", "page"])


@pytest.mark.parametrize("target", [".trimaran", "./.TRIMARAN/trash", "self/.trimaran./trash"])
def test_no_link_leads_into_the_metadata(target: str) -> None:
    with pytest.raises(ManifestError):
        Manifest.of("folder", [LinkEntry("link", target)])


async def test_a_restored_backup_undoes_nothing(devices: Devices, tmp_path: Path) -> None:
    ana, folder = await devices.add("ana"), tmp_path / "folder"
    site = write(folder, dict.fromkeys("abcd", "first"))
    await ana.sync.add("boats/site", folder)
    await ana.until_sync(lambda report: report.present == 1 and report.sync_state is SyncState.UP_TO_DATE)
    backup = shutil.copytree(folder, tmp_path / "backup")
    write(site, a="newer text", e="added")
    ben = await devices.add("ben")
    await ben.sync.add("boats/site", tmp_path / "bens")
    await arrives(tmp_path / "bens/a", "newer text")
    await arrives(tmp_path / "bens/e", "added")
    await until_up_to_date(ana)

    await ana.stop()
    shutil.rmtree(folder)
    backup.rename(folder)
    await ana.start()
    await until_up_to_date(ana)
    assert read(site).items() >= {("a", b"newer text"), ("e", b"added")}
