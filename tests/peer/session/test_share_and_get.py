"""Sharing and downloading files and folders, through the sessions of several peers."""

from __future__ import annotations

import asyncio
import errno
import os
import resource
import threading
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

import trimaran
from peer.home.state_db import StateDatabase
from peer.sharing.inspection import inspect
from peer.sharing.listener import DESCRIPTORS
from testkit.peers.sessions import Peers, get, ignore, serve, share
from testkit.waiting import until
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import State


def some_file(path: Path, size: int) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(os.urandom(size))
    return path


async def test_a_file_is_downloaded_from_one_seeder(peers: Peers, tmp_path: Path) -> None:
    source = some_file(tmp_path / "hull.bin", 5_000_001)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    shared = await share(ada, source)
    assert (shared.size_bytes, shared.pieces) == (5_000_001, 20)
    report = await get(ben, "hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
    assert report.verified
    assert report.received_bytes == 5_000_001
    assert report.reused_bytes == 0
    assert [(each.bytes, each.user) for each in report.sources] == [(5_000_001, "ada")]
    assert list((tmp_path / "there").iterdir()) == [tmp_path / "there/hull.bin"]
    assert [(row.state, row.done_bytes) for row in await ben.ps()] == [(State.COMPLETE, 5_000_001)]


async def test_a_second_get_fetches_nothing_and_other_content_is_a_conflict(
    peers: Peers, tmp_path: Path
) -> None:
    source = some_file(tmp_path / "hull.bin", 600_000)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await get(ben, "hull.bin", tmp_path / "there")
    again = await get(ben, "hull.bin", tmp_path / "there")
    assert (again.received_bytes, again.reused_bytes) == (0, 600_000)
    some_file(tmp_path / "elsewhere/hull.bin", 600_000)
    with pytest.raises(TrimaranError) as refused:
        await get(ben, "hull.bin", tmp_path / "elsewhere")
    assert refused.value.exit_code is Exit.CONFLICT
    copy = tmp_path / "copy/hull.bin"
    copy.parent.mkdir()
    copy.write_bytes(source.read_bytes())
    assert (await get(ben, "hull.bin", tmp_path / "copy")).received_bytes == 0


async def test_a_folder_is_downloaded_with_all_its_files_and_modes(peers: Peers, tmp_path: Path) -> None:
    root = tmp_path / "boat"
    some_file(root / "deck/план.txt", 300_000)
    some_file(root / "deck/船.bin", 70_000)
    (root / "deck/empty").write_bytes(b"")
    (root / "hold/hollow").mkdir(parents=True)
    some_file(root / "run.sh", 10).chmod(0o755)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, root)
    await get(ben, "boat", tmp_path / "there")
    there = tmp_path / "there/boat"
    found = sorted(str(path.relative_to(there)) for path in there.rglob("*"))
    assert found == sorted(str(path.relative_to(root)) for path in root.rglob("*"))
    for path in root.rglob("*"):
        other = there / path.relative_to(root)
        assert other.is_dir() == path.is_dir()
        if path.is_file():
            assert other.read_bytes() == path.read_bytes()
            assert bool(other.stat().st_mode & 0o100) == bool(path.stat().st_mode & 0o100)


async def test_an_empty_file_and_an_empty_folder_are_downloaded(peers: Peers, tmp_path: Path) -> None:
    (tmp_path / "nothing").write_bytes(b"")
    (tmp_path / "hollow").mkdir()
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, tmp_path / "nothing")
    await share(ada, tmp_path / "hollow")
    await get(ben, "nothing", tmp_path / "there")
    await get(ben, "hollow", tmp_path / "there")
    assert (tmp_path / "there/nothing").read_bytes() == b""
    assert list((tmp_path / "there/hollow").iterdir()) == []


async def test_thousands_of_small_files_are_downloaded(peers: Peers, tmp_path: Path) -> None:
    root = tmp_path / "many"
    for number in range(3000):
        some_file(root / f"{number % 50}/{number}.bin", 1 + number % 4000)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, root)
    await get(ben, "many", tmp_path / "there")
    for path in root.rglob("*.bin"):
        assert (tmp_path / "there/many" / path.relative_to(root)).read_bytes() == path.read_bytes()


