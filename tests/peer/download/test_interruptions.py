"""Interrupted downloads continue: after a kill, a restart, a damaged part, and a full disk."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gc
import itertools
import os
import shutil
import signal
import sys
from pathlib import Path

import pytest

from cluster.api.types import SwarmPeer
from peer.home.home import Home
from peer.home.state_db import StateDatabase
from peer.storage.atomic import remove_tree
from peer.storage.index import Index
from peer.storage.staging import Staging
from testkit.peers.sessions import Peers, Session, full, get, share
from testkit.waiting import until
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import State

GET = """
import asyncio, sys
from pathlib import Path
from peer.settings import PeerSettings
from peer.storage.atomic import remove_tree
from peer.storage.index import Index
from peer.storage.staging import Staging
from testkit.peers.sessions import open_session

async def main(home, trackers, name, folder, down):
    settings = PeerSettings(home=Path(home), trackers=tuple(trackers.split(",")), insecure=True, listen="127.0.0.1:0")
    session = await open_session(settings)
    await session.get("boats", name, Path(folder), down_bytes_per_second=int(down), checksum=False,
                      on_progress=lambda told: print(told.done_bytes, flush=True))

asyncio.run(main(*sys.argv[1:]))
"""


async def test_a_killed_download_fetches_only_the_missing_pieces(peers: Peers, tmp_path: Path) -> None:
    size = 24 << 20
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(size))
    ada = await peers.open("ada")
    await share(ada, source)
    ben = await peers.open("ben")
    settings = peers.settings("ben")
    await peers.close(ben)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", GET, str(settings.home), ",".join(settings.trackers), "hull.bin",
        str(tmp_path / "there"), str(8 << 20), stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert process.stdout is not None
    async with asyncio.timeout(30):
        while int(await process.stdout.readline()) < size // 2:
            pass
    process.send_signal(signal.SIGKILL)
    await process.wait()
    assert not (tmp_path / "there/hull.bin").exists()
    sent_before = (await ada.ps())[0].uploaded_bytes

    ben = await peers.open("ben")
    (row,) = await ben.ps()
    assert row.state is State.WAITING
    assert row.done_bytes < size
    report = await get(ben, "hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
    assert report.received_bytes <= size // 2
    sent_again = (await ada.ps())[0].uploaded_bytes - sent_before
    assert sent_again < 0.55 * size
    assert list((tmp_path / "there").iterdir()) == [tmp_path / "there/hull.bin"]


async def test_a_restarted_peer_continues_its_downloads(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(6 << 20))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there", down=2 << 20))
    await until_rows(ben, lambda rows: rows and rows[0].done_bytes > 0)
    await peers.close(ben)
    with contextlib.suppress(TrimaranError):
        await getting
    ben = await peers.open("ben")
    serving = asyncio.create_task(ben.serve_forever())
    await until(lambda: (tmp_path / "there/hull.bin").exists())
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
    serving.cancel()


async def until_rows(session, condition) -> None:  # type: ignore[no-untyped-def]
    async with asyncio.timeout(10):
        while not condition(await session.ps()):
            await asyncio.sleep(0.01)


async def test_files_of_a_part_that_were_replaced_are_fetched_again(peers: Peers, tmp_path: Path) -> None:
    root = tmp_path / "boat"
    root.mkdir()
    for number in range(8):
        (root / f"{number}.bin").write_bytes(os.urandom(1 << 20))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, root)
    getting = asyncio.create_task(get(ben, "boat", tmp_path / "there", down=2 << 20))
    await until_rows(ben, lambda rows: rows and rows[0].done_bytes > 2 << 20)
    await ben.pause("boats", "boat")
    await asyncio.gather(getting, return_exceptions=True)
    staged = next(tmp_path.glob("there/.*.part/*"))
    staged.unlink()
    staged.symlink_to(tmp_path / "victim")
    (tmp_path / "victim").write_bytes(b"v" * (1 << 20))
    await peers.close(ben)
    ben = await peers.open("ben")
    await get(ben, "boat", tmp_path / "there")
    for number in range(8):
        assert (tmp_path / f"there/boat/{number}.bin").read_bytes() == (root / f"{number}.bin").read_bytes()
    assert (tmp_path / "victim").read_bytes() == b"v" * (1 << 20)
    assert list((tmp_path / "there").iterdir()) == [tmp_path / "there/boat"]


async def test_damaged_pieces_of_a_paused_download_are_fetched_again(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(4 << 20))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there", down=1 << 20))
    await until_rows(ben, lambda rows: rows and rows[0].done_bytes > 1 << 20)
    await ben.pause("boats", "hull.bin")
    await asyncio.gather(getting, return_exceptions=True)
    (part,) = tmp_path.glob("there/.*.part/*")
    with part.open("r+b") as file:
        file.write(b"rotten__" * (4 << 17))  # wherever the first pieces are
    assert (await ben.verify("boats", "hull.bin")).state is State.PAUSED
    await get(ben, "hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def paused_halfway(peers: Peers, source: Path, folder: Path) -> Session:
    """Return ben's session, with a paused download of a file that ada shares."""
    source.write_bytes(os.urandom(1 << 20))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    getting = asyncio.create_task(get(ben, source.name, folder, down=256 << 10))
    await until_rows(ben, lambda rows: rows and rows[0].done_bytes > 0)
    await ben.pause("boats", source.name)
    await asyncio.gather(getting, return_exceptions=True)
    return ben


