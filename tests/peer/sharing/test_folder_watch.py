"""Watched folders are shared again when they change."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from peer.sharing.folder_watch import FolderWatch
from peer.sharing.publisher import Publisher
from peer.storage import hasher
from testkit.peers.sessions import Peers, Session, get, ignore, names, share
from testkit.waiting import until
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import PsRow, ShareReport, State


@pytest.fixture(autouse=True)
def quick(peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.sharing.folder_watch.PAUSE_FACTOR", 1)
    peers.set_timings(settle_seconds=0.3)


def make_folder(root: Path) -> Path:
    root.mkdir()
    (root / "a.jpg").write_bytes(b"a" * 1000)
    return root


async def watch(session: Session, folder: Path) -> ShareReport:
    return await session.share(folder, "boats", None, replace=False, watch=True, on_progress=ignore)


async def row_with(session: Session, text: str) -> PsRow:
    async with asyncio.timeout(20):
        while True:
            (row,) = await session.ps()
            if text in row.reason and (text or not row.reason):
                return row
            await asyncio.sleep(0.02)


async def test_a_watched_folder_is_shared_again_when_it_is_quiet(peers: Peers, tmp_path: Path) -> None:
    photos = make_folder(tmp_path / "photos")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    first = await watch(ada, photos)
    (photos / "a.jpg").rename(photos / "b.jpg")
    async with asyncio.timeout(20):
        while (
            row := (await ada.ps())[0]
        ).manifest_id == first.manifest_id or row.state is not State.COMPLETE:
            await asyncio.sleep(0.02)
    await get(ben, "photos", tmp_path / "there")
    assert names(tmp_path / "there/photos") == {"b.jpg"}


async def test_ps_lists_a_share_at_every_moment_of_its_replacement(peers: Peers, tmp_path: Path) -> None:
    photos = make_folder(tmp_path / "photos")
    ada = await peers.open("ada")
    await share(ada, photos)
    (photos / "b.jpg").write_bytes(b"b")
    sharing = asyncio.create_task(ada.share(photos, "boats", None, replace=True, on_progress=ignore))
    row_counts = set()
    while not sharing.done():
        row_counts.add(len(await ada.ps()))
        await asyncio.sleep(0)
    await sharing
    assert row_counts == {1}


@pytest.mark.parametrize("step", ["scan", "publish"])
async def test_unshare_holds_while_a_watched_folder_is_being_shared_again(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    photos = make_folder(tmp_path / "photos")
    ada = await peers.open("ada")
    await watch(ada, photos)
    assert ada.engine is not None
    began = {name: asyncio.Event() for name in ("scan", "publish")}
    ended = {name: asyncio.Event() for name in began}

    def observed(name: str, method: Any) -> Any:
        async def call(*arguments: Any, **options: Any) -> Any:
            began[name].set()
            try:
                return await method(*arguments, **options)
            finally:
                ended[name].set()

        return call

    for name in began:
        monkeypatch.setattr(ada.engine.publisher, name, observed(name, getattr(ada.engine.publisher, name)))
    (photos / "b.jpg").write_bytes(b"b")
    async with asyncio.timeout(20):
        await began[step].wait()
        await ada.unshare("boats", "photos")
        await ended[step].wait()
    assert await ada.ps() == []


async def test_a_watched_file_is_shared_again_if_it_changed_while_the_peer_was_off(
    peers: Peers, tmp_path: Path
) -> None:
    notes = tmp_path / "notes.txt"
    notes.write_bytes(b"one")
    ada = await peers.open("ada")
    first = await watch(ada, notes)
    await peers.close(ada)
    notes.write_bytes(b"two and more")
    ada = await peers.open("ada")
    await ada.start_engine()
    async with asyncio.timeout(20):
        while (
            row := (await ada.ps())[0]
        ).manifest_id == first.manifest_id or row.state is not State.COMPLETE:
            await asyncio.sleep(0.02)
    assert row.size_bytes == 12


async def test_a_watched_folder_without_its_disk_is_not_shared_as_empty(peers: Peers, tmp_path: Path) -> None:
    photos = make_folder(tmp_path / "photos")
    ada = await peers.open("ada")
    first = await watch(ada, photos)
    shutil.move(photos, tmp_path / "disk")
    photos.mkdir()  # the mount point
    row = await row_with(ada, "most of its content is gone")
    assert row.manifest_id == first.manifest_id


async def test_the_old_version_is_shared_until_the_new_one_is_published(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    photos = make_folder(tmp_path / "photos")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await watch(ada, photos)

    async def refuse(*_: object, **__: object) -> None:
        raise TrimaranError("No tracker answers.", exit_code=Exit.CLUSTER_UNAVAILABLE, code="unavailable")

    assert ada.engine is not None
    monkeypatch.setattr(ada.engine.publisher, "publish", refuse)
    (photos / "b.jpg").write_bytes(b"b")
    await row_with(ada, "No tracker answers")
    assert (await ada.verify("boats", "photos")).state is State.COMPLETE
    await get(ben, "photos", tmp_path / "there")
    assert names(tmp_path / "there/photos") == {"a.jpg"}


async def test_the_watch_does_not_undo_what_the_user_excluded_meanwhile(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    photos = make_folder(tmp_path / "photos")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await watch(ada, photos)
    assert ada.engine is not None
    ended, publish = asyncio.Event(), FolderWatch._publish

    async def after_the_user(*arguments: Any) -> None:
        await ada.share(photos, "boats", None, replace=True, exclude=["b.jpg"], on_progress=ignore)
        await publish(*arguments)
        ended.set()

    monkeypatch.setattr(FolderWatch, "_publish", after_the_user)
    (photos / "b.jpg").write_bytes(b"private")
    await asyncio.wait_for(ended.wait(), 20)
    await get(ben, "photos", tmp_path / "there")
    assert names(tmp_path / "there/photos") == {"a.jpg"}


async def test_a_watched_folder_does_not_replace_the_version_of_another_member(
    peers: Peers, tmp_path: Path
) -> None:
    adas, bens = make_folder(tmp_path / "adas"), make_folder(tmp_path / "photos")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await watch(ben, bens)
    (adas / "ada.jpg").write_bytes(b"a")
    await share(ada, adas, "photos", replace=True)
    (bens / "ben.jpg").write_bytes(b"b")
    assert "--replace" in (await row_with(ben, "has another version")).reason
    assert "ada.jpg" in await ben.paths_of_files("boats", "photos")


async def test_a_watch_goes_on_when_the_answer_to_its_own_version_was_lost(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    photos, ada = make_folder(tmp_path / "photos"), await peers.open("ada")
    await watch(ada, photos)
    publish = Publisher.publish

    async def lose_the_answer_once(*arguments: Any, **options: Any) -> None:
        monkeypatch.setattr(Publisher, "publish", publish)
        await publish(*arguments, **options)
        raise TrimaranError("No answer.", exit_code=Exit.CLUSTER_UNAVAILABLE, code="outcome-unknown")

    async def is_shared() -> bool:
        return [row.size_bytes for row in await ada.ps()] == [1001]

    monkeypatch.setattr(Publisher, "publish", lose_the_answer_once)
    (photos / "b.jpg").write_bytes(b"b")
    await until(is_shared)


async def has_files(session: Session, *paths: str) -> None:
    async def is_listed() -> bool:
        return set(await session.paths_of_files("boats", "photos")) == set(paths)

    await until(is_listed)


async def test_a_busy_file_is_named_and_holds_back_no_other(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    photos, ada = make_folder(tmp_path / "photos"), await peers.open("ada")
    await watch(ada, photos)
    scan = Publisher.scan

    async def write_and_scan(*arguments: Any) -> Any:
        found = await scan(*arguments)
        with (photos / "train.log").open("a") as log:
            log.write("one more step")
        return found

    monkeypatch.setattr(Publisher, "scan", write_and_scan)
    (photos / "b.jpg").write_bytes(b"b")
    await has_files(ada, "a.jpg", "b.jpg")
    assert "unpublished since" in (await row_with(ada, "train.log is still changing")).reason
    monkeypatch.setattr(Publisher, "scan", scan)
    await has_files(ada, "a.jpg", "b.jpg", "train.log")
    await row_with(ada, "")


async def test_only_what_changed_is_read(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hasher, "_TICK_NS", 0)
    photos, ada = make_folder(tmp_path / "photos"), await peers.open("ada")
    await watch(ada, photos)
    monkeypatch.setattr(hasher, "cut", cut := Mock(wraps=hasher.cut))
    (photos / "b.jpg").write_bytes(b"b")
    await has_files(ada, "a.jpg", "b.jpg")
    assert [call.args[1] for call in cut.call_args_list] == [1]


@pytest.mark.parametrize("loss", ["deleted", "emptied"])
async def test_a_large_loss_waits_for_the_users_word(peers: Peers, tmp_path: Path, loss: str) -> None:
    photos, ada = make_folder(tmp_path / "photos"), await peers.open("ada")
    (photos / "note").write_text("note")
    first = await watch(ada, photos)
    (photos / "a.jpg").unlink() if loss == "deleted" else (photos / "a.jpg").write_bytes(b"")
    (photos / "note").write_text("saved later")
    row = await row_with(ada, "most of its content is gone: 1 of 2 files (a.jpg)")
    assert (row.manifest_id, f"share {photos}" in row.reason) == (first.manifest_id, True)
    await share(ada, photos, replace=True)
    assert [row.is_watched for row in await ada.ps()] == [True]


async def test_an_open_database_is_warned_of(peers: Peers, tmp_path: Path) -> None:
    database = sqlite3.connect(tmp_path / "lab.db")
    database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE results (value)")
    ada = await peers.open("ada")
    assert "lab.db-wal" in (await watch(ada, tmp_path / "lab.db")).warnings[0]
    await row_with(ada, "lab.db-wal")
    database.close()