async def test_two_seeders_both_contribute(peers: Peers, tmp_path: Path) -> None:
    source = some_file(tmp_path / "hull.bin", 30_000_000)
    (tmp_path / "b").mkdir()
    twin = tmp_path / "b/hull.bin"
    twin.write_bytes(source.read_bytes())
    ada, ben, cleo = await peers.open("ada"), await peers.open("ben"), await peers.open("cleo")
    await share(ada, source)
    await share(ben, twin)
    report = await get(cleo, "hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
    assert len(report.sources) == 2
    assert all(each.bytes >= 0.3 * 30_000_000 for each in report.sources), report.sources


async def test_downloaders_send_pieces_to_each_other(peers: Peers, tmp_path: Path) -> None:
    source = some_file(tmp_path / "hull.bin", 16 << 20)
    ada = await peers.open("ada", up_bytes_per_second=8 << 20)
    others = [await peers.open(user) for user in ("ben", "cleo", "dora")]
    await share(ada, source)
    reports = await asyncio.gather(
        *(get(each, "hull.bin", tmp_path / f"there{number}") for number, each in enumerate(others))
    )
    for number in range(3):
        assert (tmp_path / f"there{number}/hull.bin").read_bytes() == source.read_bytes()
    seeder = (await ada.whoami()).peer_id
    from_seeder = sum(each.bytes for report in reports for each in report.sources if each.peer_id == seeder)
    assert from_seeder < 0.6 * 3 * (16 << 20)


async def test_only_changed_pieces_of_a_new_version_are_fetched(peers: Peers, tmp_path: Path) -> None:
    root = tmp_path / "boat"
    for number in range(20):
        some_file(root / f"{number:02}.bin", 500_000)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, root)
    await get(ben, "boat", tmp_path / "one")
    with (root / "03.bin").open("ab") as file:
        file.write(b"longer: all that follows is cut otherwise")
    await share(ada, root, replace=True)
    report = await get(ben, "boat", tmp_path / "two")
    assert (tmp_path / "two/boat/19.bin").read_bytes() == (root / "19.bin").read_bytes()
    assert (tmp_path / "two/boat/03.bin").read_bytes() == (root / "03.bin").read_bytes()
    assert report.received_bytes <= 2 * (256 << 10)


async def test_a_restarted_peer_shares_again_without_hashing(peers: Peers, tmp_path: Path) -> None:
    kept, edited = some_file(tmp_path / "kept.bin", 900_000), some_file(tmp_path / "edited.bin", 900_000)
    gone = some_file(tmp_path / "gone.bin", 900_000)
    ada = await peers.open("ada")
    for path in (kept, edited, gone):
        await share(ada, path)
    await peers.close(ada)
    edited.write_bytes(os.urandom(900_000))
    gone.unlink()
    ada = await peers.open("ada")
    serving = asyncio.create_task(ada.serve_forever())
    ben = await peers.open("ben")
    assert (await get(ben, "kept.bin", tmp_path / "there")).received_bytes == 900_000
    states = {row.name: row.state for row in await ada.ps()}
    assert states == {"kept.bin": State.COMPLETE, "edited.bin": State.CHANGED, "gone.bin": State.MISSING}

    async def listed(name: str) -> list[bool]:
        path = f"/v1/groups/boats/files/{name}/swarm"
        swarm = await peers.trackers.call("GET", path, session=peers.owner)
        return [peer["complete"] for peer in swarm.json["peers"]]

    await (await ada.start_engine()).publisher.flush_announcements()
    assert await listed("gone.bin") == []
    assert await listed("edited.bin") == [False]  # some of its chunks may still be right
    serving.cancel()


