"""A long-running daemon renews its credentials and deletes unneeded data."""

from __future__ import annotations

import asyncio
import gc
import os
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from peer.home.home import Home
from peer.home.saved_login import load_login
from peer.sync.scan.comparison import Comparison
from peer.sync.state.local_state import LocalState, Observation
from testkit.peers.devices import Devices, fails, fast
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import State


@pytest.mark.usefixtures("large_shares")
async def test_unneeded_manifests_are_deleted(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada = await devices.add("ada", timings=fast(rescan_seconds=0.1))
    source = tmp_path / "log.txt"
    versions = []
    for day in range(5):
        source.write_text(f"day {day}")
        if day == 1:  # The daemon notices the change before the file is shared again.
            await fails("integrity", ada.verify("boats/log.txt"))
        versions.append((await ada.share(source, "boats", replace=True)).manifest_id)
    manifests = tmp_path / "ada" / "manifests"
    # Age the manifests by a day, so that they can be deleted.
    assert {path.name for path in manifests.iterdir()} == set(versions)
    for path in manifests.iterdir():
        os.utime(path, (0, 0))
    monkeypatch.setattr("peer.sharing.offer_rules.EMPTY_RETENTION_SECONDS", 0)
    monkeypatch.setattr("peer.sharing.cleanup.CLEAN_SECONDS", 0.1)
    await ada.stop()
    await ada.start()
    again = await ada.share(source, "boats", name="again.txt")  # Its manifest has another stamp.
    await until(lambda: {path.name for path in manifests.iterdir()} == {versions[-1], again.manifest_id})
    assert [row.state.value for row in await ada.transfers.list()] == ["complete", "complete"]


async def test_the_manifest_of_an_unfinished_download_is_not_deleted(
    devices: Devices, tmp_path: Path
) -> None:
    """Without its manifest, the download would start from the beginning."""
    ada, ben = await devices.add("ada"), await devices.add("ben", timings=fast(rescan_seconds=0.1))
    (tmp_path / "hull.bin").write_bytes(os.urandom(3_000_000))
    needed = (await ada.share(tmp_path / "hull.bin", "boats")).manifest_id
    getting = asyncio.create_task(
        ben.get("boats/hull.bin", tmp_path / "got", down_bytes_per_second=1_000_000)
    )
    await ben.until_transfers(lambda rows: any(row.done_bytes for row in rows))
    await ben.transfers.pause("boats/hull.bin")
    await asyncio.gather(getting, return_exceptions=True)
    await ben.stop()
    manifests = tmp_path / "ben" / "manifests"
    (manifests / ("0" * 64)).write_bytes(b"")
    for path in manifests.iterdir():
        os.utime(path, (0, 0))
    await ben.start()
    await until(lambda: not (manifests / ("0" * 64)).exists())
    assert (manifests / needed).exists()
    await ben.stop()
    await ben.start()
    assert (await ben.get("boats/hull.bin", tmp_path / "got")).received_bytes < 3_000_000


def test_only_old_and_unused_manifests_are_deleted(tmp_path: Path) -> None:
    """A new manifest may have no record yet, and a home in an existing folder may contain the user's files."""
    home = Home(tmp_path)
    needed, fresh, unused, users = "a" * 64, "b" * 64, "c" * 64, "deployment.yaml"
    for name in (needed, unused, f".{unused}.1234abcd.new", users):
        home.manifest_file(name).touch()
        os.utime(home.manifest_file(name), (0, 0))
    home.manifest_file(fresh).touch()
    home.delete_unused_manifests({needed})
    assert {path.name for path in home.manifests.iterdir()} == {needed, fresh, users}


async def test_a_share_is_seeded_again_when_its_disk_is_back(devices: Devices, tmp_path: Path) -> None:
    ada, ben = await devices.add("ada", timings=fast(rescan_seconds=0.1)), await devices.add("ben")
    disk = tmp_path / "disk"
    disk.mkdir()
    (disk / "hull.bin").write_bytes(b"hull")
    await ada.share(disk / "hull.bin", "boats")

    async def state_is(state: State) -> None:
        await ada.until_transfers(lambda rows: [row.state for row in rows] == [state])

    disk.rename(tmp_path / "elsewhere")
    await state_is(State.MISSING)
    (tmp_path / "elsewhere").rename(disk)
    await state_is(State.COMPLETE)
    await ben.get("boats/hull.bin", tmp_path / "got")
    assert (tmp_path / "got" / "hull.bin").read_bytes() == b"hull"


async def test_a_slow_scan_is_followed_by_a_longer_pause(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compare, starts = Comparison.run, []

    def slowly(comparison: Comparison) -> Observation:
        starts.append(time.monotonic())
        time.sleep(0.1)  # This simulates a disk that wakes from standby.
        return compare(comparison)

    monkeypatch.setattr(Comparison, "run", slowly)
    ada = await devices.add("ada", timings=fast(rescan_seconds=0.02, rescan_pause_factor=10))
    (tmp_path / "hull.bin").write_bytes(b"hull")
    await ada.share(tmp_path / "hull.bin", "boats")
    starts.clear()
    await until(lambda: any(later - earlier >= 1.0 for earlier, later in pairwise(starts)))


@pytest.mark.long
async def test_a_start_with_many_shares_makes_few_thread_calls(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada = await devices.add("ada")
    (tmp_path / "hull.bin").write_bytes(b"hull")
    shares = 80  # Well above the calls that any start and publish need, which vary with timing.
    for number in range(shares):
        await ada.share(tmp_path / "hull.bin", "boats", name=f"{number}.bin")
    await ada.stop()
    submit, jobs = ThreadPoolExecutor.submit, 0

    def counted(*given: Any, **named: Any) -> Any:
        nonlocal jobs
        jobs += 1
        return submit(*given, **named)

    monkeypatch.setattr(ThreadPoolExecutor, "submit", counted)
    await ada.start()
    await ada.share(tmp_path / "hull.bin", "boats", name="new.bin")
    assert jobs < shares
    assert [row.state for row in await ada.transfers.list()] == [State.COMPLETE] * (shares + 1)


async def test_the_transfer_list_shows_that_nothing_is_seeded_after_the_session_has_ended(
    devices: Devices, tmp_path: Path
) -> None:
    ada = await devices.add("ada")
    (tmp_path / "hull.bin").write_bytes(b"hull")
    await ada.share(tmp_path / "hull.bin", "boats")
    # A new password would also end the login.
    await devices.trackers.call("DELETE", "/v1/logins/current", login=load_login(ada.home))
    (row,) = await ada.until_transfers(lambda rows: rows[0].state is not State.COMPLETE)
    assert (row.state, row.reason_code) == (State.WAITING, "login-ended")


async def test_a_synced_folder_is_blocked_after_the_session_has_ended(
    devices: Devices, tmp_path: Path
) -> None:
    ada = await devices.add("ada")
    await ada.sync.add("boats", tmp_path / "synced")
    await ada.until_sync(lambda folder: folder.sync_state == "up-to-date")
    await devices.trackers.call("DELETE", "/v1/logins/current", login=load_login(ada.home))
    await until(lambda: ada.internals.engine.agent.credentials.login_error is not None)
    (folder,) = await ada.sync.list()
    assert (folder.sync_state, folder.reason_code) == ("blocked", "login-ended")


async def test_a_failed_share_says_that_it_has_created_its_group(devices: Devices, tmp_path: Path) -> None:
    ada = await devices.add("ada")
    await ada.call(lambda client: client.groups.delete("boats"))
    (tmp_path / "data").mkdir()
    (tmp_path / "data/.env").write_text("secret")
    with pytest.raises(TrimaranError, match="The group crew was created"):
        await ada.share(tmp_path / "data", "crew")


async def test_the_lock_of_a_started_download_is_freed(devices: Devices, tmp_path: Path) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben")
    (tmp_path / "hull.bin").write_bytes(b"hull")
    await ada.share(tmp_path / "hull.bin", "boats")
    await ben.get("boats/hull.bin", tmp_path / "got")

    def locks_are_freed() -> bool:
        gc.collect()
        engine = ben.internals.engine
        return not (engine.sync.copies.request_lock or engine.downloads._lock or engine.offers._lock)

    # The daemon updates its offers in the background after `get` returns, and holds a lock meanwhile.
    await until(locks_are_freed, poll_seconds=0.1)


async def test_seeders_close_unneeded_connections_to_each_other(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.swarm.connections.MAINTENANCE_SECONDS", 0.1)
    monkeypatch.setattr("peer.swarm.connections.SEEDER_CONNECTIONS_MAX", 2)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    for number in range(6):
        source = tmp_path / f"{number}.bin"
        source.write_bytes(os.urandom(1000))
        await ada.share(source, "boats")
        await ben.get(f"boats/{source.name}", tmp_path / "got")

    await ada.until_transfers(lambda rows: sum(row.peers for row in rows) <= 2)
    cara = await devices.add("cara")
    await cara.get("boats/0.bin", tmp_path / "caras")


async def test_periodic_scans_leave_out_a_working_copy_only_during_its_first_scan(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada = await devices.add("ada", timings=fast(rescan_seconds=0.02))
    (tmp_path / "hull.bin").write_bytes(b"hull")
    await ada.share(tmp_path / "hull.bin", "boats")
    (live,) = ada.internals.engine.sync.copies
    await ada.internals.engine.sync.scanner.scan(live)
    monkeypatch.setattr(ada.internals.engine.sync.scanner, "scan_all", scan_all := AsyncMock())
    await until(lambda: scan_all.called)  # A real round that is still running would count as the first scan.
    async with live.lock:
        scanned, live.local = live.local, LocalState()
        scan_all.reset_mock()
        await until(lambda: scan_all.called)
        assert scan_all.call_args_list[0].args == ([],)
        live.local = scanned
        await until(lambda: scan_all.call_args.args == ([live],))
