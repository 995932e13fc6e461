"""Sharing and downloading files and folders, between several devices."""

from __future__ import annotations

import asyncio
import errno
import os
import resource
import sys
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
from aiohttp import web

from peer.sharing.listener import DESCRIPTORS
from peer.storage.store import Store
from peer.sync.scan.comparison import Comparison
from testkit.files import paths_below, random_file, write
from testkit.peers.devices import Devices, fails, fast
from testkit.waiting import eventually, until
from trimaran.client import Client
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import State


async def test_a_file_is_downloaded_from_one_seeder(devices: Devices, tmp_path: Path) -> None:
    source = random_file(tmp_path / "hull.bin", 5_000_001)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    shared = await ada.share(source, "boats")
    assert (shared.size_bytes, shared.pieces) == (5_000_001, 20)
    report = await ben.get("boats/hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
    assert report.verified
    assert report.received_bytes == 5_000_001
    assert report.reused_bytes == 0
    assert [(source.bytes, source.user) for source in report.sources] == [(5_000_001, "ada")]
    assert list((tmp_path / "there").iterdir()) == [tmp_path / "there/hull.bin"]
    assert [(row.state, row.done_bytes) for row in await ben.transfers.list()] == [
        (State.COMPLETE, 5_000_001)
    ]


async def test_a_second_get_fetches_nothing_and_other_content_is_a_conflict(
    devices: Devices, tmp_path: Path
) -> None:
    source = random_file(tmp_path / "hull.bin", 600_000)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source, "boats")
    await ben.get("boats/hull.bin", tmp_path / "there")
    again = await ben.get("boats/hull.bin", tmp_path / "there")
    assert (again.received_bytes, again.reused_bytes) == (0, 600_000)
    random_file(tmp_path / "elsewhere/hull.bin", 600_000)
    with pytest.raises(TrimaranError) as rejected:
        await ben.get("boats/hull.bin", tmp_path / "elsewhere")
    assert rejected.value.exit_code is Exit.CONFLICT
    copy = tmp_path / "copy/hull.bin"
    copy.parent.mkdir()
    copy.write_bytes(source.read_bytes())
    assert (await ben.get("boats/hull.bin", tmp_path / "copy")).received_bytes == 0


async def test_a_folder_is_downloaded_with_all_its_files_and_modes(devices: Devices, tmp_path: Path) -> None:
    root = tmp_path / "boat"
    random_file(root / "deck/план.txt", 300_000)
    random_file(root / "deck/船.bin", 70_000)
    (root / "deck/empty").write_bytes(b"")
    (root / "hold/hollow").mkdir(parents=True)
    random_file(root / "run.sh", 10).chmod(0o755)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(root, "boats")
    (listed,) = await ben.ls("boats")
    assert (listed.name, listed.kind, listed.size_bytes) == ("boat", "folder", 370_010)
    await ben.get("boats/boat", tmp_path / "there")
    there = tmp_path / "there/boat"
    found = sorted(str(path.relative_to(there)) for path in paths_below(there))
    assert found == sorted(str(path.relative_to(root)) for path in paths_below(root))
    for path in paths_below(root):
        other = there / path.relative_to(root)
        assert other.is_dir() == path.is_dir()
        if path.is_file():
            assert other.read_bytes() == path.read_bytes()
            assert bool(other.stat().st_mode & 0o100) == bool(path.stat().st_mode & 0o100)


async def test_an_empty_file_and_an_empty_folder_are_downloaded(devices: Devices, tmp_path: Path) -> None:
    (tmp_path / "nothing").write_bytes(b"")
    (tmp_path / "hollow").mkdir()
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(tmp_path / "nothing", "boats")
    await ada.share(tmp_path / "hollow", "boats")
    await ben.get("boats/nothing", tmp_path / "there")
    await ben.get("boats/hollow", tmp_path / "there")
    assert (tmp_path / "there/nothing").read_bytes() == b""
    assert list((tmp_path / "there/hollow").iterdir()) == []


@pytest.mark.long
async def test_thousands_of_small_files_are_downloaded(devices: Devices, tmp_path: Path) -> None:
    root = tmp_path / "many"
    for number in range(3000):
        random_file(root / f"{number % 50}/{number}.bin", 1 + number % 4000)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(root, "boats")
    await ben.get("boats/many", tmp_path / "there")
    for path in paths_below(root, "*.bin"):
        assert (tmp_path / "there/many" / path.relative_to(root)).read_bytes() == path.read_bytes()