async def test_serving_raises_the_limit_of_open_files(peers: Peers) -> None:
    """Many systems allow a process 1024 open files unless it asks for more."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    ada = await peers.open("ada")
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    serving = await serve(ada)
    try:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        assert soft == min(DESCRIPTORS, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        serving.cancel()


async def test_an_edited_file_is_not_served_any_more(peers: Peers, tmp_path: Path) -> None:
    source = some_file(tmp_path / "hull.bin", 900_000)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    source.write_bytes(os.urandom(900_000))
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there"))
    states: list[State] = []

    async def look() -> None:
        states[:] = [row.state for row in await ada.ps()]

    async with asyncio.timeout(10):
        while states != [State.CHANGED]:
            await look()
            await asyncio.sleep(0.02)
    assert not (tmp_path / "there/hull.bin").exists()
    getting.cancel()
    await asyncio.gather(getting, return_exceptions=True)


async def test_a_download_is_paused_resumed_and_cancelled(peers: Peers, tmp_path: Path) -> None:
    source = some_file(tmp_path / "hull.bin", 8 << 20)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there", down=1 << 20))
    rows = []

    async def row() -> None:
        rows[:] = await ben.ps()

    async with asyncio.timeout(10):
        while not rows or not rows[0].done_bytes:
            await row()
            await asyncio.sleep(0.02)
    await ben.pause("boats", "hull.bin")
    with pytest.raises(TrimaranError) as ended:
        await getting
    assert ended.value.exit_code is Exit.UNFINISHED
    await row()
    assert rows[0].state is State.PAUSED
    assert 0 < rows[0].done_bytes < 8 << 20
    report = await get(ben, "hull.bin", tmp_path / "there")
    assert report.received_bytes + rows[0].done_bytes == 8 << 20
    other = asyncio.create_task(get(ben, "hull.bin", tmp_path / "again", down=1 << 20))
    await asyncio.gather(other, return_exceptions=True)


async def test_what_cannot_be_shared_is_refused(peers: Peers, tmp_path: Path) -> None:
    ada = await peers.open("ada")
    root = tmp_path / "bad"
    root.mkdir()
    (root / os.fsdecode(b"odd\xff")).touch()
    with pytest.raises(TrimaranError) as refused:
        await share(ada, root)
    assert refused.value.exit_code is Exit.USAGE
    assert "odd" in refused.value.message
    with pytest.raises(TrimaranError) as missing:
        await share(ada, tmp_path / "not there")
    assert missing.value.exit_code is Exit.NOT_FOUND
    with pytest.raises(TrimaranError) as stranger:
        await ada.share(root, "other group", None, replace=False, on_progress=ignore)
    assert stranger.value.exit_code is Exit.DENIED


async def test_a_path_that_is_not_utf8_is_refused_before_anything_is_done(
    peers: Peers, tmp_path: Path
) -> None:
    """The home saves paths as UTF-8 text, so another path must be refused before files are hashed or fetched."""
    odd = some_file(tmp_path / os.fsdecode(b"odd\xff"), 10)
    (tmp_path / "link").symlink_to(odd)
    ada = await peers.open("ada")
    await share(ada, some_file(tmp_path / "hull.bin", 10))
    client, there = trimaran.connect(peers.folder / "ada"), tmp_path / os.fsdecode(b"there\xff")
    for call in (
        *(share(ada, path, "fine") for path in (odd, tmp_path / "link")),
        *(asyncio.to_thread(client.share, path, "boats", name="fine") for path in (odd, tmp_path / "link")),
        get(ada, "hull.bin", there),
        asyncio.to_thread(client.get, "boats/hull.bin", there),
    ):
        with pytest.raises(TrimaranError, match="not valid UTF-8") as refused:
            await call
        assert refused.value.exit_code is Exit.USAGE
    assert [row.name for row in await ada.ps()] == ["hull.bin"]


async def test_ps_reports_a_deleted_file_while_no_peer_runs(peers: Peers, tmp_path: Path) -> None:
    source = some_file(tmp_path / "hull.bin", 1000)
    ada = await peers.open("ada")
    await share(ada, source)
    await peers.close(ada)
    ada = await peers.open("ada")
    assert [row.state for row in await ada.ps()] == [State.COMPLETE]
    source.unlink()
    (row,) = await ada.ps()
    assert (row.state, row.reason) == (State.MISSING, f"{source} is gone")


async def test_a_file_that_is_unshared_during_verify_is_not_offered_again(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was offered again, and in no list; and the `verify` ended in a defect."""
    ada = await peers.open("ada")
    await share(ada, some_file(tmp_path / "hull.bin", 1000))
    reached, go = threading.Event(), threading.Event()

    def held_up(*given: Any) -> object:
        reached.set()
        go.wait(10)
        return inspect(*given)

    monkeypatch.setattr("peer.sharing.catalog.inspect", held_up)
    verifying = asyncio.create_task(ada.verify("boats", "hull.bin"))
    await until(reached.is_set)
    unsharing = asyncio.create_task(ada.unshare("boats", "hull.bin"))
    await asyncio.wait({unsharing}, timeout=0.2)
    go.set()
    await unsharing
    try:
        await verifying
    except TrimaranError as error:
        assert "no longer shared" in error.message  # either command may end first
    engine = ada.engine
    assert engine is not None
    assert list(engine.swarms) == []
    assert await ada.ps() == []


