"""An editor can neither reach files that are not synced, nor assemble a Git repository from several versions."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from peer.manifest import FileEntry, LinkEntry, Manifest
from state_machine.schema.lineage import Lineage
from testkit.files import arrives, read, write
from testkit.peers.devices import Devices
from testkit.peers.fake_seeder import FakeSeeder, fake_seeder
from testkit.peers.manifests import Forged, decode_manifest
from testkit.peers.raw_member import raw_member
from testkit.waiting import eventually, until
from trimaran.chunks import blake3_digest
from trimaran.reports import SyncMode, SyncState

PROJECT = "boats/project"
EMPTY = blake3_digest(b"")


async def test_the_last_editor_cannot_make_a_folder_publish_again_after_its_share_was_deleted(
    devices: Devices, tmp_path: Path
) -> None:
    ana, mal = await devices.add("ana"), await devices.add("mal")
    anas, mals = write(tmp_path / "anas/project", readme="hi"), tmp_path / "mals/project"
    await ana.sync.add(PROJECT, anas)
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
    await ana.until_cached("project")
    await ana.restart()
    await ana.until_sync(lambda report: report.reason_code == "removed")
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
        await mal.publish("project", Manifest.of("folder", [*files, *links]))
        await ben.until_sync(lambda report: report.reason_code == "unsafe-link" or report.ignored)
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


async def test_the_last_editor_cannot_bind_an_old_folder_to_the_owners_new_share(
    devices: Devices, tmp_path: Path
) -> None:
    ana, mal = await devices.add("ana"), await devices.add("mal")
    old, mals = write(tmp_path / "old", readme="hi"), tmp_path / "mals/project"
    await ana.sync.add(PROJECT, old)
    await mal.get(PROJECT, mals.parent)
    await mal.share(write(mals, edit="by mal"), replace=True)
    await arrives(old / "edit", "by mal")
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ana.rm(PROJECT)
    await ana.until_sync(lambda report: report.reason_code == "removed")
    write(old, diary="private")
    new = write(tmp_path / "new", readme="clean")
    await ana.sync.add(PROJECT, new)

    await mal.share(mals, replace=True, force=True)
    await arrives(new / "edit", "by mal")
    reports = {report.folder: report for report in await ana.sync.list()}
    assert reports[str(old)].reason_code == "removed"


@pytest.mark.parametrize(("path", "include"), [("vault.kdbx", []), ("hr/pay.csv", ["*.md"])])
async def test_a_private_file_is_not_adopted_for_its_hash(
    devices: Devices, tmp_path: Path, path: str, include: list[str]
) -> None:
    ana, anas = await devices.add("ana"), write(tmp_path / "anas", {path: "private"})
    await ana.sync.add("boats", anas, include=include)
    name, _, inner = path.partition("/")
    manifest = Manifest.of("folder" if inner else "file", [FileEntry(inner, 7, blake3_digest(b"private"))])
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish(name, manifest)
        report = await ana.until_sync(lambda report: report.present or report.skipped)
    assert report.present == 0


async def test_the_files_of_another_groups_share_are_not_adopted(devices: Devices, tmp_path: Path) -> None:
    ana, mal = await devices.add("ana"), await devices.add("mal")
    await ana.call(lambda client: client.groups.create("board"))
    await ana.share(write(tmp_path / "anas/hr", template="public"), group="board")
    await ana.sync.add("boats", tmp_path / "anas")
    await mal.share(write(tmp_path / "mals/hr", template="public"))
    await ana.until_skipped("hr", "target-exists")


async def test_a_members_rename_does_not_lift_the_patterns_of_a_moved_folder(
    devices: Devices, tmp_path: Path
) -> None:
    ana, mal, old = await devices.add("ana"), await devices.add("mal"), tmp_path / "old"
    await mal.share(write(tmp_path / "project", brief="brief"))
    await ana.sync.add("boats", old, exclude=["salaries"])
    await ana.until_sync(lambda report: report.present == 1)
    moved = old.rename(tmp_path / "new")
    await mal.mv(PROJECT, "boats/other")
    await ana.until_cached("other")
    assert (await ana.sync.add("boats", moved)).exclude == ("salaries",)


async def test_directories_of_a_renamed_share_do_not_complete_a_git_repository(
    devices: Devices, tmp_path: Path
) -> None:
    ana, mal, anas = await devices.add("ana"), await devices.add("mal"), tmp_path / "anas"
    await ana.sync.add("boats", anas, mode="receive-only")
    (tmp_path / "first/project/d/refs").mkdir(parents=True)
    await mal.share(tmp_path / "first/project")
    await ana.until_sync(lambda report: report.present == 1)
    await mal.mv(PROJECT, "boats/other")
    await until((anas / "other/d/refs").is_dir)
    await mal.share(write(tmp_path / "second/project", {"d/HEAD": "head", "last": "last"}))
    await ana.until_sync(lambda report: report.present == 2)
    assert not ((anas / "project/d/HEAD").exists() and (anas / "project/d/refs").exists())


async def test_a_forged_skip_does_not_complete_a_git_repository(devices: Devices, tmp_path: Path) -> None:
    ana, mal, anas = await devices.add("ana"), await devices.add("mal"), write(tmp_path / "anas", readme="hi")
    await ana.sync.add(PROJECT, anas)
    await mal.get(PROJECT, tmp_path / "mals")
    mals = write(tmp_path / "mals/project", {"d/HEAD": "head"})
    await mal.share(mals, replace=True)
    await arrives(anas / "d/HEAD", "head")
    shutil.rmtree(mals / "d")
    await mal.share(mals, replace=True)
    await until(lambda: not (anas / "d").exists())
    (mals / "d/refs").mkdir(parents=True)
    await mal.share(mals, replace=True)
    await until((anas / "d/refs").is_dir)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)

    (head,) = (await ana.internals.engine.client.list_files("boats")).files
    async with fake_seeder(devices, "eve") as eve:
        stamp = head.lineage.stamp + 1
        manifest = Manifest.of("folder", [FileEntry("d/HEAD", 0, EMPTY, stamp=stamp)])
        await eve.publish("project", manifest, lineage=Lineage(((stamp, stamp),)))
        await ana.until_sync(lambda report: report.ignored or (anas / "d/HEAD").exists())
    assert not (anas / "d/HEAD").exists()


async def test_a_known_file_with_a_false_size_is_not_up_to_date(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await ana.sync.add(PROJECT, write(tmp_path / "anas", thesis="my thesis"))
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish(
            "project", Manifest.of("folder", [FileEntry("thesis", 3, blake3_digest(b"my thesis"))])
        )
        await ana.until_sync(lambda report: report.reason_code == "bad-manifest")


async def test_another_spelling_does_not_hide_a_git_repository(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    files = [FileEntry(path, 0, EMPTY) for path in ("Docs/HEAD", "Docs/refs/main", "docs/HEAD", "readme")]
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish("project", Manifest.of("folder", files))
        await ana.sync.add(PROJECT, tmp_path / "anas", mode="mirror")
        await ana.until_sync(lambda report: report.reason_code == "unsafe-path")
    assert read(tmp_path / "anas") == {"readme": b""}


async def forged_lineage(seeder: FakeSeeder, *ranges: tuple[int, int]) -> Lineage:
    """Return a lineage whose stamps count from the share's first version, which is in the current timeline."""
    await seeder.trackers.whoami()  # Any response has the position.
    first_stamp = seeder.trackers.position.timeline
    return Lineage(tuple((first_stamp + first, first_stamp + last) for first, last in ranges))