def refuse(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


async def stop_before_the_record(ben: Session, there: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(Index, "change", refuse)
        with pytest.raises(TrimaranError):
            await get(ben, "hull.bin", there)
    assert (there / "hull.bin").exists()


async def test_a_kill_between_rename_and_record_is_repaired(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    there = tmp_path / "there"
    ben = await paused_halfway(peers, tmp_path / "hull.bin", there)
    await stop_before_the_record(ben, there, monkeypatch)
    await peers.close(ben)
    ben = await peers.open("ben")
    report = await get(ben, "hull.bin", there)
    assert (report.received_bytes, report.is_own_copy) == (0, False)
    assert [row.state for row in await ben.ps()] == [State.COMPLETE]
    assert list(there.iterdir()) == [there / "hull.bin"]


@pytest.mark.parametrize("gone", ["manifest", "part"])
async def test_a_download_continues_when_its_manifest_or_part_is_missing(
    peers: Peers, tmp_path: Path, gone: str
) -> None:
    source, there = tmp_path / "hull.bin", tmp_path / "there"
    ben = await paused_halfway(peers, source, there)
    await peers.close(ben)
    for path in (there if gone == "part" else peers.folder / "ben/manifests").iterdir():
        remove_tree(path)
    await get(await peers.open("ben"), "hull.bin", there)
    assert list(there.iterdir()) == [there / "hull.bin"]
    assert (there / "hull.bin").read_bytes() == source.read_bytes()


async def test_an_unfinished_download_in_a_shared_folder_is_not_shared(peers: Peers, tmp_path: Path) -> None:
    """It may belong to another group."""
    there = tmp_path / "there"
    ben = await paused_halfway(peers, tmp_path / "hull.bin", there)
    (there / "notes").write_bytes(b"for all")
    shared = await share(ben, there, "folder")
    assert shared.size_bytes == len(b"for all")
    cleo = await peers.open("cleo")
    await get(cleo, "folder", tmp_path / "cleos")
    assert [each.name for each in (tmp_path / "cleos/folder").iterdir()] == ["notes"]
    await get(ben, "hull.bin", there)
    assert (await ben.verify("boats", "folder")).state is State.COMPLETE


@pytest.mark.parametrize("gone", [False, True])
async def test_a_peer_starts_on_a_full_disk_after_a_kill(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, gone: bool
) -> None:
    """At its start, a peer cannot save what it finds out about its downloads. It must start all the same."""
    source, there = tmp_path / "hull.bin", tmp_path / "there"
    ben = await paused_halfway(peers, source, there)
    (tmp_path / "another").write_bytes(b"x")
    await share(ben, tmp_path / "another")
    if not gone:
        await stop_before_the_record(ben, there, monkeypatch)
    await peers.close(ben)
    if gone:
        for row in await (ben := await peers.open("ben")).ps():
            if row.name == source.name:
                (peers.folder / "ben/manifests" / row.manifest_id).unlink()
        await peers.close(ben)
    ben = await peers.open("ben")
    with monkeypatch.context() as patched:
        for write in ("write", "transaction"):
            patched.setattr(StateDatabase, write, refuse)
        assert (await ben.verify("boats", "another")).state is State.COMPLETE
    assert (await get(ben, "hull.bin", there)).size_bytes == 1 << 20
    assert list(there.iterdir()) == [there / "hull.bin"]


async def test_a_new_part_that_cannot_be_opened_is_deleted(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, there = tmp_path / "hull.bin", tmp_path / "there"
    source.write_bytes(os.urandom(1000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)

    def refuse(*_: object) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patched:
        patched.setattr(Staging, "reserve", refuse)
        with pytest.raises(TrimaranError, match="Too many open files"):
            await get(ben, "hull.bin", there)
    assert await ben.ps() == []
    assert list(there.iterdir()) == []


async def test_a_lack_of_room_is_reported_before_anything_is_fetched(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(1 << 20))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    real = os.statvfs(tmp_path)
    full = os.statvfs_result(
        (real.f_bsize, real.f_frsize, real.f_blocks, 2, 2, *tuple(real)[5:]), {"f_fsid": real.f_fsid}
    )
    monkeypatch.setattr(os, "statvfs", lambda _: full)
    with pytest.raises(TrimaranError) as refused:
        await get(ben, "hull.bin", tmp_path / "there")
    assert refused.value.exit_code is Exit.NO_SPACE
    assert list((tmp_path / "there").iterdir()) == []
    assert (await ada.ps())[0].uploaded_bytes == 0


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="mounting a small tmpfs needs root")
async def test_a_download_continues_after_the_disk_was_full(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "hull"
    source.mkdir()
    # No room is reserved for small files, so the disk fills up while they are written.
    for number in range(40):
        (source / f"{number:02}.bin").write_bytes(os.urandom(500_000))
    small = tmp_path / "small"
    small.mkdir()
    process = await asyncio.create_subprocess_exec(
        "mount", "-t", "tmpfs", "-o", "size=36m", "tmpfs", str(small)
    )
    if await process.wait():
        pytest.skip("tmpfs cannot be mounted here")
    try:
        ada, ben = await peers.open("ada"), await peers.open("ben")
        await share(ada, source)
        getting = asyncio.create_task(get(ben, "hull", small / "there", down=8 << 20))
        await until_rows(ben, lambda rows: rows and rows[0].done_bytes > 0)
        with (small / "hog").open("wb", buffering=0) as hog, contextlib.suppress(OSError):
            while True:
                hog.write(b"x" * 65536)
        with pytest.raises(TrimaranError) as refused:
            await getting
        assert refused.value.exit_code is Exit.NO_SPACE
        (small / "hog").unlink()
        report = await get(ben, "hull", small / "there")
        assert report.reused_bytes > 0
        for path in source.iterdir():
            assert (small / "there/hull" / path.name).read_bytes() == path.read_bytes()
        await peers.close(ben)
    finally:
        process = await asyncio.create_subprocess_exec("umount", "-l", str(small))
        await process.wait()


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="mounting a small tmpfs needs root")
async def test_cancel_works_on_a_full_disk(peers: Peers, tmp_path: Path) -> None:
    """The home and the download are on the same disk. The record can only be deleted after the part."""
    source, small = tmp_path / "hull.bin", tmp_path / "ben"
    small.mkdir()
    process = await asyncio.create_subprocess_exec(
        "mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", str(small)
    )
    if await process.wait():
        pytest.skip("tmpfs cannot be mounted here")
    try:
        ben = await paused_halfway(peers, source, small / "there")
        with (small / "hog").open("wb", buffering=0) as hog, contextlib.suppress(OSError):
            while True:
                hog.write(b"x" * 4096)
        with contextlib.suppress(OSError):  # until the pages of the database are full
            for number in itertools.count():
                ben.database.put_setting(f"filler {number}", bytes(1000))
        await ben.cancel("boats", "hull.bin")
        assert await ben.ps() == []
        assert list((small / "there").iterdir()) == []
        await peers.close(ben)
    finally:
        process = await asyncio.create_subprocess_exec("umount", "-l", str(small))
        await process.wait()


def same(source: Path, target: Path) -> bool:
    return {path.name: path.read_bytes() for path in source.iterdir()} == {
        path.name: path.read_bytes() for path in target.iterdir()
    }


@pytest.mark.parametrize("then", ["it stays", "it is taken away", "it is changed"])
async def test_a_complete_download_is_saved_when_the_disk_has_room_again(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, then: str
) -> None:
    """The file has its final name, but the record could not be saved. The next `get` must repair that."""
    source = tmp_path / "hull"
    source.mkdir()
    for number in range(300):  # their signatures need a new page
        (source / f"plank {number}").write_bytes(os.urandom(10_000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    getting = asyncio.create_task(get(ben, "hull", tmp_path / "bens", down=2 << 20))
    await until(lambda: any(row.done_bytes for row in (ben.engine.downloads.rows() if ben.engine else [])))
    database = ben.database
    full(database, True)
    for size in (1 << 16, 1 << 10, 1 << 6):
        with contextlib.suppress(OSError):
            for number in itertools.count():
                database.put_setting(f"filler {size} {number}", bytes(size))
    with pytest.raises(TrimaranError) as refused:
        await getting
    assert refused.value.exit_code is Exit.NO_SPACE
    assert [row.state for row in await ben.ps()] == [State.FAILED]
    target = tmp_path / "bens/hull"
    full(database, False)
    with monkeypatch.context() as patched:  # now there is room for the journal, but not for the record
        patched.setattr(Index, "change", refuse)
        with pytest.raises(TrimaranError):
            await get(ben, "hull", tmp_path / "bens")
    assert same(source, target)
    if then == "it is taken away":
        shutil.rmtree(target)
    if then == "it is changed":
        (target / "plank 7").write_bytes(b"the user's own")
        with pytest.raises(TrimaranError) as refused:
            await get(ben, "hull", tmp_path / "bens")
        assert refused.value.exit_code is Exit.CONFLICT
        assert (target / "plank 7").read_bytes() == b"the user's own"
        return
    report = await get(ben, "hull", tmp_path / "bens")
    assert (report.received_bytes == 0) == (then == "it stays")
    assert same(source, target)
    assert [row.state for row in await ben.ps()] == [State.COMPLETE]
    gc.collect()
    assert "never retrieved" not in caplog.text and "Traceback" not in caplog.text


async def test_background_work_continues_on_a_full_disk(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Tokens are still renewed, and the tracker cache is saved when there is room again."""
    peers.set_timings(tracker_check_seconds=0.02)
    monkeypatch.setattr("peer.tracker.cache.SAVED_SECONDS", 0.05)
    monkeypatch.setattr("peer.home.saved_setting.RETRY_SECONDS", 0.05)
    ada = await peers.open("ada")
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(100_000))
    await share(ada, source)
    engine = ada.engine
    assert engine is not None
    agent, database = engine.agent, engine.database
    await until(lambda: database.setting("known") is not None and database.setting("rights") is not None)
    full(database, True)
    peer = SwarmPeer(
        peer_id="p" * 64, user="ben", addresses=["http://127.0.0.1:1" + "0" * 400], pieces=1, complete=True
    )
    for number in range(200):  # more than fits into the existing pages
        agent.cache.set_peers("boats", f"{number:064}", [peer])
    await until(lambda: "the setting known could not be saved: No space left" in caplog.text)
    (copy,) = engine.catalog.copies.values()
    copy.reason = "a test says so" + " and so" * 20_000
    await engine.catalog.save_if_possible(copy)
    assert "not saved: boats/hull.bin: No space left" in caplog.text
    assert f"{199:064}".encode() not in (database.setting("known") or b"")
    renewing = asyncio.Event()
    monkeypatch.setattr(agent.credentials, "renew_due", lambda groups: renewing.set())
    async with asyncio.timeout(5):
        await renewing.wait()
    full(database, False)
    await until(lambda: f"{199:064}".encode() in (database.setting("known") or b""))
    assert "never retrieved" not in caplog.text and "Traceback" not in caplog.text


async def test_only_one_process_can_lock_a_home(peers: Peers) -> None:
    home = Home(peers.folder / "ben")
    home.lock()
    other = Home(peers.folder / "ben")
    with pytest.raises(TrimaranError) as refused:
        other.lock()
    assert str(os.getpid()) in refused.value.message
    home.unlock()
    other.lock()
    other.unlock()
    StateDatabase(home.state_file).close()


async def test_a_download_that_cannot_be_opened_can_be_cancelled(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    ben = await paused_halfway(peers, source, tmp_path / "there")
    (part,) = (tmp_path / "there").iterdir()
    remove_tree(part)
    part.symlink_to(part)  # a link to itself cannot be opened
    with pytest.raises(TrimaranError, match="The disk does not take"):
        await get(ben, "hull.bin", tmp_path / "there")
    await ben.cancel("boats", "hull.bin")
    assert await ben.ps() == []
    assert list((tmp_path / "there").iterdir()) == []


async def test_a_download_ends_when_the_session_does(peers: Peers, tmp_path: Path) -> None:
    ada, ben = await peers.open("ada"), await peers.open("ben")
    (tmp_path / "hull.bin").write_bytes(os.urandom(8 << 20))
    await share(ada, tmp_path / "hull.bin")
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there", down=100_000))
    await until(ben.ps)
    assert (await peers.trackers.call("PUT", "/v1/cluster/users/ben/disabled")).status == 200
    with pytest.raises(TrimaranError, match="session"):
        await asyncio.wait_for(getting, 20)
