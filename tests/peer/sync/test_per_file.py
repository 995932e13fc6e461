"""A file that is slow, unavailable or too large delays only itself, and a rename needs no space."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from cluster.client.client import TrackerClient
from cluster.client.errors import UnknownOutcome
from peer.manifest import FileEntry
from peer.storage.index import Index
from peer.storage.updates import updater
from peer.strategy import file_order
from peer.swarm.pieces import _encoded_list
from peer.sync.state.live_copy import LiveCopy
from testkit.files import arrives, paths_below, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.trackers.in_memory import reachable, unreachable
from testkit.waiting import until
from trimaran.chunks import chunk_file
from trimaran.reports import State, SyncState
from trimaran.system.entries import DirEntryRef, rename_new
from trimaran.tasks import finish_even_if_cancelled

MIB = 1 << 20
# At this rate, the video takes longer than any wait in a test.
SLOW_BYTES_PER_SECOND = 100_000
VIDEO_BYTES = 8 * MIB


@dataclass
class Team:
    """Ana and Ben, who sync the share `work`."""

    ana: Device
    ben: Device
    anas: Path
    bens: Path

    async def exchange_small_changes(self) -> None:
        """Check that edits, a rename and a deletion arrive in both directions."""
        write(self.anas, {"doc1": "by ana", "doc2": None})
        (self.anas / "doc3").rename(self.anas / "final")
        await arrives(self.bens / "doc1", "by ana")
        await arrives(self.bens / "final", "text 3")
        await until(lambda: not (self.bens / "doc2").exists() and not (self.bens / "doc3").exists())
        write(self.bens, doc4="by ben")
        await arrives(self.anas / "doc4", "by ben")


@pytest.fixture
async def team(devices: Devices, tmp_path: Path) -> Team:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    team = Team(ana, ben, tmp_path / "anas/work", tmp_path / "bens/work")
    write(team.anas, {f"doc{number}": f"text {number}" for number in range(8)})
    await ana.sync.add("boats/work", team.anas)
    await ben.sync.add("boats/work", team.bens)
    await arrives(team.bens / "doc7", "text 7")
    return team


async def until_downloading(device: Device) -> None:
    await device.until_transfers(lambda rows: any(100_000 < row.done_bytes < row.size_bytes for row in rows))


def limit_free_space(monkeypatch: pytest.MonkeyPatch, directory: Path, free_bytes: int) -> None:
    disk_usage = shutil.disk_usage

    def limited(path: Any) -> Any:
        usage = disk_usage(path)
        is_limited = Path(path).is_relative_to(directory)
        return usage._replace(total=free_bytes, free=free_bytes) if is_limited else usage

    monkeypatch.setattr(shutil, "disk_usage", limited)


async def test_small_changes_overtake_a_slow_file(team: Team) -> None:
    await team.ana.limit(upload=SLOW_BYTES_PER_SECOND)
    write(team.anas, video=(video := os.urandom(VIDEO_BYTES)))
    await until_downloading(team.ben)
    await team.exchange_small_changes()
    assert not (team.bens / "video").exists()
    await team.ana.limit(upload=0)
    await arrives(team.bens / "video", video)


@pytest.mark.parametrize("is_sent", [False, True])
@pytest.mark.ci_cases("True")
async def test_an_edit_does_not_stop_a_download_while_the_trackers_are_unreachable(
    team: Team, devices: Devices, monkeypatch: pytest.MonkeyPatch, is_sent: bool
) -> None:
    await team.ana.limit(upload=SLOW_BYTES_PER_SECOND)
    write(team.anas, video=(video := os.urandom(VIDEO_BYTES)))
    await until_downloading(team.ben)
    with monkeypatch.context() as patch:
        patch.setattr(TrackerClient, "publish_file", send := AsyncMock(side_effect=UnknownOutcome("lost")))
        if is_sent:
            write(team.bens, doc1="by ben")
            await until(lambda: send.called)
        await unreachable(devices.trackers)
        await team.ben.until_offline()
        write(team.bens, doc2="by ben")
        await team.ben.until_sync(lambda report: str(team.bens / "doc2") in report.unpublished)
        await team.ana.limit(upload=2 * VIDEO_BYTES // 3)
        await arrives(team.bens / "video", video)
    await reachable(devices.trackers)
    await arrives(team.anas / "doc2", "by ben")


async def test_confirming_a_version_keeps_the_journal_of_a_download_that_ran_meanwhile(
    team: Team, devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    await team.ana.limit(upload=SLOW_BYTES_PER_SECOND)
    write(team.anas, video=(video := os.urandom(VIDEO_BYTES)))
    await until_downloading(team.ben)
    publish, apply_row_changes = TrackerClient.publish_file, Index.apply_row_changes
    send = AsyncMock(side_effect=UnknownOutcome("lost"))

    def fail_until_confirmed(index: Index, copy: Any, rows: Any, **options: Any) -> None:
        if "work/video" in rows and copy.pending and not copy.pending.accepted:
            raise OSError(errno.ENOSPC, "No space left on device")
        apply_row_changes(index, copy, rows, **options)

    monkeypatch.setattr(TrackerClient, "publish_file", send)
    monkeypatch.setattr(Index, "apply_row_changes", fail_until_confirmed)
    write(team.bens, doc1="by ben")
    await until(lambda: send.called)
    await unreachable(devices.trackers)
    await team.ben.until_offline()
    await team.ana.limit(upload=0)
    await arrives(team.bens / "video", video)
    write(team.bens, video="cut by ben")
    monkeypatch.setattr(TrackerClient, "publish_file", publish)
    await reachable(devices.trackers)
    await arrives(team.anas / "video", "cut by ben")


async def test_a_first_sync_places_the_smaller_files_first(
    team: Team, devices: Devices, tmp_path: Path
) -> None:
    await team.ben.stop()
    film_bytes = 3 * VIDEO_BYTES  # The link is faster here, and the film must still outlast the wait.
    write(team.anas, film=os.urandom(film_bytes), photo=(photo := os.urandom(MIB + 1)))
    await team.ana.until_transfers(lambda rows: rows[0].size_bytes > film_bytes + MIB)
    await team.ana.limit(upload=5 * SLOW_BYTES_PER_SECOND)
    await (await devices.add("cy")).sync.add("boats/work", cys := tmp_path / "cys/work")
    await arrives(cys / "photo", photo)
    assert (cys / "doc1").exists() and not (cys / "film").exists()


async def test_many_small_files_are_fetched_and_placed_in_batches(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_order, "FIRST_ROUND_FILES", 1)
    monkeypatch.setattr(file_order, "BATCH_FILES_MIN", 4)
    batches, write_journal = [], Index.write_journal

    def record_batch(index: Index, copy: Any, rows: Any, trashed: Any) -> None:
        batches.append(len(rows))
        write_journal(index, copy, rows, trashed)

    monkeypatch.setattr(Index, "write_journal", record_batch)
    files = {f"new{number}": f"new {number}" for number in range(14)}
    write(team.anas, files)
    for name, text in files.items():
        await arrives(team.bens / name, text)
    assert max(batches) <= 4


@pytest.mark.parametrize("has_chunk_list", [True, False])
@pytest.mark.ci_cases("False")
async def test_an_absent_device_delays_only_its_own_file(
    team: Team, devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_chunk_list: bool
) -> None:
    cy, cys = await devices.add("cy"), tmp_path / "cys/work"
    await cy.sync.add("boats/work", cys)
    await arrives(cys / "doc7", "text 7")
    await cy.limit(upload=SLOW_BYTES_PER_SECOND)
    with monkeypatch.context() as patch:
        if not has_chunk_list:
            patch.setattr("peer.swarm.pieces._encoded_list", lambda *_: b"")
        write(cys, video=(video := os.urandom(VIDEO_BYTES)), note="by cy")
        await arrives(team.anas / "note", "by cy")
        await arrives(team.bens / "note", "by cy")
        if has_chunk_list:
            await until_downloading(team.ben)
        await cy.stop()
    await team.exchange_small_changes()
    write(team.anas, photo=(photo := os.urandom(3 * MIB)))
    await arrives(team.bens / "photo", photo)
    await cy.start(up_bytes_per_second=0)
    await arrives(team.bens / "video", video)


async def test_a_file_that_becomes_available_does_not_wait_for_the_chunk_list_of_another(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = tmp_path / "anas/work", tmp_path / "bens/work"
    photo, video = os.urandom(MIB), os.urandom(2 * MIB)
    withheld_sizes = {len(photo), len(video)}

    def encoded_list(store: Any, group: Any, entry: FileEntry, short: Any) -> bytes:
        return b"" if entry.size_bytes in withheld_sizes else _encoded_list(store, group, entry, short)

    monkeypatch.setattr("peer.swarm.pieces._encoded_list", encoded_list)
    write(anas, photo=photo, video=video)
    await ana.sync.add("boats/work", anas)
    await ben.sync.add("boats/work", bens)
    await ben.until_transfers(lambda rows: any(row.state is State.WAITING for row in rows))
    withheld_sizes.remove(len(video))
    await arrives(bens / "video", video)
    withheld_sizes.clear()
    await arrives(bens / "photo", photo)


async def hold_download_in_expiring_timeout(
    team: Team, monkeypatch: pytest.MonkeyPatch, ends_when: Callable[[LiveCopy], object]
) -> None:
    """Prolong the moment in which an expiring `asyncio.timeout` makes Ben's download look cancelled."""
    [live] = team.ben.internals.engine.sync.copies
    is_expiring = asyncio.Event()

    async def expire_slowly(*_: object) -> None:
        if is_expiring.is_set():
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                is_expiring.set()
                await finish_even_if_cancelled(until(lambda: ends_when(live)))

    monkeypatch.setattr("peer.swarm.pieces._encoded_list", lambda *_: b"")
    monkeypatch.setattr("peer.sharing.fetcher.wait_for_event", expire_slowly)
    write(team.anas, video=os.urandom(MIB))
    await until(is_expiring.is_set)