async def test_two_seeders_both_contribute(devices: Devices, tmp_path: Path) -> None:
    source = random_file(tmp_path / "hull.bin", 30_000_000)
    (tmp_path / "b").mkdir()
    twin = tmp_path / "b/hull.bin"
    twin.write_bytes(source.read_bytes())
    ada, ben, cleo = await devices.add("ada"), await devices.add("ben"), await devices.add("cleo")
    await ada.share(source, "boats")
    await ben.share(twin, "boats")
    report = await cleo.get("boats/hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
    assert len(report.sources) == 2
    assert all(source.bytes >= 0.3 * 30_000_000 for source in report.sources), report.sources


async def test_downloaders_send_pieces_to_each_other(devices: Devices, tmp_path: Path) -> None:
    source = random_file(tmp_path / "hull.bin", 16 << 20)
    ada = await devices.add("ada", up_bytes_per_second=8 << 20)
    others = [await devices.add(user) for user in ("ben", "cleo", "dora")]
    await ada.share(source, "boats")
    reports = await asyncio.gather(
        *(device.get("boats/hull.bin", tmp_path / f"there{number}") for number, device in enumerate(others))
    )
    for number in range(3):
        assert (tmp_path / f"there{number}/hull.bin").read_bytes() == source.read_bytes()
    seeder = ada.peer_id
    from_seeder = sum(
        source.bytes for report in reports for source in report.sources if source.peer_id == seeder
    )
    assert from_seeder < 0.6 * 3 * (16 << 20)


async def test_only_changed_pieces_of_a_new_version_are_fetched(devices: Devices, tmp_path: Path) -> None:
    root = tmp_path / "boat"
    for number in range(20):
        random_file(root / f"{number:02}.bin", 500_000)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(root, "boats")
    await ben.get("boats/boat", tmp_path / "one")
    with (root / "03.bin").open("ab") as file:
        file.write(b"longer: all that follows is cut otherwise")
    await ada.share(root, "boats", replace=True)
    report = await ben.get("boats/boat", tmp_path / "two")
    assert (tmp_path / "two/boat/19.bin").read_bytes() == (root / "19.bin").read_bytes()
    assert (tmp_path / "two/boat/03.bin").read_bytes() == (root / "03.bin").read_bytes()
    assert report.received_bytes <= 2 * (256 << 10)


@pytest.mark.usefixtures("large_shares")
async def test_a_restarted_peer_shares_again_without_hashing(devices: Devices, tmp_path: Path) -> None:
    kept, edited = random_file(tmp_path / "kept.bin", 900_000), random_file(tmp_path / "edited.bin", 900_000)
    gone = random_file(tmp_path / "gone.bin", 900_000)
    ada = await devices.add("ada")
    for path in (kept, edited, gone):
        await ada.share(path, "boats")
    await ada.stop()
    edited.write_bytes(os.urandom(900_000))
    gone.unlink()
    await ada.start()
    ben = await devices.add("ben")
    assert (await ben.get("boats/kept.bin", tmp_path / "there")).received_bytes == 900_000
    states = {row.name: row.state for row in await ada.transfers.list()}
    assert states == {"kept.bin": State.COMPLETE, "edited.bin": State.CHANGED, "gone.bin": State.MISSING}

    async def listed(name: str) -> list[bool]:
        path = f"/v1/groups/boats/files/{name}/swarm"
        swarm = await devices.trackers.call("GET", path, login=devices.owner_login)
        return [peer["complete"] for peer in swarm.json["peers"]]

    # Some chunks of the edited file may still be right.
    await eventually(lambda: listed("edited.bin"), lambda is_complete: is_complete == [False])
    assert await listed("gone.bin") == []


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the limits of another process")
async def test_the_daemon_raises_the_limit_of_open_files(devices: Devices) -> None:
    """Many systems allow a process 1024 open files unless it asks for more."""
    ada = await devices.add("ada")
    await ada.stop()

    def limits_of_daemon(client: Client) -> tuple[int, int]:
        client.start()
        pid = client.status().pid
        assert pid is not None
        return resource.prlimit(pid, resource.RLIMIT_NOFILE)

    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    try:
        soft, hard = await ada.call_stopped(limits_of_daemon)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert soft == min(DESCRIPTORS, hard)


@pytest.mark.usefixtures("large_shares")
async def test_an_edited_file_is_not_served_any_more(devices: Devices, tmp_path: Path) -> None:
    source = random_file(tmp_path / "hull.bin", 900_000)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source, "boats")
    source.write_bytes(os.urandom(900_000))
    await fails("content-gone", ben.get("boats/hull.bin", tmp_path / "there"))
    await ada.until_transfers(lambda rows: [row.state for row in rows] == [State.CHANGED])
    assert sum(swarm.uploaded_bytes for swarm in ada.internals.engine.swarms) < 1000  # No chunk.
    assert not (tmp_path / "there/hull.bin").exists()


