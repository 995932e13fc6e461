"""Finishing a download: staged files move into place while other peers read them, and existing files are preserved."""

from __future__ import annotations

import asyncio
import errno
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from peer.storage.index import Index
from peer.storage.trash import TRASH
from peer.storage.updates import updater
from testkit.files import corrupt, names, paths_below, read
from testkit.peers.devices import Device, Devices, fails
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import Progress, State
from trimaran.system.entries import DirEntryRef, exchange, remove_tree, rename_new


@pytest.fixture(autouse=True)
def whole_trash(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the history store from absorbing large files before `trashed` has read them."""
    monkeypatch.setattr("peer.sharing.cleanup.PROMPT_BYTES_MIN", 1 << 40)


def trashed(folder: Path) -> list[bytes]:
    """Return the contents of the files in the trash of a folder."""
    return sorted(path.read_bytes() for path in paths_below(folder / TRASH) if path.is_file())


@pytest.mark.parametrize("older", [False, True])
async def test_a_folder_is_served_while_its_files_are_moved_into_place(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, older: bool
) -> None:
    ben, versions = await two_versions(devices, tmp_path / "there")
    if not older:
        await ben.unshare("boats/boat", force=True)
    engine, reads = ben.internals.engine, []

    def read_and_rename(source: DirEntryRef, target: DirEntryRef) -> None:
        (download,) = engine.downloads.active
        assert download.manifest is not None
        for entry in download.manifest.files:
            got = engine.store.read_range(download.group, entry, 0, entry.size_bytes)
            reads.append(got is not None and bytes(got) == versions[1][entry.path])
        rename_new(source, target)

    monkeypatch.setattr(updater, "rename_new", read_and_rename)
    await ben.get("boats/boat", tmp_path / ("there" if older else "elsewhere"), replace=True)
    assert reads and all(reads)


@pytest.mark.skipif(os.geteuid() != 0, reason="becoming somebody else needs root")
def test_a_replaced_read_only_folder_is_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tmp_path.chmod(0o777)
    monkeypatch.chdir(tmp_path)  # Only root can enter the parent folders.
    os.seteuid(65534)
    try:
        inner = Path("boat/hold")
        inner.mkdir(parents=True)
        (inner / "hull").write_bytes(b"old")
        for folder in (inner, inner.parent):
            folder.chmod(0o555)
        remove_tree(inner.parent)
        assert names(Path()) == set()
    finally:
        os.seteuid(0)


# --- replacing an older version -------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["file", "folder"])
async def test_a_new_version_replaces_an_unchanged_previous_version(
    devices: Devices, tmp_path: Path, kind: str
) -> None:
    source = tmp_path / "source/boat"
    source.parent.mkdir()
    changed = source
    if kind == "folder":
        source.mkdir()
        changed = source / "hull"
        (source / "mast").write_bytes(os.urandom(700_000))
    changed.write_bytes(os.urandom(900_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    there = tmp_path / "there"
    await ben.get("boats/boat", there)
    with changed.open("ab") as file:
        file.write(b"a flag")
    shared = await ada.share(source, replace=True)
    assert [row.manifest_id for row in await ada.transfers.list()] == [shared.manifest_id]

    with pytest.raises(TrimaranError) as rejected:
        await ben.get("boats/boat", there)
    assert (rejected.value.exit_code, rejected.value.code) == (Exit.CONFLICT, "target-exists")
    assert "--replace" in rejected.value.hint
    report = await ben.get("boats/boat", there, replace=True)
    got = there / "boat" / "hull" if kind == "folder" else there / "boat"
    assert got.read_bytes() == changed.read_bytes()
    assert report.received_bytes <= 256 << 10
    assert names(there) == {"boat", ".trimaran"}
    assert trashed(there) == [changed.read_bytes().removesuffix(b"a flag")]
    (row,) = await ben.transfers.list()
    assert (row.state, row.manifest_id) == (State.COMPLETE, report.manifest_id)

    # Ben's peer serves the new version, and a second `get` has nothing to do.
    await ada.unshare("boats/boat", force=True)
    cleo = await devices.add("cleo")
    assert (await cleo.get("boats/boat", tmp_path / "elsewhere")).received_bytes == report.size_bytes
    assert (await ben.get("boats/boat", there, replace=True)).received_bytes == 0


@pytest.mark.parametrize("touched", ["edited", "edited with its time kept", "added", "linked", "not fetched"])
@pytest.mark.ci_cases("edited with its time kept", "added")
async def test_local_changes_are_preserved(devices: Devices, tmp_path: Path, touched: str) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there/boat"
    source.mkdir(parents=True)
    (source / "hull").write_bytes(os.urandom(1000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    if touched == "not fetched":
        there.mkdir(parents=True)
    else:
        await ben.get("boats/boat", there.parent)
    if touched == "linked":
        there.rename(tmp_path / "moved")
        there.symlink_to(tmp_path / "moved")
    elif touched == "edited":
        (there / "hull").write_bytes(b"painted")
    elif touched == "edited with its time kept":  # Encrypted containers behave like this.
        corrupt(there / "hull")
    else:
        (there / "notes").write_bytes(b"mine")
    before = {path.name: path.read_bytes() for path in there.iterdir()}
    (source / "hull").write_bytes(os.urandom(1000))
    await ada.share(source, replace=True)
    with pytest.raises(TrimaranError) as rejected:
        await ben.get("boats/boat", there.parent)
    assert (rejected.value.exit_code, rejected.value.code) == (Exit.CONFLICT, "target-exists")
    report = await ben.get("boats/boat", there.parent, replace=True)
    if touched == "linked":
        assert read(tmp_path / "moved") == before
        assert report.trash_path is not None and Path(report.trash_path).readlink() == tmp_path / "moved"
    elif "notes" in before:
        assert (there / "notes").read_bytes() == before["notes"]
        (there / "notes").unlink()
    else:
        assert report.trashed_changes == [str(there / "hull")]
        assert report.trash_path is not None and Path(report.trash_path).read_bytes() == before["hull"]
    assert read(there) == read(source)
    assert names(there.parent) <= {"boat", ".trimaran"}


async def test_a_download_may_start_while_the_previous_one_is_cleaned_up(
    devices: Devices, tmp_path: Path
) -> None:
    """A rejected download updates the offers in the background, which must not disturb the next download."""
    source, there = tmp_path / "source/hull", tmp_path / "there"
    source.parent.mkdir()
    source.write_bytes(os.urandom(1000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    await ben.get("boats/hull", there)
    source.write_bytes(os.urandom(1000))
    shared = await ada.share(source, replace=True)
    await fails("target-exists", ben.get("boats/hull", there))
    await ben.get("boats/hull", there, replace=True)
    assert await devices.request_manifest(ben, shared.manifest_id)
    assert (there / "hull").read_bytes() == source.read_bytes()


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="mounting needs root")
@pytest.mark.parametrize("how", [["-t", "tmpfs", "tmpfs"], ["--bind", "."]])
async def test_a_mount_point_is_not_replaced(devices: Devices, tmp_path: Path, how: list[str]) -> None:
    """The error must name the mount point, and not report a disk failure."""
    source, there = tmp_path / "source/boat", tmp_path / "there/boat"
    for folder in (source, there):
        folder.mkdir(parents=True)
    process = await asyncio.create_subprocess_exec("mount", *how, str(there), cwd=source)
    if await process.wait():
        pytest.skip("nothing can be mounted here")
    try:
        (there / "hull").write_bytes(b"old")
        ada, ben = await devices.add("ada"), await devices.add("ben")
        await ben.share(there)
        new = tmp_path / "new"
        new.write_bytes(b"new")
        await ada.share(new, name="boat", force=True)
        rejected = await fails("name-clash", ben.get("boats/boat", there.parent, replace=True))
        assert str(there) in rejected.message
        assert read(there) == {"hull": b"old"}
    finally:
        process = await asyncio.create_subprocess_exec("umount", "-l", str(there))
        await process.wait()


async def test_a_file_that_replaced_an_empty_folder_is_preserved(devices: Devices, tmp_path: Path) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there/boat"
    (source / "hold").mkdir(parents=True)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    await ben.get("boats/boat", there.parent)
    (there / "hold").rmdir()
    there.rmdir()
    there.write_bytes(b"the user's own")
    (source / "hull").write_bytes(b"new")
    await ada.share(source, replace=True)
    await ben.get("boats/boat", there.parent, replace=True)
    assert trashed(there.parent) == [b"the user's own"]
    assert (there / "hull").read_bytes() == b"new"


async def test_a_version_edited_during_the_download_is_kept(devices: Devices, tmp_path: Path) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.mkdir(parents=True)
    (source / "hull").write_bytes(os.urandom(3_000_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    await ben.get("boats/boat", there)
    (source / "hull").write_bytes(os.urandom(3_000_000))
    await ada.share(source, replace=True)

    edits: list[int] = []

    def touch(progress: Progress) -> None:
        if progress.state is State.DOWNLOADING and progress.done_bytes < progress.size_bytes and not edits:
            edits.append((there / "boat/hull").write_bytes(b"mine"))

    report = await ben.get(
        "boats/boat", there, replace=True, down_bytes_per_second=2_000_000, on_progress=touch
    )
    assert report.trashed_changes == [str(there / "boat/hull")]
    assert trashed(there) == [b"mine"]
    assert (there / "boat/hull").read_bytes() == (source / "hull").read_bytes()
    assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE]


async def two_versions(devices: Devices, there: Path) -> tuple[Device, list[dict[str, bytes]]]:
    """Return ben's device and the contents of two versions. Ben has the first one, and ada shares the second one."""
    source = devices.directory / "source/boat"
    source.mkdir(parents=True)
    for name in ("hull", "mast"):
        (source / name).write_bytes(os.urandom(1000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    await ben.get("boats/boat", there)
    versions = [read(source)]
    (source / "hull").write_bytes(os.urandom(1000))
    await ada.share(source, replace=True)
    return ben, [*versions, read(source)]


def cut_off(*_: object, **__: object) -> None:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


class Killed(Exception):
    """Simulates a kill, so no handler for disk errors catches it."""


@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize("after", ["journal", "first rename", "exchange", "moving aside"])
@pytest.mark.ci_cases("first rename-True", "moving aside-True")
async def test_an_interrupted_replacement_is_finished_later(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, after: str, *, restarted: bool
) -> None:
    """Neither version is lost, and the old one is not mistaken for a local change."""
    there = tmp_path / "there"
    ben, versions = await two_versions(devices, there)
    steps_left = {"journal": 0, "first rename": 1, "exchange": 2, "moving aside": 4}[after]

    def step(source: DirEntryRef, target: DirEntryRef, act: Any = rename_new) -> Any:
        nonlocal steps_left
        if not steps_left:
            raise Killed
        steps_left -= 1
        return act(source, target)

    def swap(one: DirEntryRef, other: DirEntryRef) -> Any:
        return step(one, other, (lambda *_: False) if after == "moving aside" else exchange)

    def kill(*_: object) -> None:
        raise Killed

    with monkeypatch.context() as patched:
        patched.setattr(updater, "rename_new", step)
        patched.setattr(updater, "exchange", swap)
        patched.setattr(updater, "sync_open_folder", kill)
        with pytest.raises(TrimaranError):
            await ben.get("boats/boat", there, replace=True)
    assert after == "moving aside" or read(there / "boat") in versions
    if restarted:
        await ben.restart()
    report = await ben.get("boats/boat", there, replace=True)
    assert report.trashed_changes == []
    assert report.received_bytes == 0
    assert read(there / "boat") == versions[1]
    assert trashed(there) == [versions[0]["hull"]]
    assert names(there) == {"boat", ".trimaran"}
    assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE]


async def test_edits_of_the_new_version_after_an_interrupted_replacement_are_kept(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kill came right after the rename, and then the user edited the new version."""
    there = tmp_path / "there"
    ben, _ = await two_versions(devices, there)
    with monkeypatch.context() as patched:
        patched.setattr(updater, "sync_open_folder", cut_off)
        with pytest.raises(TrimaranError):
            await ben.get("boats/boat", there, replace=True)
    await ben.stop()
    with (there / "boat/hull").open("ab") as file:
        file.write(b"mine")
    mine = (there / "boat/hull").read_bytes()
    await ben.start()
    await ben.get("boats/boat", there, replace=True)
    assert mine in trashed(there)


async def test_an_empty_folder_with_the_same_name_does_not_block_a_download(
    devices: Devices, tmp_path: Path
) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there/boat"
    source.mkdir(parents=True)
    there.mkdir(parents=True)
    (source / "hull").write_bytes(os.urandom(1000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    await ben.get("boats/boat", there.parent)
    assert read(there) == read(source)


async def test_a_replaced_target_that_did_not_come_from_the_group_is_not_seeded(
    devices: Devices, tmp_path: Path
) -> None:
    """Part of the folder came from elsewhere, such as a USB stick."""
    source, there = tmp_path / "source/boat", tmp_path / "there/boat"
    for folder in (source, there):
        folder.mkdir(parents=True)
    for name in "abcd":
        (source / name).write_bytes(os.urandom(1 << 20))
        (there / name).write_bytes((source / name).read_bytes()[: (1 << 20) - (name == "d") * 500_000])
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    report = await ben.get("boats/boat", there.parent, replace=True)
    assert report.received_bytes == 4 << 20
    assert read(there) == read(source)


async def test_get_reads_a_complete_file_before_it_calls_it_verified(
    devices: Devices, tmp_path: Path
) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1_000_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    await ben.get("boats/boat", there)
    corrupt(there / "boat")
    with pytest.raises(TrimaranError) as rejected:
        await ben.get("boats/boat", there)
    assert rejected.value.exit_code is Exit.CONFLICT
    await ben.get("boats/boat", there, replace=True)
    assert (there / "boat").read_bytes() == source.read_bytes()


async def test_a_full_disk_at_the_end_of_a_replacement_leaves_no_record_of_the_previous_version(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    there = tmp_path / "there"
    ben, versions = await two_versions(devices, there)
    with monkeypatch.context() as patched:
        patched.setattr(Index, "apply_row_changes", cut_off)
        for _ in range(2):  # Saving the record fails twice.
            with pytest.raises(TrimaranError):
                await ben.get("boats/boat", there, replace=True)
    await ben.get("boats/boat", there, replace=True)
    assert read(there / "boat") == versions[1]
    await ben.restart()
    assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE]


async def test_cancel_after_an_interrupted_replacement_loses_neither_version(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    there = tmp_path / "there"
    ben, versions = await two_versions(devices, there)
    with monkeypatch.context() as patched:
        patched.setattr(updater, "sync_open_folder", cut_off)
        with pytest.raises(TrimaranError):
            await ben.get("boats/boat", there, replace=True)
    await ben.transfers.cancel("boats/boat")
    assert names(there) == {"boat", ".trimaran"}
    assert read(there / "boat") == versions[1]
    assert trashed(there) == [versions[0]["hull"]]


async def test_the_previous_version_is_found_through_a_linked_folder(
    devices: Devices, tmp_path: Path
) -> None:
    """After `cd` through a link, a shell reports another path for the same folder."""
    (tmp_path / "there").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "there")
    ben, versions = await two_versions(devices, tmp_path / "link")
    await ben.get("boats/boat", tmp_path / "there", replace=True)
    assert read(tmp_path / "there/boat") == versions[1]
    assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE]


async def test_replacing_a_file_does_not_withdraw_the_same_content_under_another_name(
    devices: Devices, tmp_path: Path
) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1000))
    ada, ben, cleo = [await devices.add(name) for name in ("ada", "ben", "cleo")]
    for name in ("boat", "ship"):
        await ada.share(source, name=name)
        await ben.get(f"boats/{name}", there)
    source.write_bytes(os.urandom(1000))
    await ada.share(source, name="boat", replace=True)
    await ben.get("boats/boat", there, replace=True)
    await ada.unshare("boats/ship", force=True)
    async with asyncio.timeout(10):
        await cleo.get("boats/ship", tmp_path / "cleos")
    assert (tmp_path / "cleos/ship").read_bytes() == (there / "ship").read_bytes()
    assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE] * 2


async def test_a_file_edited_as_soon_as_it_appears_counts_as_changed(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Programs that watch a folder may edit a file at once, before its record is saved."""
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1000))
    ada, ben, cleo = [await devices.add(name) for name in ("ada", "ben", "cleo")]
    await ada.share(source)

    def tag(source: DirEntryRef, target: DirEntryRef) -> None:
        rename_new(source, target)
        (there / "boat").write_bytes(b"tagged".ljust(1000))

    with monkeypatch.context() as patched:
        patched.setattr(updater, "rename_new", tag)
        await ben.get("boats/boat", there)
    report = await cleo.get("boats/boat", tmp_path / "cleos")
    assert [source.user for source in report.sources] == ["ada"]
    source.write_bytes(os.urandom(1000))
    await ada.share(source, replace=True)
    assert (await ben.get("boats/boat", there, replace=True)).trashed_changes == [str(there / "boat")]
    assert trashed(there) == [b"tagged".ljust(1000)]


async def test_a_version_that_differs_only_in_its_executable_bit_is_applied(
    devices: Devices, tmp_path: Path
) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(b"#!/bin/sh\n")
    source.chmod(0o644)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    await ben.get("boats/boat", there)
    for mode in (0o755, 0o644):
        source.chmod(mode)
        await ada.share(source, replace=True)
        await ben.get("boats/boat", there, replace=True)
        assert (there / "boat").stat().st_mode & 0o777 == mode
        assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE]


