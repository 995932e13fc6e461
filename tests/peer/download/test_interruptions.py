"""Downloads resume after a kill, a restart, corrupt staged data, and a full disk."""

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
from peer.storage.index import Index
from peer.storage.staging import Staging
from peer.sync.state import transitions
from testkit.files import disk_space, names, random_file, read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.tls import ca_file
from testkit.waiting import until
from trimaran.errors import DeniedError, Exit, TrimaranError
from trimaran.reports import State
from trimaran.system.entries import remove_tree

GET = """
import asyncio, sys
from pathlib import Path
from peer.settings import PeerSettings
from testkit.peers.devices import Device

async def main(home, tracker, ca, folder):
    settings = PeerSettings(home=Path(home), trackers=(tracker,), ca=Path(ca), listen="127.0.0.1:0")
    ben = Device(settings, "ben", "", "ben")
    await ben.start()
    await ben.get("boats/hull.bin", folder, down_bytes_per_second=8 << 20,
                  on_progress=lambda told: print(told.done_bytes, flush=True))

asyncio.run(main(*sys.argv[1:]))
"""


async def test_a_killed_download_fetches_only_the_missing_pieces(devices: Devices, tmp_path: Path) -> None:
    size, there = 24 << 20, tmp_path / "there"
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source := random_file(tmp_path / "hull.bin", size))
    await ben.stop()
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        GET,
        ben.home,
        devices.trackers[0].url,
        ca_file(),
        there,
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    async with asyncio.timeout(30):
        while int(await process.stdout.readline()) < size // 2:
            pass
    process.send_signal(signal.SIGKILL)
    await process.wait()
    assert not (there / "hull.bin").exists()

    await ada.stop()  # This also resets her count of uploaded bytes.
    await ben.start()
    (row,) = await ben.until_transfers(lambda rows: rows[0].state is State.WAITING)
    assert row.done_bytes < size
    getting = asyncio.create_task(ben.get("boats/hull.bin", there))
    await ada.start()
    assert (await getting).received_bytes <= size // 2
    assert (there / "hull.bin").read_bytes() == source.read_bytes()
    assert (await ada.transfers.list())[0].uploaded_bytes < 0.55 * size
    assert names(there) == {"hull.bin"}


async def test_a_restarted_peer_continues_its_downloads(devices: Devices, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(6 << 20))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    getting = asyncio.create_task(
        ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=2 << 20)
    )
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes > 0)
    await ben.stop()
    with contextlib.suppress(TrimaranError):
        await getting
    await ben.start()
    await until(lambda: (tmp_path / "there/hull.bin").exists())
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_replaced_staged_files_are_fetched_again(devices: Devices, tmp_path: Path) -> None:
    root = tmp_path / "boat"
    root.mkdir()
    for number in range(8):
        (root / f"{number}.bin").write_bytes(os.urandom(1 << 20))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(root)
    getting = asyncio.create_task(ben.get("boats/boat", tmp_path / "there", down_bytes_per_second=2 << 20))
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes > 2 << 20)
    await ben.transfers.pause("boats/boat")
    await asyncio.gather(getting, return_exceptions=True)
    staged = next(tmp_path.glob("there/.*.part/*"))
    staged.unlink()
    staged.symlink_to(tmp_path / "victim")
    (tmp_path / "victim").write_bytes(b"v" * (1 << 20))
    await ben.restart()
    await ben.get("boats/boat", tmp_path / "there", down_bytes_per_second=0)
    for number in range(8):
        assert (tmp_path / f"there/boat/{number}.bin").read_bytes() == (root / f"{number}.bin").read_bytes()
    assert (tmp_path / "victim").read_bytes() == b"v" * (1 << 20)
    assert list((tmp_path / "there").iterdir()) == [tmp_path / "there/boat"]


