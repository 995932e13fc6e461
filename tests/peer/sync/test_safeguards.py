"""Safeguards against publishing or deploying what nobody meant to: deletions, missing disks, half-written versions."""

from __future__ import annotations

import os
import shlex
import shutil
from pathlib import Path

import pytest

from peer.manifest import BusyPath, FileEntry, FolderEntry, LinkEntry, Manifest
from peer.storage.plan import FOLDER_ROW
from peer.storage.rows import Row, Signature
from peer.storage.tree_walk import ScannedFile
from peer.sync.state.local_state import Change, LocalState, Observation
from testkit.files import arrives, names, read, write
from testkit.peers.devices import Devices, fails, fast
from testkit.peers.fake_seeder import fake_seeder
from testkit.waiting import eventually, until
from trimaran.chunks import blake3_digest
from trimaran.reports import SyncMode, SyncState


async def test_a_mirror_does_not_fill_an_empty_mount_point(devices: Devices, tmp_path: Path) -> None:
    ana, ben, site = await devices.add("ana"), await devices.add("ben"), write(tmp_path / "usb/site")
    await ana.share(write(tmp_path / "site", page="1"))
    await ben.sync.add("boats/site", site, mode="mirror")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ben.stop()
    site.parent.rename(write(tmp_path / "far/away") / "unmounted")
    site.parent.mkdir()
    await ben.start()
    report = await ben.until_sync(lambda report: report.sync_state in ("blocked", "partial", "up-to-date"))
    assert report.reason_code == "directory-missing"
    assert not names(site.parent)


async def test_a_local_deletion_is_remembered_across_a_restart(devices: Devices, tmp_path: Path) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    anas = write(tmp_path / "anas", brief="brief")
    await ana.sync.add("boats/campaign", anas)
    await ben.sync.add("boats/campaign", bens, busy_timeout_seconds=0.01)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    shutil.rmtree(bens)
    report = await ben.until_sync(lambda report: report.reason_code == "deleted-locally")
    assert report.sync_state is SyncState.SKIPPED
    await ben.stop()
    write(bens, other="unrelated")
    await ben.start()
    await arrives(anas / "other", "unrelated")
    assert await ana.file_paths("boats/campaign") == ["brief", "other"]


