"""Two-way sync: several devices edit one folder, and no saved edit is lost."""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
from pathlib import Path
from typing import Any

import pytest

from cluster.api.types import Problem
from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem, UnknownOutcome
from peer.manifest import FileEntry, Manifest
from peer.storage.store import Store
from peer.sync.scan import watcher
from peer.sync.scan.watches import ScanWatches
from testkit.files import arrives, names, read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.peers.fake_seeder import fake_seeder
from testkit.peers.piece_requester import chunks_in
from testkit.peers.raw_member import raw_member
from testkit.waiting import eventually, until
from trimaran.chunks import blake3_digest
from trimaran.reports import SyncState


class Pair:
    """Ana and Ben, who both sync the share `campaign`. Ana created it, and Ben is an ordinary member."""

    def __init__(self, ana: Device, ben: Device, directory: Path) -> None:
        self.ana, self.ben = ana, ben
        self.anas, self.bens = directory / "anas/Campaign", directory / "bens/campaign"

    async def converge(self) -> dict[str, str]:
        """Wait until both devices are up to date and have the same files, and return those."""

        async def has_converged() -> bool:
            reports = [report for device in (self.ana, self.ben) for report in await device.sync.list()]
            is_idle = all(report.sync_state is SyncState.UP_TO_DATE for report in reports)
            return is_idle and contents(self.anas) == contents(self.bens)

        await until(has_converged, what="both devices have the same files")
        return contents(self.anas)


def contents(directory: Path) -> dict[str, str]:
    return {path: data.decode() for path, data in read(directory).items()} if directory.exists() else {}


@pytest.fixture
async def pair(devices: Devices, tmp_path: Path) -> Pair:
    await devices.register("owner")
    pair = Pair(await devices.add("ana"), await devices.add("ben"), tmp_path)
    write(pair.anas, {"brief.txt": "brief", "budget.csv": "budget", "photos/a.jpg": "a"})
    report = await pair.ana.sync.add("boats/campaign", pair.anas)
    assert report.mode == "two-way" and "Every member" in report.warnings[0]
    await pair.ben.sync.add("boats/campaign", pair.bens)
    await pair.converge()
    return pair


@pytest.mark.smoke
async def test_edits_to_different_files_all_arrive(pair: Pair) -> None:
    write(pair.bens, {"budget.csv": "ben's", "photos/b.jpg": "b", "photos/a.jpg": None})
    write(pair.anas, {"brief.txt": "ana's"})
    assert await pair.converge() == {"brief.txt": "ana's", "budget.csv": "ben's", "photos/b.jpg": "b"}
    assert (await pair.ana.rollout("boats/campaign", wait=True, timeout_seconds=30)).done == 2


@pytest.mark.smoke
async def test_concurrent_edits_of_one_file_leave_a_conflict_copy_everywhere(pair: Pair) -> None:
    await pair.ben.stop()
    write(pair.bens, {"brief.txt": "ben's"})
    write(pair.anas, {"brief.txt": "ana's"})
    await eventually(lambda: pair.ana.log("boats/campaign"), lambda versions: len(versions) == 2)
    await pair.ben.start()
    files = await pair.converge()
    (conflict_copy,) = pair.anas.glob("brief.conflict-*.txt")
    assert (files["brief.txt"], files[conflict_copy.name]) == ("ana's", "ben's")
    await pair.ana.until_sync(
        lambda report: [entry.path for entry in report.conflicts] == [str(conflict_copy)]
    )

    conflict_copy.unlink()
    await pair.converge()
    await pair.ben.until_sync(lambda report: not report.conflicts)


async def test_an_edit_beats_a_deletion(pair: Pair) -> None:
    await pair.ben.stop()
    write(pair.bens, {"brief.txt": "ben's", "budget.csv": None})
    write(pair.anas, {"brief.txt": None, "budget.csv": "ana's"})
    await eventually(lambda: pair.ana.file_paths("boats/campaign"), lambda paths: "brief.txt" not in paths)
    await pair.ben.start()
    assert await pair.converge() == {"brief.txt": "ben's", "budget.csv": "ana's", "photos/a.jpg": "a"}