async def test_corrupt_pieces_of_a_paused_download_are_fetched_again(
    devices: Devices, tmp_path: Path
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(4 << 20))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    getting = asyncio.create_task(
        ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=1 << 20)
    )
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes > 1 << 20)
    await ben.transfers.pause("boats/hull.bin")
    await asyncio.gather(getting, return_exceptions=True)
    (part,) = tmp_path.glob("there/.*.part/*")
    with part.open("r+b") as file:
        file.write(b"rotten__" * (4 << 17))  # It is not known which files hold the first pieces.
    assert (await ben.verify("boats/hull.bin")).state is State.PAUSED
    await ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=0)
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def paused_halfway(devices: Devices, source: Path, folder: Path) -> Device:
    """Return ben's device, with a paused download of a file that ada shares."""
    source.write_bytes(os.urandom(1 << 20))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    getting = asyncio.create_task(ben.get(f"boats/{source.name}", folder, down_bytes_per_second=256 << 10))
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes > 0)
    await ben.transfers.pause(f"boats/{source.name}")
    await asyncio.gather(getting, return_exceptions=True)
    return ben


def reject(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


async def stop_before_the_record(ben: Device, there: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(Index, "apply_row_changes", reject)
        with pytest.raises(TrimaranError):
            await ben.get("boats/hull.bin", there, down_bytes_per_second=0)
    assert (there / "hull.bin").exists()


async def test_a_kill_between_rename_and_record_is_repaired(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    there = tmp_path / "there"
    ben = await paused_halfway(devices, tmp_path / "hull.bin", there)
    await stop_before_the_record(ben, there, monkeypatch)
    await ben.restart()
    report = await ben.get("boats/hull.bin", there)
    assert (report.received_bytes, report.is_own_copy) == (0, False)
    assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE]
    assert list(there.iterdir()) == [there / "hull.bin"]


@pytest.mark.parametrize("gone", ["manifest", "part"])
async def test_a_download_resumes_when_its_manifest_or_staging_folder_is_missing(
    devices: Devices, tmp_path: Path, gone: str
) -> None:
    source, there = tmp_path / "hull.bin", tmp_path / "there"
    ben = await paused_halfway(devices, source, there)
    await ben.stop()
    for path in (there if gone == "part" else devices.directory / "ben/manifests").iterdir():
        remove_tree(path)
    await ben.start()
    await ben.get("boats/hull.bin", there, down_bytes_per_second=0)
    assert list(there.iterdir()) == [there / "hull.bin"]
    assert (there / "hull.bin").read_bytes() == source.read_bytes()


async def test_an_unfinished_download_in_a_shared_folder_is_not_shared(
    devices: Devices, tmp_path: Path
) -> None:
    """The download may belong to another group."""
    there = tmp_path / "there"
    ben = await paused_halfway(devices, tmp_path / "hull.bin", there)
    (there / "notes").write_bytes(b"for all")
    shared = await ben.share(there, name="folder")
    assert shared.size_bytes == len(b"for all")
    cleo = await devices.add("cleo")
    await cleo.get("boats/folder", tmp_path / "cleos")
    assert [path.name for path in (tmp_path / "cleos/folder").iterdir()] == ["notes"]
    await ben.get("boats/hull.bin", there, down_bytes_per_second=0)
    assert (await fails("integrity", ben.verify("boats/folder"))).details == (f"added: {there / 'hull.bin'}",)


@pytest.mark.parametrize("gone", [False, True])
async def test_a_peer_starts_on_a_full_disk_after_a_kill(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, gone: bool
) -> None:
    """The daemon must start even though it cannot save the state of its downloads."""
    source, there = tmp_path / "hull.bin", tmp_path / "there"
    ben = await paused_halfway(devices, source, there)
    (tmp_path / "another").write_bytes(b"x")
    await ben.share(tmp_path / "another")
    if not gone:
        await stop_before_the_record(ben, there, monkeypatch)
    (row,) = (row for row in await ben.transfers.list() if row.name == source.name)
    await ben.stop()
    if gone:
        (ben.home / "manifests" / row.manifest_id).unlink()
    os.utime(tmp_path / "another", (1, 1))  # The scan cannot save the new time either.
    with monkeypatch.context() as patched:
        for method in ("write", "transaction"):
            patched.setattr(StateDatabase, method, reject)
        await ben.start()
        assert (await ben.verify("boats/another")).state is State.COMPLETE
    assert (await ben.get("boats/hull.bin", there)).size_bytes == 1 << 20
    assert list(there.iterdir()) == [there / "hull.bin"]


async def test_a_new_staging_folder_that_cannot_be_opened_is_deleted(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, there = tmp_path / "hull.bin", tmp_path / "there"
    source.write_bytes(os.urandom(1000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)

    def reject(*_: object) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patched:
        patched.setattr(Staging, "reserve", reject)
        error = await fails("target-unwritable", ben.get("boats/hull.bin", there))
    assert os.strerror(errno.EMFILE) in error.message
    assert await ben.transfers.list() == []
    assert list(there.iterdir()) == []


async def test_a_lack_of_space_is_reported_before_anything_is_fetched(
    devices: Devices, tmp_path: Path
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(1 << 20))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    with disk_space(total_bytes=1 << 30, free_bytes=8192):
        rejected = await fails("no-space", ben.get("boats/hull.bin", tmp_path / "there"))
    assert rejected.exit_code is Exit.NO_SPACE
    assert list((tmp_path / "there").iterdir()) == []
    assert (await ada.transfers.list())[0].uploaded_bytes == 0


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="mounting a small tmpfs needs root")
async def test_a_download_continues_after_the_disk_was_full(devices: Devices, tmp_path: Path) -> None:
    source = tmp_path / "hull"
    source.mkdir()
    # No space is preallocated for small files, so the disk fills up while they are written.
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
        ada, ben = await devices.add("ada"), await devices.add("ben")
        await ada.share(source)
        getting = asyncio.create_task(ben.get("boats/hull", small / "there", down_bytes_per_second=8 << 20))
        await ben.until_transfers(lambda rows: rows and rows[0].done_bytes > 0)
        with (small / "hog").open("wb", buffering=0) as hog, contextlib.suppress(OSError):
            while True:
                hog.write(b"x" * 65536)
        with pytest.raises(TrimaranError) as rejected:
            await getting
        assert rejected.value.exit_code is Exit.NO_SPACE
        (small / "hog").unlink()
        report = await ben.get("boats/hull", small / "there")
        assert report.reused_bytes > 0
        for path in source.iterdir():
            assert (small / "there/hull" / path.name).read_bytes() == path.read_bytes()
        await ben.stop()
    finally:
        process = await asyncio.create_subprocess_exec("umount", "-l", str(small))
        await process.wait()


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="mounting a small tmpfs needs root")
async def test_cancel_works_on_a_full_disk(devices: Devices, tmp_path: Path) -> None:
    """The home and the download share a disk, so the staged data must be deleted before the record can be."""
    source, small = tmp_path / "hull.bin", tmp_path / "ben"
    small.mkdir()
    process = await asyncio.create_subprocess_exec(
        "mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", str(small)
    )
    if await process.wait():
        pytest.skip("tmpfs cannot be mounted here")
    try:
        ben = await paused_halfway(devices, source, small / "there")
        with (small / "hog").open("wb", buffering=0) as hog, contextlib.suppress(OSError):
            while True:
                hog.write(b"x" * 4096)
        with contextlib.suppress(OSError):  # Fill the database's existing pages.
            for number in itertools.count():
                ben.internals.engine.database.put_setting(f"filler {number}", bytes(1000))
        await ben.transfers.cancel("boats/hull.bin")
        assert await ben.transfers.list() == []
        assert list((small / "there").iterdir()) == []
        await ben.stop()
    finally:
        process = await asyncio.create_subprocess_exec("umount", "-l", str(small))
        await process.wait()


def set_full(database: StateDatabase, is_full: bool) -> None:
    """Stop the database from growing, as on a full disk, or let it grow again."""
    (pages,) = database.connection.execute("PRAGMA page_count").fetchone()
    database.connection.execute(f"PRAGMA max_page_count={pages if is_full else 1 << 30}")


@pytest.mark.parametrize("then", ["it stays", "it is taken away", "it is changed"])
@pytest.mark.ci_cases("it is changed")
async def test_a_complete_download_is_saved_when_the_disk_has_space_again(
    devices: Devices,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    then: str,
) -> None:
    """The file has its final name, but the record could not be saved. The next `get` must repair that."""
    source = tmp_path / "hull"
    source.mkdir()
    for number in range(300):  # Their signatures need a new page.
        (source / f"plank {number}").write_bytes(os.urandom(10_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    getting = asyncio.create_task(ben.get("boats/hull", tmp_path / "bens", down_bytes_per_second=2 << 20))
    await ben.until_transfers(lambda rows: any(row.done_bytes for row in rows))
    database = ben.internals.engine.database
    set_full(database, True)
    for size in (1 << 16, 1 << 10, 1 << 6):
        with contextlib.suppress(OSError):
            for number in itertools.count():
                database.put_setting(f"filler {size} {number}", bytes(size))
    with pytest.raises(TrimaranError) as rejected:
        await getting
    assert rejected.value.exit_code is Exit.NO_SPACE
    assert [row.state for row in await ben.transfers.list()] == [State.FAILED]
    target = tmp_path / "bens/hull"
    set_full(database, False)
    with monkeypatch.context() as patched:  # Now there is space for the journal, but not for the record.
        patched.setattr(Index, "apply_row_changes", reject)
        with pytest.raises(TrimaranError):
            await ben.get("boats/hull", tmp_path / "bens")
    assert read(source) == read(target)
    if then == "it is taken away":
        shutil.rmtree(target)
    if then == "it is changed":
        (target / "plank 7").write_bytes(b"the user's own")
        with pytest.raises(TrimaranError) as rejected:
            await ben.get("boats/hull", tmp_path / "bens")
        assert rejected.value.exit_code is Exit.CONFLICT
        assert (target / "plank 7").read_bytes() == b"the user's own"
        return
    report = await ben.get("boats/hull", tmp_path / "bens")
    assert (report.received_bytes == 0) == (then == "it stays")
    assert read(source) == read(target)
    assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE]
    gc.collect()
    assert "never retrieved" not in caplog.text and "Traceback" not in caplog.text


async def test_background_work_continues_on_a_full_disk(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Tokens are still renewed, and the tracker cache is saved once there is space again."""
    monkeypatch.setattr("peer.home.saved_setting.SAVED_SECONDS", 0.05)
    monkeypatch.setattr("peer.home.saved_setting.RETRY_SECONDS", 0.05)
    ada = await devices.add("ada", timings=fast(tracker_check_seconds=0.02))
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(100_000))
    await ada.share(source)
    engine = ada.internals.engine
    agent, database = engine.agent, engine.database
    await until(lambda: database.setting("known") is not None and database.setting("rights") is not None)
    set_full(database, True)
    peer = SwarmPeer(
        peer_id="p" * 64, user="ben", addresses=["https://127.0.0.1:1" + "0" * 400], complete=True
    )
    for number in range(200):  # This is more than fits into the existing pages.
        agent.cache.set_peers("boats", f"{number:064}", [peer])
    await until(lambda: "the setting known could not be saved: No space left" in caplog.text)
    (live,) = engine.sync.copies
    live.apply(transitions.finish_hook, "too long for the existing pages" * 5_000, frozenset())
    await engine.sync.copies.save_if_possible(live)
    assert "not saved: boats/hull.bin: No space left" in caplog.text
    assert f"{199:064}".encode() not in (database.setting("known") or b"")
    renewing = asyncio.Event()
    monkeypatch.setattr(agent.credentials, "renew_due", lambda groups: renewing.set())
    async with asyncio.timeout(30):
        await renewing.wait()
    set_full(database, False)
    await until(lambda: f"{199:064}".encode() in (database.setting("known") or b""))
    assert "never retrieved" not in caplog.text and "Traceback" not in caplog.text


def test_only_one_process_can_lock_a_home(tmp_path: Path) -> None:
    home = Home(tmp_path / "ben")
    home.lock()
    other = Home(tmp_path / "ben")
    with pytest.raises(TrimaranError) as rejected:
        other.lock()
    assert str(os.getpid()) in rejected.value.message
    home.unlock()
    other.lock()
    other.unlock()
    StateDatabase(home.state_file).close()


async def test_a_download_that_cannot_be_opened_can_be_cancelled(devices: Devices, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    ben = await paused_halfway(devices, source, tmp_path / "there")
    (part,) = (tmp_path / "there").iterdir()
    remove_tree(part)
    part.symlink_to(part)  # A symbolic link to itself cannot be opened.
    await fails("disk-trouble", ben.get("boats/hull.bin", tmp_path / "there"))
    await ben.transfers.cancel("boats/hull.bin")
    assert await ben.transfers.list() == []
    assert list((tmp_path / "there").iterdir()) == []


async def test_a_download_ends_when_the_login_does(devices: Devices, tmp_path: Path) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben")
    (tmp_path / "hull.bin").write_bytes(os.urandom(8 << 20))
    await ada.share(tmp_path / "hull.bin")
    getting = asyncio.create_task(
        ben.get("boats/hull.bin", tmp_path / "there", down_bytes_per_second=100_000)
    )
    await ben.until_transfers(bool)
    assert (await devices.trackers.call("PUT", "/v1/cluster/users/ben/disabled")).status == 200
    with pytest.raises(DeniedError, match="not logged in") as ended:
        await asyncio.wait_for(getting, 20)
    # Either the download or the tracker watch may notice first.
    assert ended.value.code in ("withdrawn", "unauthenticated")


async def test_a_download_keeps_its_limit_until_a_command_changes_it(
    devices: Devices, tmp_path: Path
) -> None:
    ada, ben, there = await devices.add("ada"), await devices.add("ben"), tmp_path / "there"
    await ada.share(random_file(tmp_path / "hull.bin", 24 << 20))

    async def running_limit() -> int:
        await ben.until_transfers(lambda rows: rows and rows[0].state is State.DOWNLOADING)
        (download,) = ben.internals.engine.downloads.active
        return download.bytes_per_second_max

    first = asyncio.create_task(ben.get("boats/hull.bin", there, down_bytes_per_second=20_000))
    assert await running_limit() == 20_000
    await ben.restart()
    await fails("peer-stopped", first)
    assert await running_limit() == 20_000

    events: list[object] = []
    repeated = asyncio.create_task(ben.get("boats/hull.bin", there, on_progress=events.append))
    await until(lambda: events)
    assert await running_limit() == 20_000
    # Under its limit, the download would outlast the test's timeout.
    await ben.get("boats/hull.bin", there, down_bytes_per_second=0)
    await repeated


async def test_a_share_that_was_never_placed_does_not_count_as_deleted(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(source := write(tmp_path / "hull", plank="oak", keel="ash"))
    attempts = []

    def crash(*arguments: object) -> None:
        attempts.append(arguments)
        raise OSError(errno.EIO, "the process dies here")

    with monkeypatch.context() as patched:  # The journal has the new files, but none of them arrives.
        patched.setattr("peer.storage.updates.updater.Updater._sync", crash)
        patched.setattr(Index, "apply_row_changes", crash)
        await ben.sync.add("boats", tmp_path / "bens")
        await until(lambda: attempts)
        await ben.stop()
    await ben.start(timings=fast(rescan_seconds=3600))
    await ben.until_sync(lambda folder: folder.present or folder.skipped)
    assert read(tmp_path / "bens/hull") == read(source)
