"""A complete download gets its final name while other peers read it, and whatever exists under that name already."""

from __future__ import annotations

import asyncio
import errno
import os
import sys
import threading
from pathlib import Path

import pytest

from cluster.api.durable_files import sync_folder
from peer.home.state_db import StateDatabase
from peer.manifest import Manifest
from peer.storage.atomic import rename_new
from peer.storage.completion import move_to_target
from peer.storage.content import Content, SourceChangedError
from peer.storage.part_files import remove_part
from peer.storage.part_store import PartStore
from testkit.peers.manifests import new_store, random_folder
from testkit.peers.sessions import Peers, Session, get, names, share, silently_other_bytes
from testkit.waiting import until
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import State


def fetched(manifest: Manifest, content: bytes, target: Path) -> PartStore:
    store = new_store(manifest, target, target.parent)
    for index in range(manifest.pieces):
        start = index * manifest.layout.piece_bytes
        piece = memoryview(content)[start : start + manifest.layout.piece_length(index)]
        assert store.check_and_write(index, piece)
    return store


class Reader(threading.Thread):
    """Reads the first piece again and again. `gone` is set if the content reports that the file is missing."""

    def __init__(self, content: Content, piece: bytes) -> None:
        super().__init__()
        self._content = content
        self._piece = piece
        self.gone: SourceChangedError | None = None
        self.wrong = False
        self.over = threading.Event()

    def run(self) -> None:
        read = memoryview(bytearray(len(self._piece)))
        while not self.over.is_set():
            try:
                self._content.read_piece(0, read)
            except SourceChangedError as error:
                self.gone = error
                return
            except OSError:
                continue  # a temporary error, so try again
            self.wrong |= read != self._piece


@pytest.mark.parametrize("older", [False, True])
def test_a_folder_is_served_while_it_gets_its_name(tmp_path: Path, *, older: bool) -> None:
    """A reader may get an error that passes, but never wrong bytes, and never the answer that the file is gone."""
    there, lying = random_folder([100] * 50, 1)
    manifest, content = random_folder([100] * 50, 2)
    for turn in range(20):
        target = tmp_path / f"folder-{turn}"
        if older:
            before = fetched(there, lying, target)
            move_to_target(before)
            before.close()
        store = fetched(manifest, content, target)
        reader = Reader(store.content, content[: manifest.layout.piece_length(0)])
        reader.start()
        assert move_to_target(store, replace=older, previous=there)[1] is None
        reader.over.set()
        reader.join()
        store.close()
        assert reader.gone is None
        assert not reader.wrong