async def test_a_failed_unshare_keeps_the_share_in_ps(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a full disk, `unshare` fails. The share is still served, so `ps` and the next `unshare` must know it."""
    ada = await peers.open("ada")
    await share(ada, some_file(tmp_path / "hull.bin", 1000))

    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patched:
        patched.setattr(StateDatabase, "delete_copy", refuse)
        with pytest.raises(OSError, match="No space"):
            await ada.unshare("boats", "hull.bin")
    assert [row.state for row in await ada.ps()] == [State.COMPLETE]
    await ada.unshare("boats", "hull.bin")
    engine = ada.engine
    assert engine is not None and list(engine.swarms) == []


async def test_unshare_withdraws_the_peer_and_keeps_the_file(peers: Peers, tmp_path: Path) -> None:
    source = some_file(tmp_path / "hull.bin", 900_000)
    ada = await peers.open("ada")
    await share(ada, source)
    await ada.unshare("boats", "hull.bin")
    swarm = await peers.trackers.call("GET", "/v1/groups/boats/files/hull.bin/swarm", session=peers.owner)
    assert swarm.json["peers"] == []
    assert source.exists()
    assert await ada.ps() == []
    with pytest.raises(TrimaranError) as refused:
        await ada.unshare("boats", "hull.bin")
    assert refused.value.exit_code is Exit.NOT_FOUND


async def test_a_deleted_copy_leaves_the_other_copy_shared(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two names have the same content. Deleting the file of one name must not withdraw the other name."""
    peers.set_timings(rescan_seconds=0.1)
    source = some_file(tmp_path / "hull.bin", 600_000)
    copy = tmp_path / "copy.bin"
    copy.write_bytes(source.read_bytes())
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await share(ada, copy)
    source.unlink()
    async with asyncio.timeout(30):
        await get(ben, "copy.bin", tmp_path / "there")
    assert (tmp_path / "there/copy.bin").read_bytes() == copy.read_bytes()
    async with asyncio.timeout(10):
        while {row.name: row.state for row in await ada.ps()} != {
            "hull.bin": State.MISSING,
            "copy.bin": State.COMPLETE,
        }:
            await asyncio.sleep(0.02)
    await ada.unshare("boats", "copy.bin")
    assert not list((await ada.start_engine()).swarms)


async def test_a_piece_that_a_peer_lacked_for_a_moment_is_requested_again(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As when it changes to another copy: its refusal arrives after its connection has said that it has the piece."""
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, some_file(tmp_path / "hull.bin", 1000))
    engine = await ben.start_engine()

    async def refuse_once(*_: object) -> web.Response:
        await until(lambda: any(swarm.connections for swarm in engine.swarms))
        patched.undo()
        return web.Response(status=404)

    with monkeypatch.context() as patched:
        patched.setattr((await ada.start_engine()).server, "_upload_piece", refuse_once)
        async with asyncio.timeout(30):
            await get(ben, "hull.bin", tmp_path / "there")


async def test_a_cancelled_name_is_not_offered_beside_another_name_of_the_same_content(
    peers: Peers, tmp_path: Path
) -> None:
    source = some_file(tmp_path / "hull.bin", 1 << 20)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await share(ada, source, "two.bin")
    one = asyncio.create_task(get(ben, "hull.bin", tmp_path / "one", down=400_000))
    engine = await ben.start_engine()
    await until(lambda: list(engine.drivers))
    two = asyncio.create_task(get(ben, "two.bin", tmp_path / "two"))
    await until(lambda: any(len(swarm.names) == 2 for swarm in engine.swarms))
    await ben.cancel("boats", "two.bin")
    with pytest.raises(TrimaranError, match="was cancelled"):
        await two
    await one
    assert [swarm.names for swarm in engine.swarms] == [{"hull.bin"}]
    await ben.unshare("boats", "hull.bin")
    assert not list(engine.swarms)