async def test_a_forged_skip_does_not_offer_another_groups_manifest(devices: Devices, tmp_path: Path) -> None:
    ana, anas = await devices.add("ana"), write(tmp_path / "anas", readme="")
    engine = ana.internals.engine
    await ana.call(lambda client: client.groups.create("board"))
    await ana.share(write(tmp_path / "hr", layoffs="secret"), group="board")
    (secret,) = (await engine.client.list_files("board")).files
    await ana.sync.add(PROJECT, anas)
    manifest = Manifest.of("folder", [FileEntry("last", 0, EMPTY), FileEntry("readme", 0, EMPTY)])
    async with fake_seeder(devices, "mal") as mal:
        sizes: dict[str, Any] = {
            "size_bytes": secret.size_bytes,
            "pieces": secret.pieces,
            "piece_bytes": secret.piece_bytes,
        }
        await mal.publish("project", manifest, sent=Forged(secret.manifest_id, b"", []), **sizes)
        (bait,) = (await engine.client.list_files("boats")).files
        await mal.publish("project", manifest)
        await arrives(anas / "last", "")
        await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
        group = engine.agent.credentials.require_group("boats")

        def is_offered() -> bool:
            offered = engine.offers.offered_versions(group, bait.file_id)
            return any(version.manifest_id == secret.manifest_id for version in offered)

        await mal.publish("project", manifest, sent=Forged(secret.manifest_id, b"", []), **sizes)
        await mal.publish("project", manifest, lineage=await forged_lineage(mal, (0, 2), (4, 4)))
        await ana.until_sync(
            lambda report: is_offered() or report.reason_code in ("no-peers", "content-gone", "bad-manifest")
        )
        assert not is_offered()