async def test_a_download_is_paused_resumed_and_cancelled(devices: Devices, tmp_path: Path) -> None:
    source = random_file(tmp_path / "hull.bin", 8 << 20)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source, "boats")
    getting = asyncio.create_task(
        ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=1 << 20)
    )
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes)
    await ben.transfers.pause("boats/hull.bin")
    with pytest.raises(TrimaranError) as ended:
        await getting
    assert ended.value.exit_code is Exit.UNFINISHED
    rows = await ben.transfers.list()
    assert rows[0].state is State.PAUSED
    assert 0 < rows[0].done_bytes < 8 << 20
    report = await ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=0)
    assert report.received_bytes + rows[0].done_bytes == 8 << 20
    other = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "again", down_bytes_per_second=1 << 20))
    await asyncio.gather(other, return_exceptions=True)


async def test_what_cannot_be_shared_is_rejected(devices: Devices, tmp_path: Path) -> None:
    ada = await devices.add("ada")
    root = tmp_path / "bad"
    root.mkdir()
    (root / os.fsdecode(b"odd\xff")).touch()
    with pytest.raises(TrimaranError) as rejected:
        await ada.share(root, "boats")
    assert rejected.value.exit_code is Exit.USAGE
    assert "odd" in rejected.value.message
    with pytest.raises(TrimaranError) as missing:
        await ada.share(tmp_path / "not there", "boats")
    assert missing.value.exit_code is Exit.NOT_FOUND
    await devices.trackers.group("rivals", await devices.trackers.user("ben"))
    with pytest.raises(TrimaranError) as outsider:
        await ada.share(root, "rivals")
    assert outsider.value.exit_code is Exit.DENIED


async def test_a_path_that_is_not_utf8_is_rejected_before_anything_is_done(
    devices: Devices, tmp_path: Path
) -> None:
    """The home saves paths as UTF-8 text, so another path must be rejected before files are hashed or fetched."""
    odd = random_file(tmp_path / os.fsdecode(b"odd\xff"), 10)
    (tmp_path / "link").symlink_to(odd)
    ada = await devices.add("ada")
    await ada.share(random_file(tmp_path / "hull.bin", 10), "boats")
    there = tmp_path / os.fsdecode(b"there\xff")
    for call in (
        *(ada.share(path, "boats", name="fine") for path in (odd, tmp_path / "link")),
        ada.get("boats/hull.bin", there),
    ):
        with pytest.raises(TrimaranError, match="UTF-8") as rejected:
            await call
        assert rejected.value.exit_code is Exit.USAGE
    assert [row.name for row in await ada.transfers.list()] == ["hull.bin"]


async def test_a_file_that_was_deleted_while_no_daemon_ran_is_listed_as_missing(
    devices: Devices, tmp_path: Path
) -> None:
    source, kept = random_file(tmp_path / "hull.bin", 1000), random_file(tmp_path / "mast.bin", 1000)
    ada = await devices.add("ada")
    for path in (source, kept):
        await ada.share(path)
    await ada.stop()
    source.unlink()
    rows = await ada.call_stopped(lambda client: client.transfers.list())
    assert [row.state for row in rows] == [State.MISSING, State.COMPLETE]
    assert str(source) in rows[0].reason