def test_a_file_opened_while_it_was_renamed_is_not_served(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Meanwhile both names may belong to other files."""
    manifest, content = random_folder([100], 1)
    store = fetched(manifest, content, tmp_path / "boat")
    opened = store.content._open_unchanged

    def open_slowly(file_index: int) -> int:
        with store.content.moving_to(store.target):
            pass
        descriptor = opened(file_index)
        with store.content.moving_to(store.path):
            pass
        return descriptor

    (tmp_path / "boat/0").mkdir(parents=True)
    (tmp_path / "boat/0/00").write_bytes(b"another version")
    monkeypatch.setattr(store.content, "_open_unchanged", open_slowly)
    with pytest.raises(OSError, match="busy"):
        store.content.open(0)
    store.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="becoming somebody else needs root")
def test_a_replaced_read_only_folder_is_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tmp_path.chmod(0o777)
    monkeypatch.chdir(tmp_path)  # the folders above let only root in
    os.seteuid(65534)
    try:
        part = Path(".trimaran-0123456789abcdef-01234567.part")
        inner = part.with_suffix(".replaced") / "hold"
        inner.mkdir(parents=True)
        (inner / "hull").write_bytes(b"old")
        for folder in (inner, inner.parent):
            folder.chmod(0o555)
        remove_part(part)
        assert names(Path()) == set()
    finally:
        os.seteuid(0)


# --- an older version -----------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["file", "folder"])
async def test_a_new_version_replaces_an_unchanged_previous_version(
    peers: Peers, tmp_path: Path, kind: str
) -> None:
    source = tmp_path / "source/boat"
    source.parent.mkdir()
    changed = source
    if kind == "folder":
        source.mkdir()
        changed = source / "hull"
        (source / "mast").write_bytes(os.urandom(700_000))
    changed.write_bytes(os.urandom(900_000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    there = tmp_path / "there"
    await get(ben, "boat", there)
    with changed.open("ab") as file:
        file.write(b"a flag")
    shared = await share(ada, source, replace=True)
    # The old version is not stored anywhere any more.
    assert [row.manifest_id for row in await ada.ps()] == [shared.manifest_id]

    with pytest.raises(TrimaranError) as refused:
        await get(ben, "boat", there)
    assert (refused.value.exit_code, refused.value.code) == (Exit.CONFLICT, "target-exists")
    assert "--replace" in refused.value.hint
    report = await get(ben, "boat", there, replace=True)
    got = there / "boat" / "hull" if kind == "folder" else there / "boat"
    assert got.read_bytes() == changed.read_bytes()
    assert report.received_bytes <= 256 << 10
    assert names(there) == {"boat"}
    (row,) = await ben.ps()
    assert (row.state, row.manifest_id) == (State.COMPLETE, report.manifest_id)

    # Ben's peer serves the new version, and a second `get` has nothing to do.
    await ada.unshare("boats", "boat")
    cleo = await peers.open("cleo")
    assert (await get(cleo, "boat", tmp_path / "elsewhere")).received_bytes == report.size_bytes
    assert (await get(ben, "boat", there, replace=True)).received_bytes == 0


@pytest.mark.parametrize("touched", ["edited", "edited with its time kept", "added", "linked", "not fetched"])
async def test_what_the_user_changed_is_kept_beside_the_new_version(
    peers: Peers, tmp_path: Path, touched: str
) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there/boat"
    source.mkdir(parents=True)
    (source / "hull").write_bytes(os.urandom(1000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    if touched == "not fetched":
        there.mkdir(parents=True)
    else:
        await get(ben, "boat", there.parent)
    if touched == "linked":
        there.rename(tmp_path / "moved")
        there.symlink_to(tmp_path / "moved")
    elif touched == "edited":
        (there / "hull").write_bytes(b"painted")
    elif touched == "edited with its time kept":  # as encrypted containers are
        silently_other_bytes(there / "hull")
    else:
        (there / "notes").write_bytes(b"mine")
    before = {each.name: each.read_bytes() for each in there.iterdir()}
    (source / "hull").write_bytes(os.urandom(1000))
    await share(ada, source, replace=True)
    with pytest.raises(TrimaranError) as refused:
        await get(ben, "boat", there.parent)
    assert (refused.value.exit_code, refused.value.code) == (Exit.CONFLICT, "target-exists")
    report = await get(ben, "boat", there.parent, replace=True)
    assert report.kept_path == str(there.with_name("boat.old"))
    assert contents(there.with_name("boat.old")) == before
    assert contents(there) == contents(source)
    assert names(there.parent) == {"boat", "boat.old"}


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="mounting needs root")
@pytest.mark.parametrize("how", [["-t", "tmpfs", "tmpfs"], ["--bind", "."]])
async def test_a_mount_point_is_not_replaced(peers: Peers, tmp_path: Path, how: list[str]) -> None:
    """The error must say so, and not report a failure of the disk."""
    source, there = tmp_path / "source/boat", tmp_path / "there/boat"
    for folder in (source, there):
        folder.mkdir(parents=True)
    process = await asyncio.create_subprocess_exec("mount", *how, str(there), cwd=source)
    if await process.wait():
        pytest.skip("nothing can be mounted here")
    try:
        (there / "hull").write_bytes(b"old")
        ada, ben = await peers.open("ada"), await peers.open("ben")
        await share(ben, there)
        new = tmp_path / "new"
        new.write_bytes(b"new")
        await share(ada, new, "boat", replace=True)
        with pytest.raises(TrimaranError) as refused:
            await get(ben, "boat", there.parent, replace=True)
        assert refused.value.code == "target-changed"
        assert contents(there) == {"hull": b"old"}
    finally:
        process = await asyncio.create_subprocess_exec("umount", "-l", str(there))
        await process.wait()


async def test_a_file_that_took_the_place_of_an_empty_folder_is_kept(peers: Peers, tmp_path: Path) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there/boat"
    (source / "hold").mkdir(parents=True)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await get(ben, "boat", there.parent)
    (there / "hold").rmdir()
    there.rmdir()
    there.write_bytes(b"the user's own")
    (source / "hull").write_bytes(b"new")
    await share(ada, source, replace=True)
    await get(ben, "boat", there.parent, replace=True)
    assert there.with_name("boat.old").read_bytes() == b"the user's own"


async def test_a_version_edited_during_the_download_is_kept(peers: Peers, tmp_path: Path) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.mkdir(parents=True)
    (source / "hull").write_bytes(os.urandom(3_000_000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await get(ben, "boat", there)
    (source / "hull").write_bytes(os.urandom(3_000_000))
    await share(ada, source, replace=True)

    def touch(_: object) -> None:
        if not (there / "boat.old").exists():
            (there / "boat/notes").write_bytes(b"mine")

    await get(ben, "boat", there, replace=True, down=2_000_000, on_progress=touch)
    assert (there / "boat.old/notes").read_bytes() == b"mine"
    assert (there / "boat/hull").read_bytes() == (source / "hull").read_bytes()
    assert [row.state for row in await ben.ps()] == [State.COMPLETE]


def contents(folder: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in folder.iterdir()}


async def two_versions(peers: Peers, there: Path) -> tuple[Session, list[dict[str, bytes]]]:
    """Return ben's session and the contents of two versions. Ben has the first one, and ada shares the second one."""
    source = peers.folder / "source/boat"
    source.mkdir(parents=True)
    for name in ("hull", "mast"):
        (source / name).write_bytes(os.urandom(1000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await get(ben, "boat", there)
    versions = [contents(source)]
    (source / "hull").write_bytes(os.urandom(1000))
    await share(ada, source, replace=True)
    return ben, [*versions, contents(source)]


def cut_off(*_: object) -> None:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize("after", ["moving aside", "rename", "half of the removal"])
async def test_an_interrupted_replacement_is_finished_later(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, after: str, *, restarted: bool
) -> None:
    """At each moment the user has a complete version. In the end the new version has the name."""
    there = tmp_path / "there"
    ben, versions = await two_versions(peers, there)

    def move_aside_only(source: Path, target: Path) -> None:
        if (there / "boat.old").exists():
            cut_off()
        rename_new(source, target)

    def sync_and_fail(folder: Path) -> None:
        if (there / "boat.old").exists():
            cut_off()

    def remove_half(part: Path) -> None:
        if part.with_suffix(".replaced").exists():
            (part.with_suffix(".replaced") / "hull").unlink()
            cut_off()

    with monkeypatch.context() as patched:
        if after == "moving aside":
            patched.setattr("peer.storage.completion.rename_new", move_aside_only)
        elif after == "rename":
            patched.setattr("peer.storage.completion.sync_folder", sync_and_fail)
        else:
            patched.setattr("peer.storage.completion.remove_part", remove_half)
        with pytest.raises(TrimaranError) as failed:
            await get(ben, "boat", there, replace=True)
        assert failed.value.exit_code is Exit.UNFINISHED
    assert any(contents(folder) in versions for folder in there.iterdir())
    if restarted:
        await peers.close(ben)
        ben = await peers.open("ben")
    assert (await get(ben, "boat", there, replace=True)).received_bytes == 0
    assert contents(there / "boat") == versions[1]
    assert names(there) <= {"boat", "boat.old"}
    assert [row.state for row in await ben.ps()] == [State.COMPLETE]


async def test_edits_of_the_new_version_after_an_interrupted_replacement_are_kept(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kill came right after the rename, and then the user edited the new version."""
    there = tmp_path / "there"
    ben, _ = await two_versions(peers, there)
    with monkeypatch.context() as patched:
        patched.setattr("peer.storage.completion.sync_folder", cut_off)
        with pytest.raises(TrimaranError):
            await get(ben, "boat", there, replace=True)
    await peers.close(ben)
    with (there / "boat/hull").open("ab") as file:
        file.write(b"mine")
    mine = contents(there / "boat")
    ben = await peers.open("ben")
    await get(ben, "boat", there, replace=True)
    assert mine in [contents(folder) for folder in there.iterdir()]


async def test_an_empty_folder_of_the_name_is_no_obstacle(peers: Peers, tmp_path: Path) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there/boat"
    source.mkdir(parents=True)
    there.mkdir(parents=True)
    (source / "hull").write_bytes(os.urandom(1000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await get(ben, "boat", there.parent)
    assert contents(there) == contents(source)


async def test_a_replaced_target_that_did_not_come_from_the_group_gives_no_pieces(
    peers: Peers, tmp_path: Path
) -> None:
    """Part of the folder came from elsewhere, such as a USB stick."""
    source, there = tmp_path / "source/boat", tmp_path / "there/boat"
    for folder in (source, there):
        folder.mkdir(parents=True)
    for name in "abcd":
        (source / name).write_bytes(os.urandom(1 << 20))
        (there / name).write_bytes((source / name).read_bytes()[: (1 << 20) - (name == "d") * 500_000])
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    report = await get(ben, "boat", there.parent, replace=True)
    assert report.received_bytes == 4 << 20
    assert contents(there) == contents(source)


async def test_get_reads_a_complete_file_before_it_calls_it_verified(peers: Peers, tmp_path: Path) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1_000_000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await get(ben, "boat", there)
    silently_other_bytes(there / "boat")
    with pytest.raises(TrimaranError) as refused:
        await get(ben, "boat", there)
    assert refused.value.exit_code is Exit.CONFLICT
    await get(ben, "boat", there, replace=True)
    assert (there / "boat").read_bytes() == source.read_bytes()


async def test_a_full_disk_at_the_end_of_a_replacement_leaves_no_row_of_the_previous_version(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    there = tmp_path / "there"
    ben, versions = await two_versions(peers, there)
    with monkeypatch.context() as patched:
        patched.setattr(StateDatabase, "put_complete", cut_off)
        for _ in range(2):  # the record cannot be saved, and neither at the next attempt
            with pytest.raises(TrimaranError):
                await get(ben, "boat", there, replace=True)
    await get(ben, "boat", there, replace=True)
    assert contents(there / "boat") == versions[1]
    await peers.close(ben)
    ben = await peers.open("ben")
    assert [row.state for row in await ben.ps()] == [State.COMPLETE]


@pytest.mark.parametrize("then", ["cancelled", "changed"])
async def test_a_replaced_version_is_deleted_after_an_interruption(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    there = tmp_path / "there"
    ben, versions = await two_versions(peers, there)
    with monkeypatch.context() as patched:
        patched.setattr("peer.storage.completion.remove_part", cut_off)
        with pytest.raises(TrimaranError):
            await get(ben, "boat", there, replace=True)
    assert len(names(there)) == 2
    if then == "changed":
        (there / "boat/notes").write_bytes(b"mine")
        await get(ben, "boat", there, replace=True)
        assert contents(there / "boat.old") == {**versions[1], "notes": b"mine"}
    else:
        await ben.cancel("boats", "boat")
        assert names(there) == {"boat"}
    assert contents(there / "boat") == versions[1]


async def test_the_previous_version_is_found_through_a_linked_folder(peers: Peers, tmp_path: Path) -> None:
    """After `cd` through a link, a shell reports another path for the same folder."""
    (tmp_path / "there").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "there")
    ben, versions = await two_versions(peers, tmp_path / "link")
    await get(ben, "boat", tmp_path / "there", replace=True)
    assert contents(tmp_path / "there/boat") == versions[1]
    assert [row.state for row in await ben.ps()] == [State.COMPLETE]


async def test_replacing_a_file_does_not_withdraw_the_same_content_under_another_name(
    peers: Peers, tmp_path: Path
) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1000))
    ada, ben, cleo = [await peers.open(name) for name in ("ada", "ben", "cleo")]
    for name in ("boat", "ship"):
        await share(ada, source, name)
        await get(ben, name, there)
    source.write_bytes(os.urandom(1000))
    await share(ada, source, "boat", replace=True)
    await get(ben, "boat", there, replace=True)
    await ada.unshare("boats", "ship")
    async with asyncio.timeout(10):
        await get(cleo, "ship", tmp_path / "cleos")
    assert (tmp_path / "cleos/ship").read_bytes() == (there / "ship").read_bytes()
    assert [row.state for row in await ben.ps()] == [State.COMPLETE] * 2


async def test_a_file_edited_as_soon_as_it_appears_counts_as_changed(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Programs that watch a folder may edit a file at once, before its record is saved."""
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1000))
    ada, ben, cleo = [await peers.open(name) for name in ("ada", "ben", "cleo")]
    await share(ada, source)

    def tag(folder: Path) -> None:
        if (there / "boat").exists():
            (there / "boat").write_bytes(b"tagged".ljust(1000))
        sync_folder(folder)

    with monkeypatch.context() as patched:
        patched.setattr("peer.storage.completion.sync_folder", tag)
        await get(ben, "boat", there)
    report = await get(cleo, "boat", tmp_path / "cleos")
    assert [each.user for each in report.sources] == ["ada"]
    source.write_bytes(os.urandom(1000))
    await share(ada, source, replace=True)
    await get(ben, "boat", there, replace=True)
    assert (there / "boat.old").read_bytes().startswith(b"tagged")


async def test_a_version_that_differs_only_in_its_executable_bit_is_taken_over(
    peers: Peers, tmp_path: Path
) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(b"#!/bin/sh\n")
    source.chmod(0o644)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await get(ben, "boat", there)
    for mode in (0o755, 0o644):
        source.chmod(mode)
        await share(ada, source, replace=True)
        await get(ben, "boat", there, replace=True)
        assert (there / "boat").stat().st_mode & 0o777 == mode
        assert [row.state for row in await ben.ps()] == [State.COMPLETE]


async def test_a_new_version_copied_by_hand_and_shared_replaces_the_row_of_the_old_one(
    peers: Peers, tmp_path: Path
) -> None:
    ben, versions = await two_versions(peers, tmp_path / "there")
    (tmp_path / "there/boat/hull").write_bytes(versions[1]["hull"])
    report = await get(ben, "boat", tmp_path / "there")
    assert (report.received_bytes, report.is_own_copy) == (0, True)
    await share(ben, tmp_path / "there/boat")
    await peers.close(ben)
    ben = await peers.open("ben")
    assert (await ben.verify("boats", "boat")).state is State.COMPLETE
    assert [row.state for row in await ben.ps()] == [State.COMPLETE]


async def test_a_slow_download_of_an_old_version_does_not_replace_a_newer_one(
    peers: Peers, tmp_path: Path
) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1000))
    ada, ben, cleo = [await peers.open(name) for name in ("ada", "ben", "cleo")]
    await share(ada, source)
    await get(ben, "boat", there)
    source.write_bytes(os.urandom(1_000_000))
    await share(ada, source, replace=True)
    await get(cleo, "boat", tmp_path / "cleos")  # cleo's peer continues to serve the second version
    getting = asyncio.create_task(get(ben, "boat", there, replace=True, down=300_000))
    engine = ben.engine
    assert engine is not None
    await until(lambda: any(row.state is State.DOWNLOADING for row in engine.downloads.rows()))
    source.write_bytes(os.urandom(1000))
    await share(ada, source, replace=True)
    await get(ben, "boat", there, replace=True)
    assert not getting.done()
    with pytest.raises(TrimaranError) as ended:
        await asyncio.wait_for(getting, 20)
    assert ended.value.exit_code is Exit.CONFLICT
    assert (there / "boat").read_bytes() == source.read_bytes()


# --- a version that is complete at one path, and downloaded to another ----------------------------


@pytest.mark.parametrize("end", ["refused", "cancelled", "left"])
async def test_a_failed_get_to_another_folder_does_not_end_the_share(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1000))
    ada = await peers.open("ada")
    await share(ada, source)
    if end == "refused":
        there.write_bytes(b"no folder")
    with monkeypatch.context() as patched:
        patched.setattr("peer.storage.completion.rename_new", cut_off)
        with pytest.raises(TrimaranError):
            await get(ada, "boat", there)
    if end == "cancelled":
        await ada.cancel("boats", "boat")
    ben = await peers.open("ben")
    assert (await get(ben, "boat", tmp_path / "bens")).received_bytes == 1000
    await peers.close(ben)
    await peers.close(ada)
    ada, cleo = await peers.open("ada"), await peers.open("cleo")
    assert (await ada.verify("boats", "boat")).state is State.COMPLETE
    assert (await get(cleo, "boat", tmp_path / "cleos")).received_bytes == 1000