@pytest.mark.parametrize(
    ("target", "folder", "working_copy", "mode"),
    [
        ("boats/campaign", "Work", "Work", "two-way"),
        ("boats/campaign", "Work", "Work", "receive-only"),
        ("boats/campaign", "campaign", "campaign", "two-way"),
        ("boats", "Boats", "Boats/campaign", "receive-only"),
    ],
)
@pytest.mark.ci_cases("boats/campaign-Work-Work-two-way", "boats-Boats-Boats/campaign-receive-only")
async def test_a_deleted_working_copy_names_the_command_that_syncs_it_again(
    devices: Devices, tmp_path: Path, mode: SyncMode, target: str, folder: str, working_copy: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = write(tmp_path / "anas", brief="first"), tmp_path / working_copy
    await ana.share(anas, name="campaign")
    await ana.sync.add("boats/campaign", anas)
    await ben.sync.add(target, tmp_path / folder, mode=mode, busy_timeout_seconds=0.01)
    await arrives(bens / "brief", "first")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ben.stop()
    shutil.rmtree(bens)
    await ben.start()  # A running receive-only folder would not notice the deletion until its next scan.
    (skipped,) = (await ben.until_skipped("campaign", "deleted-locally")).skipped

    *command, output = shlex.split(skipped.reason.rpartition(": ")[2])
    assert command == ["trimaran", "get", "boats/campaign", "--output"]
    await ben.get("boats/campaign", output)
    assert (bens / "brief").read_text() == "first"
    write(anas, brief="second")
    await arrives(bens / "brief", "second")


def test_no_deletion_is_published_while_another_one_has_not_settled() -> None:
    local = LocalState()
    early: dict[str, Change] = {"top/deleted": None, "top/new": FOLDER_ROW}
    local.record(Observation(changes=early), 0, 2, 60)
    local.record(Observation(changes={**early, "top/deleted later": None}), 5, 2, 60)
    assert set(local.disk.changes) == {"top/new"}


def test_the_target_of_a_move_waits_with_its_source_for_a_later_deletion() -> None:
    local, signature = LocalState(), Signature(1, 1, 7)
    move: dict[str, Change] = {
        "top/old": None,
        "top/new": FOLDER_ROW,
        "top/new/file": ScannedFile(signature, ctime_ns=1),
    }
    modified = {"top/old": Row(bytes(32), signature)}
    local.record(Observation(changes=move, modified=modified), 0, 2, 60)
    for now, ready in ((5, set()), (7, {*move, "top/later"})):
        local.record(Observation(changes={**move, "top/later": None}, modified=modified), now, 2, 60)
        assert set(local.disk.changes) == ready


@pytest.mark.parametrize(("age_seconds", "settled_at"), [(-60, 102), (0.125, 101.875), (60, 101.75)])
def test_the_settling_time_counts_from_a_change_within_the_debounce(
    monkeypatch: pytest.MonkeyPatch, age_seconds: float, settled_at: float
) -> None:
    monkeypatch.setattr("time.time", lambda: 1000 + age_seconds)
    local = LocalState()
    found = Observation(changes={"top/file": ScannedFile(Signature(1, 1, 1), ctime_ns=1000 * 10**9)})
    for now, is_settled in ((100, False), (settled_at - 0.01, False), (settled_at, True)):
        local.record(found, now, 2, 60, debounce_seconds=0.25)
        assert bool(local.disk.changes) == is_settled
        assert is_settled or local.next_check_at(now, 2) == settled_at


async def test_excluded_files_do_not_dilute_a_mass_deletion(devices: Devices, tmp_path: Path) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    files = {f"{folder}/{number}": "1" for folder in ("mine", "theirs") for number in range(10)}
    await ana.sync.add("boats/site", write(tmp_path / "anas", files))
    await ben.sync.add("boats/site", bens, include=["mine"])
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    (bens / "mine").rename(tmp_path / "bin")
    await ben.until_sync(lambda report: report.reason_code == "mass-deletion")
    assert len(await ana.log("boats/site")) == 1


async def test_an_abandoned_busy_version_blocks_a_mirror_and_is_not_deployed(
    devices: Devices, tmp_path: Path
) -> None:
    ben, site = await devices.add("ben"), tmp_path / "srv/site"
    busy = [BusyPath("half", "laptop", 1)]
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish("site", Manifest.of("folder", [FileEntry("f", 1, blake3_digest(b"x"))], busy=busy))
        await ben.sync.add("boats/site", site, mode="mirror", busy_timeout_seconds=0.05)
        report = await ben.until_sync(lambda report: report.sync_state is SyncState.BLOCKED)
    assert report.reason_code == "busy-paths"
    assert not site.exists()


async def test_a_receive_only_folder_reports_added_files(devices: Devices, tmp_path: Path) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    await ana.share(write(tmp_path / "site", page="1"))
    await ben.sync.add("boats/site", bens, mode="receive-only")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    write(bens, added="mine")
    await ben.restart()
    await ben.until_sync(lambda report: report.unpublished == [str(bens / "added")])


async def test_adoption_waits_for_the_manifest_of_an_earlier_version(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, cho = [await devices.add(user) for user in ("ana", "ben", "cho")]
    await devices.promote("ben")
    await ana.share(write(tmp_path / "anas/site", page="old"))
    await ana.stop()
    await ben.share(write(tmp_path / "bens/site", page="newer"), replace=True, force=True)
    chos = write(tmp_path / "chos", page="old")
    await cho.sync.add("boats/site", chos, mode="receive-only")
    await cho.until_sync(lambda report: report.reason_code == "no-peers")
    await ana.start()
    await arrives(chos / "page", "newer")
    assert read(chos) == {"page": b"newer"}


async def test_copies_of_readers_are_listed_apart(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.call(lambda client: client.members.role("boats", "ben", "reader"))
    await ana.share(write(tmp_path / "model", weights="1"))
    await ben.get("boats/model", tmp_path / "bens")
    (version,) = await eventually(lambda: ana.log("boats/model"), lambda log: log[0].seeders == 2)
    assert version.copies is not None and (version.copies.all, version.copies.uncounted) == (1, 1)


async def test_a_received_link_cannot_point_at_an_unsafe_or_excluded_path(
    devices: Devices, tmp_path: Path
) -> None:
    ben, site = await devices.add("ben"), tmp_path / "srv/site"
    rejected = {"env": "../.env", "git": "../.git/config", "key": "../private/key", "all": "../private/"}
    accepted = {
        "dangling": "../later",
        "sibling": "../docs",
        "allowed": "../private/logo",
        "ide": "../.idea/x",
    }
    links = [LinkEntry(f"public/{name}", target) for name, target in (rejected | accepted).items()]
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish("site", Manifest.of("folder", [FolderEntry("docs"), *links]))
        await ben.sync.add(
            "boats/site", site, mode="mirror", exclude=["/private/"], allow_unsafe=["allowed", ".idea"]
        )
        report = await ben.until_sync(
            lambda report: report.sync_state in ("blocked", "partial", "up-to-date")
        )
    assert names(site / "public") == accepted.keys()
    assert report.reason_code == "unsafe-link"


@pytest.mark.parametrize("first_deleted_by", ["ana", "ben"])
@pytest.mark.parametrize("deleted", ["app", "app/.vscode"])
@pytest.mark.ci_cases("app-ben")
async def test_a_folder_is_not_blocked_by_an_unsafe_path_that_everyone_has_deleted(
    devices: Devices, tmp_path: Path, deleted: str, first_deleted_by: str
) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    anas = write(tmp_path / "anas", a="a", b="b", c="c")
    write(anas / "app", main="main")
    write(anas / "app/.vscode", tasks="tasks")
    await ana.sync.add("boats/campaign", anas)
    await ben.sync.add("boats/campaign", bens)
    await ben.until_left_out("unsafe-path")
    if first_deleted_by == "ben":
        shutil.rmtree(bens / "app")
        await until(lambda: not (anas / "app/main").exists())
    shutil.rmtree(anas / deleted, ignore_errors=True)
    write(anas, last="last")
    await arrives(bens / "last", "last")
    for device in (ana, ben):
        await device.until_sync(
            lambda report: report.sync_state is SyncState.UP_TO_DATE and not report.ignored
        )


@pytest.mark.parametrize("mode", ["two-way", "receive-only"])
@pytest.mark.parametrize("deleted", ["app", "app/.vscode"])
@pytest.mark.ci_cases("app-two-way")
async def test_deleting_an_unsafe_path_by_hand_resolves_its_skipped_deletion(
    devices: Devices, tmp_path: Path, deleted: str, mode: SyncMode
) -> None:
    ana = await devices.add("ana", timings=fast(rescan_seconds=0.2))  # Receive-only folders are not watched.
    ben, bens = await devices.add("ben"), tmp_path / "bens"
    anas = write(tmp_path / "anas", a="a", b="b", c="c")
    write(anas / "app/.vscode", tasks="tasks")
    await ana.sync.add("boats/campaign", anas)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ana.sync.add("boats/campaign", anas, mode=mode)
    await ben.sync.add("boats/campaign", bens, allow_unsafe=[".vscode"])
    await arrives(bens / "app/.vscode/tasks", "tasks")
    # A file that is deleted between its rename and the update's next system call is placed again.
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    shutil.rmtree(bens / deleted)
    await ana.until_left_out("unsafe-path")
    shutil.rmtree(anas / deleted)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE and not report.ignored)


async def test_repeating_sync_add_does_not_publish_excluded_files(devices: Devices, tmp_path: Path) -> None:
    ana, anas = await devices.add("ana"), write(tmp_path / "anas", brief="brief", salaries="private")
    await ana.sync.add("boats/campaign", anas, exclude=["salaries"])
    for exclude in ([], ["*.iso"]):
        await ana.sync.add("boats/campaign", anas, exclude=exclude)
    write(anas, last="last")
    paths = await eventually(lambda: ana.file_paths("boats/campaign"), lambda paths: "last" in paths)
    assert paths == ["brief", "last"]

    await ana.sync.add("boats/campaign", anas, exclude=["*.iso", "!salaries"])
    await eventually(lambda: ana.file_paths("boats/campaign"), lambda paths: "salaries" in paths)


@pytest.mark.parametrize(
    ("before", "after", "removes"),
    [
        ("boats/campaign", "boats/campaign", True),
        ("boats/campaign", "boats", True),
        ("boats", "boats/campaign", True),
        ("boats", "boats", False),
    ],
)
async def test_moving_a_folder_does_not_publish_excluded_files(
    devices: Devices, tmp_path: Path, before: str, after: str, removes: bool
) -> None:
    ana, old = await devices.add("ana"), write(tmp_path / "old/campaign", brief="brief")
    await ana.share(old)
    write(old, salaries="private")
    anchored = {"boats": "/campaign/salaries", "boats/campaign": "/salaries"}
    await ana.sync.add(before, old.parent if before == "boats" else old, exclude=[anchored[before]])
    await ana.until_sync(lambda report: report.present == 1)
    moved = old.parent.rename(tmp_path / "new")
    path = moved if after == "boats" else moved / "campaign"
    if removes:
        await ana.sync.remove(before)
        await ana.restart()

    assert (await ana.sync.add(after, path)).exclude == (anchored[after],)
    await ana.sync.add("boats/campaign", moved / "campaign", mode="two-way")
    write(moved / "campaign", last="last")
    paths = await eventually(lambda: ana.file_paths("boats/campaign"), lambda paths: "last" in paths)
    assert paths == ["brief", "last"]


async def test_a_moved_folder_keeps_publishing_its_own_unsafe_paths(devices: Devices, tmp_path: Path) -> None:
    ana, old = await devices.add("ana"), write(tmp_path / "old", {"app/.vscode/tasks": "tasks"})
    await ana.sync.add("boats/campaign", old)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    moved = old.rename(tmp_path / "new")
    await ana.sync.remove("boats/campaign")
    await ana.sync.add("boats/campaign", moved)
    report = await ana.until_sync(lambda report: report.sync_state in ("blocked", "partial", "up-to-date"))
    assert report.conflicts == []
    write(moved, {"app/.vscode/tasks": "edited"})
    await eventually(lambda: ana.log("boats/campaign"), lambda versions: len(versions) == 2)


async def test_the_patterns_of_a_removed_folder_do_not_concern_other_files(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    await ana.sync.add("boats/campaign", write(tmp_path / "anas", brief="brief"), exclude=["salaries"])
    await ana.sync.remove("boats/campaign")
    assert not (await ana.sync.add("boats/other", write(tmp_path / "other", notes="notes"))).exclude
    assert not (await ana.sync.add("boats/campaign", tmp_path / "empty")).exclude


@pytest.mark.parametrize("mode", ["two-way", "mirror"])
async def test_the_hints_of_a_folder_with_another_name_work_and_spare_excluded_files(
    devices: Devices, tmp_path: Path, mode: SyncMode
) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    anas = write(tmp_path / "campaign", {"brief": "first", "notes": "ana's", "app/.vscode/tasks": "tasks"})
    await ana.share(anas)
    await ben.sync.add("boats/campaign", bens, mode=mode, exclude=["notes"])
    report = await ben.until_sync(lambda report: report.ignored or report.conflicts)
    pattern = shlex.split((report.ignored or report.conflicts)[0].reason.rpartition("--allow-unsafe")[2])
    await ben.sync.add("boats/campaign", bens, exclude=["notes"], allow_unsafe=pattern)
    await arrives(bens / "app/.vscode/tasks", "tasks")

    write(bens, notes="ben's")
    await ana.share(write(anas, brief="second"), replace=True)
    await ben.get("boats/campaign@1", bens, replace=True)
    report = await ben.until_sync(lambda report: report.reason_code == "pinned")
    hint = shlex.split(report.reason.rpartition(": ")[2])
    await ben.get("boats/campaign", Path(hint[hint.index("--output") + 1]), replace=True)
    assert ((bens / "brief").read_text(), (bens / "notes").read_text()) == ("second", "ben's")


async def test_get_into_a_group_folder_with_patterns(devices: Devices, tmp_path: Path) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    write(bens, {"own/diary.md": "private"})
    await ben.sync.add("boats", bens, mode="receive-only", include=["*.md"], exclude=["big"])
    for name, path in (("big", "a.md"), ("own", "a.md"), ("media", "a.png")):
        await ana.share(write(tmp_path / name, {path: "content"}))
        await ben.until_cached(name)
    await ben.get("boats/big", bens)
    assert (bens / "big/a.md").exists()
    await fails("target-exists", ben.get("boats/own", bens))
    assert "patterns" in (await fails("not-selected", ben.get("boats/media", bens))).message


async def test_sharing_a_two_way_folder_by_hand_does_not_delete_excluded_files(
    devices: Devices, tmp_path: Path
) -> None:
    ana, anas = await devices.add("ana"), write(tmp_path / "campaign", brief="brief", video="video")
    await ana.sync.add("boats/campaign", anas)
    await ana.sync.add("boats/campaign", anas, exclude=["video"])
    error = await fails("deletes-excluded", ana.share(anas, replace=True))
    assert "(video)" in error.message


async def test_a_send_only_folder_remembers_its_exclusions(devices: Devices, tmp_path: Path) -> None:
    ana, anas = await devices.add("ana"), write(tmp_path / "anas", brief="brief", salaries="private")
    await ana.sync.add("boats/campaign", anas, mode="send-only", exclude=["salaries"])
    await ana.sync.add("boats/campaign", anas)
    write(anas, last="last")
    paths = await eventually(lambda: ana.file_paths("boats/campaign"), lambda paths: "last" in paths)
    assert paths == ["brief", "last"]


async def test_repeating_sync_add_does_not_publish_files_that_were_not_included(
    devices: Devices, tmp_path: Path
) -> None:
    ana, anas = await devices.add("ana"), write(tmp_path / "anas", brief="brief", salaries="private")
    await ana.sync.add("boats/campaign", anas, mode="receive-only", include=["brief"])
    await ana.sync.add("boats/campaign", anas, mode="two-way")
    await ana.sync.remove("boats/campaign")
    await ana.sync.add("boats/campaign", anas, mode="receive-only")
    await ana.sync.add("boats/campaign", anas, mode="two-way", include=["last"])
    write(anas, last="last")
    paths = await eventually(lambda: ana.file_paths("boats/campaign"), lambda paths: "last" in paths)
    assert paths == ["brief", "last"]


@pytest.mark.parametrize("mode", ["two-way", "receive-only"])
async def test_an_edit_that_keeps_the_size_and_time_of_a_downloaded_file_is_noticed(
    devices: Devices, tmp_path: Path, mode: SyncMode
) -> None:
    ben = await devices.add("ben", timings=fast(rescan_seconds=0.2))  # Receive-only folders are not watched.
    ana, bens = await devices.add("ana"), tmp_path / "bens"
    anas = write(tmp_path / "anas", photo="untagged")
    await ana.sync.add("boats/campaign", anas)
    await ben.sync.add("boats/campaign", bens, mode=mode)
    await arrives(bens / "photo", "untagged")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await edit_preserving_times(bens / "photo", "retagged")
    if mode == "two-way":
        await arrives(anas / "photo", "retagged")
    else:
        await ben.until_sync(lambda report: report.reason_code == "local-changes")


async def test_an_offline_edit_that_keeps_the_size_and_time_becomes_a_conflict_copy(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    anas = write(tmp_path / "anas", photo="untagged")
    await ana.sync.add("boats/campaign", anas)
    await ben.sync.add("boats/campaign", bens)
    await arrives(bens / "photo", "untagged")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ben.stop()
    await edit_preserving_times(bens / "photo", "retagged")
    write(anas, photo="cropped", notes="")
    await eventually(lambda: ana.file_paths("boats/campaign"), lambda paths: "notes" in paths)
    await ben.start()
    await until(lambda: sorted(read(anas).values()) == [b"", b"cropped", b"retagged"])


async def edit_preserving_times(path: Path, text: str) -> None:
    """Edit a file in place as `exiftool -P` does, so that only its ctime changes."""
    before = path.stat()
    path.write_text(text)

    def has_new_ctime() -> bool:
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        return path.stat().st_ctime_ns != before.st_ctime_ns

    await until(has_new_ctime)