async def test_a_new_version_copied_by_hand_and_shared_replaces_the_old_record(
    devices: Devices, tmp_path: Path
) -> None:
    ben, versions = await two_versions(devices, tmp_path / "there")
    (tmp_path / "there/boat/hull").write_bytes(versions[1]["hull"])
    report = await ben.get("boats/boat", tmp_path / "there")
    assert (report.received_bytes, report.is_own_copy) == (0, True)
    await ben.share(tmp_path / "there/boat")
    await ben.restart()
    assert (await ben.verify("boats/boat")).state is State.COMPLETE
    assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE]


async def test_a_slow_download_of_an_old_version_does_not_replace_a_newer_one(
    devices: Devices, tmp_path: Path
) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1000))
    ada, ben, cleo = [await devices.add(name) for name in ("ada", "ben", "cleo")]
    await ada.share(source)
    await ben.get("boats/boat", there)
    source.write_bytes(os.urandom(1_000_000))
    await ada.share(source, replace=True)
    await cleo.get("boats/boat", tmp_path / "cleos")  # Cleo keeps seeding the second version.
    getting = asyncio.create_task(ben.get("boats/boat", there, replace=True, down_bytes_per_second=300_000))
    await ben.until_transfers(lambda rows: any(row.state is State.DOWNLOADING for row in rows))
    source.write_bytes(os.urandom(1000))
    await ada.share(source, replace=True)
    newest = await ben.get("boats/boat", there, replace=True)
    assert (await asyncio.wait_for(getting, 20)).version == newest.version == 3
    assert (there / "boat").read_bytes() == source.read_bytes()


# --- a version that is complete at one path, and downloaded to another ----------------------------


@pytest.mark.parametrize("end", ["rejected", "failed"])
async def test_a_failed_get_to_another_folder_does_not_end_the_share(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1000))
    ada = await devices.add("ada")
    await ada.share(source)
    if end == "rejected":
        there.write_bytes(b"no folder")
    with monkeypatch.context() as patched:
        patched.setattr(updater, "rename_new", cut_off)
        with pytest.raises(TrimaranError):
            await ada.get("boats/boat", there)
    ben = await devices.add("ben")
    assert (await ben.get("boats/boat", tmp_path / "bens")).received_bytes == 1000
    await ben.stop()
    await ada.stop()
    await ada.start()
    cleo = await devices.add("cleo")
    assert (await ada.verify("boats/boat")).state is State.COMPLETE
    assert (await cleo.get("boats/boat", tmp_path / "cleos")).received_bytes == 1000