async def test_an_editor_cannot_withdraw_the_share(pair: Pair) -> None:
    await fails("denied", pair.ben.rm("boats/campaign"))


async def test_unpublished_edits_are_named(pair: Pair) -> None:
    await pair.ben.restart(timings=fast(settle_seconds=600))
    write(pair.bens, {"brief.txt": "ben's"})
    report = await pair.ben.until_sync(
        lambda report: report.unpublished and report.sync_state is not SyncState.SYNCING
    )
    assert (report.sync_state, report.unpublished) == (SyncState.WAITING, [str(pair.bens / "brief.txt")])


async def test_a_lost_response_causes_no_conflict_and_no_second_version(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish = TrackerClient.publish_file

    async def edit_and_lose_the_response(*arguments: Any, **options: Any) -> None:
        monkeypatch.setattr(TrackerClient, "publish_file", publish)
        await publish(*arguments, **options)
        write(pair.anas, {"brief.txt": "third"})
        raise UnknownOutcome("No response.")

    monkeypatch.setattr(TrackerClient, "publish_file", edit_and_lose_the_response)
    write(pair.anas, {"brief.txt": "second"})
    await arrives(pair.bens / "brief.txt", "third")
    assert len(await pair.converge()) == 3
    assert len(await pair.ana.log("boats/campaign")) == 3


async def test_a_publish_continues_after_its_idempotency_key_has_expired(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish, keys = TrackerClient.publish_file, []
    expired = Problem(type="", title="", status=409, detail="", outcome="indefinite", code="request-too-old")

    async def reject_the_first_key(*arguments: Any, key: str) -> Any:
        keys.append(key)
        if key == keys[0]:
            raise UnknownOutcome("No response.") if len(keys) == 1 else ApiProblem(expired)
        return await publish(*arguments, key=key)

    monkeypatch.setattr(TrackerClient, "publish_file", reject_the_first_key)
    write(pair.anas, {"brief.txt": "second"})
    await arrives(pair.bens / "brief.txt", "second")


async def test_a_folder_that_is_added_again_keeps_its_renamed_share(pair: Pair) -> None:
    await pair.ana.mv("boats/campaign", "launch")
    await pair.ben.until_sync(lambda report: report.name == "launch")
    await pair.ben.sync.add("boats/campaign", pair.bens, exclude=("*.log",))
    write(pair.bens, {"brief.txt": "second"})
    await arrives(pair.anas / "brief.txt", "second")
    assert [share.name for share in await pair.ana.ls("boats")] == ["launch"]


async def test_a_new_share_may_be_renamed_before_its_author_has_the_response(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, publish = await devices.add("ana"), TrackerClient.publish_file

    async def rename_and_lose_the_response(*arguments: Any, **options: Any) -> None:
        monkeypatch.setattr(TrackerClient, "publish_file", publish)
        await publish(*arguments, **options)
        await ana.mv("boats/draft", "final")
        raise UnknownOutcome("No response.")

    monkeypatch.setattr(TrackerClient, "publish_file", rename_and_lose_the_response)
    await ana.sync.add("boats/draft", write(tmp_path / "draft", plan="monday"))
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert [share.name for share in await ana.ls("boats")] == ["final"]


@pytest.mark.slow
async def test_a_lost_response_and_a_lost_parent_manifest_do_not_expose_an_excluded_file(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "anas/notes", plan="monday", guess="S"))
    await ana.call(lambda client: client.sync.editors("boats/notes", "all"))
    bens = tmp_path / "bens/notes"
    await ben.sync.add("boats/notes", bens, exclude=["guess"])
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    (parent,) = await ben.log("boats/notes")
    publish, load = TrackerClient.publish_file, Store.manifest

    def load_all_but_the_parent(store: Store, manifest_id: str) -> Manifest | None:
        return None if manifest_id == parent.manifest_id else load(store, manifest_id)

    async def lose_the_response_and_the_parent(*arguments: Any, **options: Any) -> None:
        monkeypatch.setattr(TrackerClient, "publish_file", publish)
        await publish(*arguments, **options)
        monkeypatch.setattr(Store, "manifest", load_all_but_the_parent)
        raise UnknownOutcome("No response.")

    monkeypatch.setattr(TrackerClient, "publish_file", lose_the_response_and_the_parent)
    write(bens, guess="SECRET=1", plan="tuesday")
    _, head = await eventually(lambda: ben.log("boats/notes"), lambda log: len(log) == 2)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)

    status, body = await (await raw_member(devices, "ana")).request(ben, head.manifest_id, "pieces/0")
    assert (status, chunks_in(body)) == (200, b"tuesday")
    assert contents(bens) == {"guess": "SECRET=1", "plan": "tuesday"}


async def test_a_version_that_was_overwritten_before_anyone_fetched_it_can_be_restored(pair: Pair) -> None:
    await pair.ben.stop()
    for number, text in enumerate(("second", "third"), 2):
        write(pair.anas, {"brief.txt": text})
        await eventually(lambda: pair.ana.log("boats/campaign"), lambda log: len(log) == number)  # noqa: B023
    write(pair.anas, {"budget.csv": "later"})
    await pair.ben.start()
    await pair.converge()
    await pair.ben.restore("boats/campaign@2/brief.txt")
    await arrives(pair.anas / "brief.txt", "second")
    assert (await pair.converge())["budget.csv"] == "later"


async def test_a_restored_share_is_synced_again(devices: Devices, pair: Pair) -> None:
    await devices.promote("ana")
    await pair.ana.rm("boats/campaign")
    await pair.ben.until_sync(lambda report: report.reason_code == "removed")
    write(pair.bens, {"brief.txt": "meanwhile"})
    await pair.ana.restore("boats/campaign")
    await arrives(pair.anas / "brief.txt", "meanwhile")
    await pair.converge()
    assert [row.reason for row in await pair.ana.transfers.list()] == [""]


async def test_a_directory_that_equals_an_earlier_version_is_updated_without_conflicts(
    devices: Devices, pair: Pair, tmp_path: Path
) -> None:
    old = write(tmp_path / "usb/campaign", contents(pair.anas))
    write(pair.anas, {"brief.txt": "newer", "budget.csv": None})
    files = await pair.converge()
    await (await devices.add("cho")).sync.add("boats/campaign", old)
    await until(lambda: contents(old) == files)


async def test_an_unrelated_directory_is_merged_without_deleting_anything(
    devices: Devices, pair: Pair, tmp_path: Path
) -> None:
    chos = write(tmp_path / "chos", {"brief.txt": "cho's", "notes.txt": "notes"})
    await (await devices.add("cho")).sync.add("boats/campaign", chos)
    await arrives(pair.bens / "notes.txt", "notes")
    await until(lambda: sorted(contents(pair.bens).values()) == ["a", "brief", "budget", "cho's", "notes"])


async def test_excluded_files_of_others_survive_a_publish(pair: Pair) -> None:
    await pair.ben.sync.add("boats/campaign", pair.bens, exclude=["*.iso"])
    write(pair.anas, {"disk.iso": "large", "brief.txt": "second"})
    await arrives(pair.bens / "brief.txt", "second")
    write(pair.bens, {"budget.csv": "ben's", "own.iso": "private"})
    await arrives(pair.anas / "budget.csv", "ben's")
    assert {path.name for path in pair.anas.glob("*.iso")} == {"disk.iso"}
    assert {path.name for path in pair.bens.glob("*.iso")} == {"own.iso"}


async def test_a_mirror_is_not_asked_to_resolve_the_conflicts_of_the_group(
    pair: Pair, devices: Devices, tmp_path: Path
) -> None:
    inner, whole = "brief.conflict-ben-2026-01-02.txt", "plan.conflict-ben-2026-01-02.txt"
    write(pair.anas, {inner: "ben's"})
    await pair.ana.until_sync(lambda report: report.conflicts)
    await pair.converge()
    await pair.ana.share(write(tmp_path / "shared", {whole: "ben's"}) / whole)
    server, mirror = await devices.add("server"), tmp_path / "srv"
    await server.sync.add("boats", mirror, mode="mirror")
    report = await server.until_sync(lambda report: report.present == 2)
    assert (mirror / "campaign" / inner).exists() and (mirror / whole).exists()
    assert report.conflicts == []


async def test_a_server_syncs_one_share_and_runs_its_hook_only_for_that(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, log = await devices.add("ana"), await devices.add("ben"), tmp_path / "log"
    command = f"echo $TRIMARAN_EVENT_NAME >> {log}"
    await fails(
        "usage", ben.sync.add("boats/model", tmp_path / "srv/current", mode="two-way", command=command)
    )
    await ben.sync.add("boats/model", tmp_path / "srv/current", mode="mirror", command=command)
    for name in ("data", "model"):
        await ana.share(write(tmp_path / name, weights=name))
    assert (await ana.rollout("boats/model", wait=True, timeout_seconds=30)).done == 1
    assert (log.read_text(), contents(tmp_path / "srv/current")) == ("model\n", {"weights": "model"})
    assert (await ana.rollout("boats/data")).unwanted == 1


async def test_a_hook_for_a_share_that_every_member_can_edit_causes_a_warning(
    devices: Devices, pair: Pair, tmp_path: Path
) -> None:
    server = await devices.add("server")
    report = await server.sync.add("boats", tmp_path / "srv", mode="mirror", command="true")
    assert "can edit campaign" in report.warnings[0]


async def test_a_moved_folder_leaves_no_record_of_its_old_path(pair: Pair) -> None:
    moved = pair.bens.rename(pair.bens.with_name("moved"))
    await pair.ben.sync.remove("boats/campaign")
    await pair.ben.sync.add("boats/campaign", moved)
    await pair.ben.until_sync(lambda report: report.present == 1)
    assert [row.path for row in await pair.ben.transfers.list()] == [str(moved)]


async def test_a_two_way_folder_cannot_overlap_another_synced_folder(pair: Pair) -> None:
    await fails("already-synced", pair.ana.sync.add("boats", pair.anas / "photos", mode="receive-only"))
    await fails("already-synced", pair.ana.sync.add("boats/campaign", pair.anas.with_name("second")))
    await fails("already-synced", pair.ana.sync.add("boats/other", pair.anas))
    await fails("already-synced", pair.ana.sync.add("boats", pair.anas))


async def test_a_download_can_become_a_new_share_without_changing_the_old_one(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    await ana.share(write(tmp_path / "source/template", text="blank"))
    await ana.get("boats/template", tmp_path)
    await ana.sync.add("boats/mine", write(tmp_path / "template", text="filled in"))
    write(tmp_path / "template", more="more")
    await eventually(lambda: ana.file_paths("boats/mine"), lambda paths: len(paths) == 2)
    assert len(await ana.log("boats/template")) == 1


async def test_adding_a_deleted_directory_again_downloads_it(pair: Pair) -> None:
    await pair.ben.sync.remove("boats/campaign")
    shutil.rmtree(pair.bens)
    await pair.ben.sync.add("boats/campaign", write(pair.bens))
    assert len(await pair.converge()) == 3


async def test_a_pending_version_is_sent_under_the_new_name_of_its_share(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(*_: object, **__: object) -> None:
        raise UnknownOutcome("No response.")

    with monkeypatch.context() as patched:
        patched.setattr(TrackerClient, "publish_file", time_out)
        write(pair.bens, {"brief.txt": "ben's"})
        await until(lambda: any(live.copy.pending for live in pair.ben.internals.engine.sync.copies))
        await pair.ana.mv("boats/campaign", "final")
    await arrives(pair.anas / "brief.txt", "ben's")


async def test_a_link_in_place_of_a_directory_deletes_nothing(pair: Pair, tmp_path: Path) -> None:
    (pair.bens / "photos").rename(tmp_path / "other-disk")
    (pair.bens / "photos").symlink_to(tmp_path / "other-disk")
    await pair.ben.until_sync(lambda report: report.conflicts)
    write(pair.anas, {"photos/b.jpg": "b", "brief.txt": "second"})
    await arrives(pair.bens / "brief.txt", "second")
    write(pair.bens, {"budget.csv": "ben's"})
    await arrives(pair.anas / "budget.csv", "ben's")
    assert (pair.bens / "photos").is_symlink() and names(pair.anas / "photos") == {"a.jpg", "b.jpg"}


async def test_a_secret_is_reported_only_to_its_owner(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    anas = write(
        tmp_path / "anas", {"passwords.kdbx": "secret", "project/.env": "A=1", "project/readme": "hello"}
    )
    await ana.sync.add("boats/project", anas)
    await ana.until_asked("secrets", 2)
    await ana.until_sync(lambda report: report.present == 1)
    assert (await ana.rollout("boats/project", wait=True, timeout_seconds=30)).done == 1


async def test_a_directory_without_a_base_does_not_replace_newer_work(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await devices.promote("ben")
    await ana.share(write(tmp_path / "first/site", page="1"))
    await ben.share(write(tmp_path / "bens/site", page="ben's"), force=True)
    await fails("stale-copy", ana.share(write(tmp_path / "second/site", page="ana's page"), replace=True))


async def test_a_withdrawn_file_is_not_served_again_under_another_mode(
    devices: Devices, tmp_path: Path
) -> None:
    """The victim was offline while the secret was deleted and withdrawn. The attacker knows only its hash."""
    ana, vic, anas = await devices.add("ana"), await devices.add("vic"), tmp_path / "anas"
    await ana.sync.add("boats/site", write(anas, readme="hello, world", secret="password"))
    await vic.sync.add("boats/site", tmp_path / "vics")
    await arrives(tmp_path / "vics/secret", "password")
    await vic.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await vic.stop()
    write(anas, secret=None)
    await eventually(lambda: ana.log("boats/site"), lambda versions: len(versions) == 2)
    await ana.rm("boats/site@1")
    await ana.stop()

    bait = Manifest.of(
        "folder", [FileEntry("secret", len("password"), blake3_digest(b"password"), executable=True)]
    )
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish("site", bait)
        await vic.start()
        await until(lambda: os.access(tmp_path / "vics/secret", os.X_OK))
        await vic.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
        engine = vic.internals.engine
        assert not engine.store.index.locations(
            engine.sync.copies.all_folders()[0].group, [blake3_digest(b"password")]
        )


async def test_a_new_directory_at_the_path_of_a_deleted_one_does_not_replace_the_share(pair: Pair) -> None:
    await pair.ben.sync.add("boats/campaign", pair.bens, busy_timeout_seconds=0.01)
    shutil.rmtree(pair.bens)
    await pair.ben.until_sync(lambda report: report.reason_code == "deleted-locally")
    write(pair.bens, dict.fromkeys("wxyz", "unrelated content"))
    await arrives(pair.anas / "z", "unrelated content")
    assert {"brief.txt", "budget.csv", "photos/a.jpg"} < (await pair.converge()).keys()


async def test_a_folder_that_is_missing_while_its_watch_is_set_up_is_still_watched(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    away, add = pair.bens.with_name("away"), ScanWatches.add

    def move_first(*arguments: Any, **options: Any) -> bool:
        monkeypatch.setattr(ScanWatches, "add", add)
        pair.bens.rename(away)
        return add(*arguments, **options)

    await pair.ben.stop()
    monkeypatch.setattr(watcher, "CHECK_SECONDS", 3600)
    monkeypatch.setattr(ScanWatches, "add", move_first)
    await pair.ben.start(timings=fast(rescan_seconds=3600))
    await pair.ben.until_sync(lambda report: report.reason_code == "folder-moved")
    write(away.rename(pair.bens), later="later")
    await arrives(pair.anas / "later", "later")


async def test_a_folder_that_is_deleted_and_created_again_is_still_watched(pair: Pair) -> None:
    await pair.ana.restart(timings=fast(rescan_seconds=600))
    write(pair.anas, {"brief.txt": "watched"})
    files = await pair.converge()
    inode = pair.anas.stat().st_ino
    shutil.rmtree(pair.anas)
    # File systems such as ext4 reuse inodes. That is the hard case, so prefer a directory with the old one.
    directories = [Path(tempfile.mkdtemp(dir=pair.anas.parent)) for _ in range(200)]
    max(directories, key=lambda directory: directory.stat().st_ino == inode).rename(pair.anas)
    write(pair.anas, files | {"brief.txt": "rebuilt"})
    await arrives(pair.bens / "brief.txt", "rebuilt")
    await pair.converge()
    write(pair.anas, {"budget.csv": "edited"})
    await arrives(pair.bens / "budget.csv", "edited")


async def test_a_member_cannot_block_a_folder_with_the_files_of_an_operator(
    devices: Devices, tmp_path: Path
) -> None:
    ana, notes = await devices.add("ana"), write(tmp_path / "notes", plan="1")
    await ana.sync.add("boats/notes", notes)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    empty = [FileEntry(name, 0, blake3_digest(b"")) for name in ("operator.key", "operator.pem")]
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish("notes", Manifest.of("folder", empty))
        await until((notes / "operator.pem").exists, what="the certificate arrives")
        assert names(notes) == {"operator.pem"}


async def test_the_group_can_remove_its_file_from_a_folder_that_seems_to_hold_keys(pair: Pair) -> None:
    write(pair.anas, {"keys/operator.pem": "certificate"})
    await arrives(pair.bens / "keys/operator.pem", "certificate")
    (pair.bens / "keys/operator.key").touch()
    (live,) = pair.ben.internals.engine.sync.copies
    await until(lambda: "campaign/keys" in live.local.observation.issues, what="the folder is skipped")
    (pair.anas / "keys/operator.pem").unlink()
    await until(lambda: names(pair.bens / "keys") == {"operator.key"}, what="the certificate is removed")


async def test_a_rename_during_a_publish_does_not_delay_it(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish_file = TrackerClient.publish_file

    async def rename_first(client: TrackerClient, *arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(TrackerClient, "publish_file", publish_file)
        await pair.ben.mv("boats/campaign", "launch")
        await pair.ana.until_sync(lambda report: report.name == "launch")
        return await publish_file(client, *arguments, **options)

    monkeypatch.setattr(TrackerClient, "publish_file", rename_first)
    write(pair.anas, {"brief.txt": "ana's"})
    await arrives(pair.bens / "brief.txt", "ana's")


async def test_a_rename_during_the_lookup_of_a_version_does_not_delay_it(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    show_swarm, is_asking, is_renamed = TrackerClient.show_swarm, asyncio.Event(), asyncio.Event()

    async def delayed(client: TrackerClient, *arguments: Any, **options: Any) -> Any:
        if options.get("manifest_id"):
            is_asking.set()
            await is_renamed.wait()
        return await show_swarm(client, *arguments, **options)

    monkeypatch.setattr(TrackerClient, "show_swarm", delayed)
    write(pair.anas, {"brief.txt": "ana's"})
    await until(is_asking.is_set)
    await pair.ana.mv("boats/campaign", "launch")
    is_renamed.set()
    await arrives(pair.bens / "brief.txt", "ana's")