async def test_an_edit_interrupts_a_download_in_which_a_timeout_is_expiring(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    await hold_download_in_expiring_timeout(team, monkeypatch, lambda live: live.local.disk.changes)
    write(team.bens, doc1="by ben")
    await arrives(team.anas / "doc1", "by ben")


async def test_a_command_interrupts_a_download_in_which_a_timeout_is_expiring(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    await hold_download_in_expiring_timeout(team, monkeypatch, lambda live: live.suspensions)
    async with asyncio.timeout(30):
        await team.ben.sync.remove("boats/work")


@pytest.mark.parametrize(("awaited", "edited"), [("doc1", "doc1"), ("video", "video/notes")])
@pytest.mark.ci_cases("video-video/notes")
async def test_an_edit_does_not_wait_for_the_conflicting_file_of_an_absent_device(
    team: Team, devices: Devices, tmp_path: Path, awaited: str, edited: str
) -> None:
    cy, cys = await devices.add("cy"), tmp_path / "cys/work"
    await cy.sync.add("boats/work", cys)
    await arrives(cys / "doc7", "text 7")
    await cy.limit(upload=SLOW_BYTES_PER_SECOND)
    write(cys, {awaited: (video := os.urandom(VIDEO_BYTES)), "note": "by cy"})
    await arrives(team.anas / "note", "by cy")
    await arrives(team.bens / "note", "by cy")
    await cy.stop()
    for text in ("first save", "second save"):
        write(team.bens, {edited: text})
        await arrives(team.anas / edited, text)
    await cy.start(up_bytes_per_second=0)
    await arrives(cys / edited, "second save")
    await until(lambda: any(team.bens.glob("*.conflict-*")))
    [conflict_copy] = team.bens.glob("*.conflict-*")
    assert conflict_copy.name.startswith(f"{awaited}.conflict-cy-") and conflict_copy.read_bytes() == video


async def test_a_conflict_copy_is_named_after_its_author_although_another_member_has_moved_it(
    team: Team, devices: Devices, tmp_path: Path
) -> None:
    cy, cys = await devices.add("cy"), tmp_path / "cys/work"
    write(team.anas, {"docs/budget": "first", "docs/plan": "plan"})
    await cy.sync.add("boats/work", cys)
    await arrives(cys / "docs/budget", "first")
    await cy.limit(upload=SLOW_BYTES_PER_SECOND)
    write(cys, {"docs/budget": os.urandom(VIDEO_BYTES), "note": "by cy"})
    await arrives(team.anas / "note", "by cy")
    await cy.stop()
    (team.anas / "docs").rename(team.anas / "papers")
    await arrives(team.bens / "papers/plan", "plan")
    write(team.bens, {"papers/budget": "by ben"})
    await arrives(team.anas / "papers/budget", "by ben")
    [conflict_copy] = (path for path in await team.ben.file_paths("boats/work") if "conflict" in path)
    assert conflict_copy.startswith("papers/budget.conflict-cy-")


@pytest.mark.parametrize("obstacle", ["slow link", "quota"])
@pytest.mark.ci_cases("slow link")
async def test_an_edit_does_not_wait_long_for_a_conflicting_file(team: Team, obstacle: str) -> None:
    await team.ben.restart(timings=fast(conflict_seconds=0.5))
    if obstacle == "quota":
        await team.ben.sync.add("boats/work", team.bens, quota_bytes=4 * MIB)
    await team.ana.limit(upload=SLOW_BYTES_PER_SECOND)
    write(team.anas, doc1=(video := os.urandom(VIDEO_BYTES)), note="by ana")
    await arrives(team.bens / "note", "by ana")
    write(team.bens, doc1="by ben")
    await arrives(team.anas / "doc1", "by ben")
    await until(lambda: [path.read_bytes() for path in team.anas.glob("doc1.conflict-ana-*")] == [video])


async def test_the_files_of_a_withdrawn_base_are_served_again_during_an_interrupted_update(
    team: Team, devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await team.ben.stop()
    write(team.anas, video=os.urandom(VIDEO_BYTES))
    await team.ana.until_transfers(lambda rows: rows[0].size_bytes > VIDEO_BYTES)
    await team.ana.rm("boats/work@1")
    await team.ana.limit(upload=SLOW_BYTES_PER_SECOND)
    with monkeypatch.context() as patch:
        patch.setattr(
            updater.Updater, "apply_plan", failing := Mock(side_effect=OSError(errno.EIO, "I/O error"))
        )
        await team.ben.start()
        await until(lambda: failing.called)
        await team.ben.stop()
    await team.ana.stop()
    await team.ben.start()
    await (await devices.add("cy")).sync.add("boats/work", cys := tmp_path / "cys/work")
    await arrives(cys / "doc7", "text 7")


@pytest.mark.parametrize("code", ["no-space", "over-quota"])
@pytest.mark.ci_cases("over-quota")
async def test_a_file_that_does_not_fit_is_named_and_arrives_later(
    team: Team, monkeypatch: pytest.MonkeyPatch, code: str
) -> None:
    await team.ben.restart(timings=fast(rescan_seconds=1.0))
    with monkeypatch.context() as patch:
        if code == "no-space":
            limit_free_space(patch, team.bens.parent, 4 * MIB)
        else:
            await team.ben.sync.add("boats/work", team.bens, quota_bytes=4 * MIB)
        write(team.anas, video=(video := os.urandom(5 * MIB)), photo=(photo := os.urandom(2 * MIB)))
        await arrives(team.bens / "photo", photo)
        await team.exchange_small_changes()
        report = await team.ben.until_skipped("work", code)
        assert report.sync_state is SyncState.PARTIAL and "video" in repr(report)
    if code == "over-quota":
        await team.ben.sync.add("boats/work", team.bens, quota_bytes=100 * MIB)
    await arrives(team.bens / "video", video)


async def test_a_file_that_cannot_be_placed_is_not_downloaded_again(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_photo(source: DirEntryRef, target: DirEntryRef) -> None:
        if target.name == "photo":
            raise PermissionError(errno.EPERM, "Operation not permitted")
        rename_new(source, target)

    with monkeypatch.context() as patch:
        patch.setattr(updater, "rename_new", refuse_photo)
        write(team.anas, photo=(photo := os.urandom(3 * MIB)))
        await team.ben.until_skipped("work", "unwritable")
        await team.exchange_small_changes()
        await team.ana.stop()
    await team.ben.restart()
    await arrives(team.bens / "photo", photo)


async def test_a_renamed_directory_is_neither_copied_nor_trashed(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    photo = os.urandom(2 * MIB)
    write(team.anas, {"photos/a": photo, "photos/old/twin": photo})
    await arrives(team.bens / "photos/old/twin", photo)
    inodes = [(team.bens / "photos" / name).stat().st_ino for name in ("a", "old/twin")]
    limit_free_space(monkeypatch, team.bens.parent, MIB)
    (team.anas / "photos").rename(team.anas / "2026")
    await arrives(team.bens / "2026/old/twin", photo)
    await team.ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert [(team.bens / "2026" / name).stat().st_ino for name in ("a", "old/twin")] == inodes
    assert not (team.bens / "photos").exists() and not await team.ben.trash.list()


async def test_the_publisher_does_not_copy_a_renamed_file(team: Team) -> None:
    photo = os.urandom(3_457)  # It is a single chunk, so a snapshot would have the same size.
    write(team.bens, {"photos/a": photo})
    await arrives(team.anas / "photos/a", photo)
    await team.ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    (team.anas / "photos").rename(team.anas / "2026")
    await arrives(team.bens / "2026/a", photo)
    await team.exchange_small_changes()  # Snapshots are also taken in the background, after a publish.
    await team.ana.stop()
    assert len(photo) not in [path.lstat().st_size for path in paths_below(team.ana.settings.home)]


async def test_a_file_stays_until_it_can_move_into_a_read_only_directory(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(team.anas, {"archive/index": "index", "drafts/plan": "plan"})
    await arrives(team.bens / "drafts/plan", "plan")
    access = os.access
    with monkeypatch.context() as patch:  # Permissions do not apply to root.
        patch.setattr(os, "access", lambda path, mode: path != team.bens / "archive" and access(path, mode))
        (team.anas / "drafts").rename(team.anas / "archive/drafts")
        await team.ben.until_skipped("work", "unwritable")
        await team.exchange_small_changes()
        assert (team.bens / "drafts/plan").exists()
    await team.ben.restart()
    await arrives(team.bens / "archive/drafts/plan", "plan")
    assert not (team.bens / "drafts").exists() and not (team.anas / "drafts").exists()


async def test_the_files_of_a_renamed_directory_are_not_hashed_again(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    photo = os.urandom(2 * MIB)
    write(team.anas, {"photos/a": photo, "photos/index": "old"})
    await arrives(team.bens / "photos/a", photo)
    await arrives(team.bens / "photos/index", "old")
    monkeypatch.setattr("peer.storage.hasher.chunk_file", hashing := Mock(wraps=chunk_file))
    # This edit keeps the size, the inode and the modification time.
    before = (index := team.anas / "photos/index").stat()
    index.write_text("new")
    os.utime(index, ns=(before.st_atime_ns, before.st_mtime_ns))
    (team.anas / "photos").rename(team.anas / "2026")
    await arrives(team.bens / "2026/a", photo)
    await arrives(team.bens / "2026/index", "new")
    assert {call.args[1] for call in hashing.call_args_list} == {len("new")}


async def test_an_unpublished_change_of_mode_survives_a_move_of_its_directory(team: Team) -> None:
    write(team.anas, {"bin/run": "true"})
    await arrives(team.bens / "bin/run", "true")
    await team.ana.restart(timings=fast(settle_seconds=600))
    (team.anas / "bin/run").chmod(0o755)
    await team.ana.until_sync(lambda report: report.unpublished)
    await team.ana.restart()  # This scan records the file's new change time.
    await team.ana.stop()
    (team.anas / "bin").rename(team.anas / "tools")
    await team.ana.start(timings=fast())
    await until(lambda: os.access(team.bens / "tools/run", os.X_OK))


async def test_the_paths_of_a_batch_that_cannot_be_saved_stay_outstanding(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    await team.ben.stop()
    write(team.bens, doc1=None)
    write(team.anas, doc1=None, photo=(photo := os.urandom(3 * MIB)))
    await team.ana.until_transfers(lambda rows: rows[0].size_bytes > 3 * MIB)
    await team.ana.limit(upload=SLOW_BYTES_PER_SECOND)
    save = Index.apply_row_changes
    failures: list[object] = []

    def fail_once(index: Index, copy: Any, rows: Any, **options: Any) -> None:
        if "work/doc1" in rows and copy.path == str(team.bens) and not failures:
            failures.append(rows)
            raise OSError(errno.ENOSPC, "No space left on device")
        save(index, copy, rows, **options)

    monkeypatch.setattr(Index, "apply_row_changes", fail_once)
    await team.ben.start(timings=fast(rescan_seconds=1.0))
    await until(lambda: bool(failures))
    await team.ana.limit(upload=0)
    await arrives(team.bens / "photo", photo)
    await team.ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)


async def test_a_change_to_a_file_of_an_interrupted_update_is_noticed(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    save = Index.apply_row_changes

    def fail(index: Index, copy: Any, rows: Any, **options: Any) -> None:
        if "work/draft" in rows and copy.path == str(team.bens):
            raise OSError(errno.ENOSPC, "No space left on device")
        save(index, copy, rows, **options)

    with monkeypatch.context() as patch:
        patch.setattr(Index, "apply_row_changes", fail)
        write(team.anas, draft="new")
        await arrives(team.bens / "draft", "new")
        await team.ben.stop()
    write(team.bens, draft=None)
    await team.ben.start(timings=fast(rescan_seconds=3600))
    await until(lambda: not (team.anas / "draft").exists())


@pytest.mark.parametrize(("old", "new", "path"), [("shoot", "2026", "2026/raw"), ("shoot/raw", "cut", "cut")])
@pytest.mark.ci_cases("shoot-2026-2026/raw")
async def test_a_file_that_moves_during_its_update_stays_available(
    team: Team, old: str, new: str, path: str
) -> None:
    write(team.anas, {"shoot/raw": "first take"})
    await arrives(team.bens / "shoot/raw", "first take")
    await team.ana.limit(upload=SLOW_BYTES_PER_SECOND)
    write(team.anas, {"shoot/raw": (video := os.urandom(VIDEO_BYTES))})
    await until_downloading(team.ben)
    (team.anas / old).rename(team.anas / new)
    await until(lambda: not (team.bens / old).exists())
    await arrives(team.bens / path, "first take")  # A move takes two renames.
    await team.ana.limit(upload=0)
    await arrives(team.bens / path, video)
    report = await team.ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert not report.conflicts


async def test_a_full_disk_does_not_evict_the_small_file_that_a_download_wants(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    for text in ("a" * 5000, "second"):
        await ana.share(write(tmp_path / "work", notes=text), replace=True)
        await ben.get("boats/work", tmp_path / "bens", replace=True)
    limit_free_space(monkeypatch, tmp_path / "bens", 1000)
    await fails("no-space", ben.get("boats/work@1", tmp_path / "bens", replace=True))
    assert [entry.size_bytes for entry in await ben.trash.list()] == [5000]
