"""An editor cannot use a deleted share, a link or a forged listing to reach files that are not synced."""

from __future__ import annotations

from pathlib import Path

import pytest

from peer.chunks import blake3_digest
from peer.manifest import FileEntry, LinkEntry, Manifest
from testkit.files import arrives, read, write
from testkit.peers.devices import Devices
from testkit.peers.fake_seeder import fake_seeder
from testkit.waiting import eventually, until
from trimaran.reports import SyncMode, SyncState

PROJECT = "boats/project"
EMPTY = blake3_digest(b"")


@pytest.mark.parametrize("synced", [PROJECT, "boats"])
async def test_the_last_editor_cannot_make_a_folder_publish_again_after_its_share_was_deleted(
    devices: Devices, tmp_path: Path, synced: str
) -> None:
    ana, mal = await devices.add("ana"), await devices.add("mal")
    anas, mals = write(tmp_path / "anas/project", readme="hi"), tmp_path / "mals/project"
    await ana.sync.add(synced, anas if synced == PROJECT else anas.parent)
    await eventually(lambda: ana.ls("boats"), bool)
    await mal.get(PROJECT, mals.parent)
    await mal.share(write(mals, edit="by mal"), replace=True)
    await arrives(anas / "edit", "by mal")
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ana.rm(PROJECT)
    await ana.until_sync(lambda report: report.present == 0)
    write(anas, diary="private")

    await mal.share(mals)
    await mal.share(write(mals, last="last"), replace=True)
    if synced == PROJECT:
        await ana.until_cached("project")
        await ana.restart()
        await ana.until_sync(lambda report: report.reason_code == "removed")
    else:
        await arrives(anas / "last", "last")
        assert "diary" not in read(anas)
    assert await mal.file_paths(PROJECT) == ["edit", "last", "readme"]


@pytest.mark.parametrize("mode", ["two-way", "mirror"])
async def test_an_included_link_neither_replaces_nor_serves_a_file_that_is_not_included(
    devices: Devices, tmp_path: Path, mode: SyncMode
) -> None:
    ben, bens = await devices.add("ben"), tmp_path / "bens"
    async with fake_seeder(devices, "mal") as mal:
        files = [FileEntry("a.md", 0, EMPTY)]
        await mal.publish("project", Manifest.of("folder", files))
        await ben.sync.add(PROJECT, bens, mode=mode, include=["*.md"])
        await arrives(bens / "a.md", "")
        write(bens, guessed="private", script="own")
        files += [FileEntry("guessed", 7, blake3_digest(b"private")), FileEntry("script", 0, EMPTY)]
        links = [LinkEntry("x.md", "guessed"), LinkEntry("y.md", "script")]
        await mal.publish("project", Manifest.of("folder", files, [], links))
        await ben.until_sync(lambda report: report.reason_code == "unsafe-link")
    assert read(bens) == {"a.md": b"", "guessed": b"private", "script": b"own"}


async def test_a_saved_manifest_is_checked_against_the_listing(devices: Devices, tmp_path: Path) -> None:
    ana, anas = await devices.add("ana"), tmp_path / "anas"
    await ana.sync.add("boats", anas, include=["*.md"])
    manifest = Manifest.of("file", [FileEntry("", 0, EMPTY)])
    async with fake_seeder(devices, "mal") as mal:
        mals_device = await devices.sign_in("mal")
        await mal.publish("a.md", manifest)
        await until((anas / "a.md").exists)
        await mals_device.mv("boats/a.md", "taxes.csv")
        await until((anas / "taxes.csv").exists)
        write(anas, {"taxes.csv": "private"})
        await mals_device.rm("boats/taxes.csv")
        await ana.until_sync(lambda report: report.present == 0 and not report.pending)
        # The patterns would not apply to the name of a folder.
        await mal.publish("taxes.csv", manifest, kind="folder", editors="all")
        await ana.until_skipped("taxes.csv", "bad-manifest")
    assert len(await ana.log("boats/taxes.csv")) == 1