async def test_a_file_that_is_unshared_during_verify_is_not_seeded_again(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: the file was seeded again without being listed, and `verify` crashed."""
    ada = await devices.add("ada")
    await ada.share(random_file(tmp_path / "hull.bin", 1000), "boats")
    reached, go = threading.Event(), threading.Event()

    compare = Comparison.run

    def held_up(comparison: Comparison) -> object:
        reached.set()
        go.wait(10)
        return compare(comparison)

    monkeypatch.setattr(Comparison, "run", held_up)
    verifying = asyncio.create_task(ada.verify("boats/hull.bin"))
    await until(reached.is_set)
    unsharing = asyncio.create_task(ada.unshare("boats/hull.bin", force=True))
    await asyncio.wait({unsharing}, timeout=0.2)
    go.set()
    await unsharing
    try:
        await verifying
    except TrimaranError as error:
        assert error.code == "unfinished"  # Either command may finish first.
    engine = ada.internals.engine
    assert list(engine.swarms) == []
    assert await ada.transfers.list() == []


async def test_a_failed_unshare_keeps_the_share_listed(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a full disk, `unshare` fails. The share is still served, so the transfer list and the next `unshare` must
    know it.
    """
    ada = await devices.add("ada")
    shared = await ada.share(random_file(tmp_path / "hull.bin", 1000), "boats")

    def reject(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patched:
        patched.setattr(ada.internals.session.database, "delete_copy", reject)
        await fails("no-space", ada.unshare("boats/hull.bin", force=True))
    assert [row.state for row in await ada.transfers.list()] == [State.COMPLETE]
    await ada.unshare("boats/hull.bin", force=True)
    assert await devices.request_manifest(ada, shared.manifest_id) is None


async def test_a_download_does_not_become_a_source_through_a_failed_share(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await devices.promote("ben")
    await ada.share(write(tmp_path / "anas/work", notes="first"))
    await ben.get("boats/work", tmp_path / "bens")
    monkeypatch.setattr(Store, "save_manifest", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    await fails("no-space", ben.share(write(tmp_path / "bens/work", notes="second"), replace=True))
    assert [row.is_source for row in await ben.transfers.list()] == [False]


async def test_unshare_withdraws_the_peer_and_keeps_the_file(devices: Devices, tmp_path: Path) -> None:
    source = random_file(tmp_path / "hull.bin", 900_000)
    ada = await devices.add("ada")
    await ada.share(source, "boats")
    await ada.unshare("boats/hull.bin", force=True)
    swarm = await devices.trackers.call(
        "GET", "/v1/groups/boats/files/hull.bin/swarm", login=devices.owner_login
    )
    assert swarm.json["peers"] == []
    assert source.exists()
    assert await ada.transfers.list() == []
    with pytest.raises(TrimaranError) as rejected:
        await ada.unshare("boats/hull.bin", force=True)
    assert rejected.value.exit_code is Exit.NOT_FOUND


@pytest.mark.usefixtures("large_shares")
async def test_a_deleted_copy_leaves_the_other_copy_shared(devices: Devices, tmp_path: Path) -> None:
    """Two names have the same content. Deleting the file of one name must not withdraw the other name."""
    source = random_file(tmp_path / "hull.bin", 600_000)
    copy = tmp_path / "copy.bin"
    copy.write_bytes(source.read_bytes())
    ada, ben = await devices.add("ada", timings=fast(rescan_seconds=0.1)), await devices.add("ben")
    shares = [await ada.share(path) for path in (source, copy)]
    source.unlink()
    async with asyncio.timeout(30):
        await ben.get("boats/copy.bin", tmp_path / "there")
    assert (tmp_path / "there/copy.bin").read_bytes() == copy.read_bytes()
    states = {"hull.bin": State.MISSING, "copy.bin": State.COMPLETE}
    await ada.until_transfers(lambda rows: {row.name: row.state for row in rows} == states)
    await ada.unshare("boats/copy.bin", force=True)
    assert [await devices.request_manifest(ada, shared.manifest_id) for shared in shares] == [None, None]


async def test_a_piece_that_a_peer_lacked_for_a_moment_is_requested_again(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When a peer switches to another copy, its error can arrive after it has announced the piece."""
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(random_file(tmp_path / "hull.bin", 1000), "boats")
    engine = ben.internals.engine

    async def reject_once(*_: object) -> web.Response:
        await until(lambda: any(swarm.connections for swarm in engine.swarms))
        patched.undo()
        return web.Response(status=404)

    with monkeypatch.context() as patched:
        patched.setattr(ada.internals.engine.server, "_upload_piece", reject_once)
        async with asyncio.timeout(30):
            await ben.get("boats/hull.bin", tmp_path / "there")


async def test_a_cancelled_name_is_not_seeded_beside_another_name_of_the_same_content(
    devices: Devices, tmp_path: Path
) -> None:
    source = random_file(tmp_path / "hull.bin", 1 << 20)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    shared = await ada.share(source)
    await ada.share(source, name="two.bin")

    async def is_announced(name: str) -> bool:
        return ben.peer_id in [peer.peer_id for peer in (await ada.files.info(f"boats/{name}")).peers]

    await ben.limit(download=20_000)
    one = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "one"))
    await until(lambda: is_announced("hull.bin"))
    two = asyncio.create_task(ben.get("boats/two.bin", tmp_path / "two"))
    await until(lambda: is_announced("two.bin"))
    await ben.transfers.cancel("boats/two.bin")
    await fails("cancelled", two)
    await ben.limit(download=0)
    await one
    await eventually(lambda: ada.files.info("boats/hull.bin"), lambda info: info.seeders == 2)
    await eventually(lambda: is_announced("two.bin"), lambda is_listed: not is_listed)
    await ben.unshare("boats/hull.bin", force=True)
    assert await devices.request_manifest(ben, shared.manifest_id) is None