@pytest.mark.parametrize("mode", ["two-way", "replica", "restricted-replica"])
@pytest.mark.ci_cases("two-way")
async def test_a_withdrawn_file_does_not_return_through_a_later_version_of_its_author(
    devices: Devices, tmp_path: Path, mode: str
) -> None:
    ben, ana, anas, bens = await devices.add("ben"), await devices.add("ana"), tmp_path / "a", tmp_path / "b"
    await ana.sync.add(PROJECT, write(anas, readme="", leak="secret"), allow_mass_deletion=True)
    if mode != "two-way":
        await ben.replicas.add("boats", bens)
    else:
        await ben.sync.add(PROJECT, bens)
        await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await eventually(lambda: ana.log(PROJECT), lambda versions: versions[0].seeders == 2)
    await ben.stop()
    write(anas, leak=None)
    await eventually(lambda: ana.file_paths(PROJECT), lambda paths: paths == ["readme"])
    await ana.rm(f"{PROJECT}@1")
    async with fake_seeder(devices, "mal") as mal:
        # Ana's folder merges the forged skip, which makes her the author of a version with the bait.
        skip = await forged_lineage(mal, (2, 2))
        bait = FileEntry("leak", 6, blake3_digest(b"secret"), stamp=skip.stamp)
        await mal.publish("project", Manifest.of("folder", [bait]), lineage=skip)
        await eventually(lambda: ana.log(PROJECT), lambda versions: versions[-1].version == 4)
        await mal.leave()
    if mode == "restricted-replica":
        await ana.call(lambda client: client.sync.editors(PROJECT, "owner"))
    await ben.start()
    head = (await ana.log(PROJECT))[-1]
    await eventually(lambda: devices.request_manifest(ben, head.manifest_id), bool)
    if mode == "two-way":
        # On its way to the head, the folder may apply the version that deleted the file.
        await ben.until_sync(
            lambda report: report.sync_state is SyncState.UP_TO_DATE or report.reason_code == "content-gone"
        )
    else:
        await ben.until_transfers(
            lambda rows: (
                any(row.reason_code in ("missing-pieces", "content-gone") for row in rows)
                or (anas / "leak").exists()
            )
        )
    assert not await (await raw_member(devices, "ana")).is_served(ben, head.manifest_id)


async def test_a_deleted_share_does_not_return_through_a_merge_by_its_author(
    devices: Devices, tmp_path: Path
) -> None:
    ana, anas = (
        await devices.add("ana"),
        write(tmp_path / "anas", {"leak/file": "secret", "note/other": "note"}),
    )
    await ana.share(anas / "leak")
    (leak,) = await ana.log("boats/leak")
    encoded = await devices.request_manifest(ana, leak.manifest_id)
    assert encoded is not None
    await ana.rm("boats/leak")
    await ana.sync.add("boats/note", anas / "note")
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    async with fake_seeder(devices, "mal") as mal:
        # Ana's folder merges the forged skip, which makes her the author of a version with the deleted file.
        await mal.publish(
            "note", decode_manifest(leak.manifest_id, encoded), lineage=await forged_lineage(mal, (1, 1))
        )
        await eventually(lambda: ana.log("boats/note"), lambda versions: len(versions) == 3)
        await mal.trackers.rename_file("boats", "note", "leak")
        await mal.leave()
    await ana.until_cached("leak")
    await ana.restart()
    report = await ana.until_sync(
        lambda report: report.reason_code in ("missing-pieces", "no-peers", "content-gone") or report.present
    )
    assert not report.present and (await ana.log("boats/leak"))[-1].seeders == 0
