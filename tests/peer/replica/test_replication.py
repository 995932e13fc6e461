"""What replicas store, repair, release and never delete, tested against trackers with a controlled clock."""

from __future__ import annotations

import asyncio
import shutil
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from peer.download.download import Download, Place
from peer.replica import downloads
from peer.replica.directory import SHARES
from state_machine import limits
from testkit.files import arrives, corrupt, read, write
from testkit.peers.devices import fails, fast
from testkit.peers.replicas import BIG, DAY_MS, DAY_SECONDS, Crew, flip_bit, object_with, stored_contents
from testkit.waiting import eventually, until
from trimaran.errors import Exit, TrimaranError


async def test_after_share_wait_all_versions_survive_the_loss_of_the_publisher(crew: Crew) -> None:
    folders = [await crew.add_replica("ben"), await crew.add_replica("cho")]
    first, second = await crew.share_two_versions()
    await crew["ana"].stop()
    for folder in folders:
        assert read(folder / "model") == second
        assert not any(path.stat().st_mode & 0o222 for path in (folder / "model").iterdir())
    await crew["ben"].stop()
    assert await crew.fetch("model@1") == first
    assert await crew.fetch("model") == second
    (file,) = await crew["eve"].ls("boats")
    assert file.copies is not None
    assert (file.copies.all, file.copies.online, file.copies.replicas, file.copies.at_risk) == (
        3,
        1,
        2,
        False,
    )


async def test_the_wait_needs_a_replica_on_another_device(crew: Crew) -> None:
    model = write(crew.directory / "model", weights=b"1")
    await crew.add_replica("ben", machine="ana")
    await fails("no-replica", crew.share(model))
    assert await crew["ana"].ls("boats") == []
    await crew.share(model, wait=False)
    await crew.until_replicated("model", 1)
    (file,) = await crew["ana"].ls("boats")
    assert file.copies is not None
    assert (file.seeders, file.copies.all, file.copies.at_risk) == (2, 1, True)
    assert b"\ntrimaran_files_at_risk 1.0" in (await crew.trackers.call("GET", "/metrics")).body

    await crew.add_replica("cho")
    await crew["cho"].stop()
    late = await fails("timeout", crew.share(write(model, weights=b"2"), timeout_seconds=1.0))
    assert late.exit_code == Exit.UNFINISHED
    assert "cho/cho" in late.message, "it names the replica that is offline"


async def test_the_replica_of_a_member_counts_when_an_admin_has_accepted_it(crew: Crew) -> None:
    ben = await crew.start("ben")
    report = await crew["ben"].replicas.add("boats", crew.replica("ben"))
    assert report.reason_code == "not-approved"
    await crew.share(write(crew.directory / "model", weights=b"1"), wait=False)
    await crew.reconcile("ben")
    assert stored_contents(crew.replica("ben")) == []
    with pytest.raises(TrimaranError) as rejected:
        await crew["ben"].replicas.approve("boats", ben.peer_id)
    assert rejected.value.exit_code == Exit.DENIED
    await crew.add_replica("ben")
    await crew.until_replicated("model", 1)


async def test_a_working_copy_on_a_replica_device_does_not_count_as_a_replica(crew: Crew) -> None:
    folder = await crew.add_replica("ana")
    await crew.add_replica("ben")
    first, second = await crew.share_two_versions()
    assert not (folder / "model/more").samefile(crew.directory / "model/more")
    await crew["ana"].unshare("boats/model")
    shutil.rmtree(crew.directory / "model")
    await crew["ben"].stop()
    assert (await crew.fetch("model@1"), await crew.fetch("model")) == (first, second)
    await fails("in-replica", crew["ana"].share(folder / "model", replace=True))
    await fails("in-replica", crew["ana"].share(folder / "model/more"))
    await fails("in-replica", crew["ana"].get("boats/model", folder, replace=True))
    assert await crew["ana"].trash.empty() == []


async def test_a_file_that_two_downloads_fetch_is_stored_once(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    await crew.add_replica("ben")
    first, second = await crew.share_two_versions()
    both_started = asyncio.Barrier(2)
    fetch_files = Download.fetch_files

    async def fetch_the_old_version_last(
        download: Download, files: dict[int, bytes], place: Place
    ) -> set[bytes]:
        await both_started.wait()
        if download.version.version == 1:
            await until((crew.replica("cho") / "model/empty").exists)
        return await fetch_files(download, files, place)

    monkeypatch.setattr(Download, "fetch_files", fetch_the_old_version_last)
    folder = await crew.add_replica("cho")
    await crew.until_replicated("model", 2, 2)
    assert stored_contents(folder) == sorted({*first.values(), *second.values()})


async def test_a_day_offline_triggers_re_replication_and_the_extra_copy_is_released_later(crew: Crew) -> None:
    await crew.add_replica("ben")
    await crew.add_replica("cho")
    first, second = await crew.share_two_versions()
    spare = await crew.add_replica("dan")
    await crew["ben"].stop()
    crew.backdate_shutdown("ben", DAY_MS * 14 // 24)
    await crew.reconcile("dan")
    assert (stored_contents(spare), (await crew.report("dan")).pending) == ([], 0)

    crew.backdate_shutdown("ben", DAY_MS // 2)
    assert await crew.replica_counts("model") == [1, 1]
    metrics = (await crew.trackers.call("GET", "/metrics")).body.decode().splitlines()
    assert {'trimaran_replicas{state="stale"} 1.0', "trimaran_files_under_replicated 1.0"} <= set(metrics)
    await crew.reconcile("dan")
    await crew.until_replicated("model", 2, 2)
    assert stored_contents(spare) == sorted({*first.values(), *second.values()})

    await crew.start("ben")
    users = ("ben", "cho", "dan")

    async def one_has_released() -> bool:
        await crew.reconcile(*users)
        return sum((crew.replica(user) / "model").exists() for user in users) == 2

    await until(one_has_released)
    assert await crew.replica_counts("model") == [2, 2]
    assert all(stored_contents(crew.replica(user)) for user in users)
    (leaving,) = (user for user in users if not (crew.replica(user) / "model").exists())
    staying = next(user for user in users if user != leaving)
    crew.advance_clock(leaving, 2 * DAY_SECONDS)
    await crew[staying].stop()  # Nothing may be deleted while the trackers cannot confirm it.
    await crew.reconcile(leaving)
    assert stored_contents(crew.replica(leaving))
    await crew.start(staying)

    async def is_deleted() -> bool:
        await crew.reconcile(leaving)
        crew.advance_clock(leaving, 600)
        return not stored_contents(crew.replica(leaving))

    await until(is_deleted)
    assert await crew.replica_counts("model") == [2, 2]


async def test_a_removed_replica_is_replaced_at_once_and_keeps_its_files(crew: Crew) -> None:
    gone = await crew.add_replica("ben")
    await crew.add_replica("cho")
    await crew.share_two_versions()
    spare = await crew.add_replica("dan")
    before = stored_contents(gone)
    await crew["ana"].replicas.remove("boats", crew["ben"].peer_id)
    await crew.until_replicated("model", 2, 2)
    assert stored_contents(spare) == before
    await crew.reconcile("ben")
    assert (await crew.report("ben")).reason_code == "replica-removed"
    assert stored_contents(gone) == before


@pytest.mark.parametrize("end", ["members/ben", ""], ids=["member removed", "group deleted"])
async def test_losing_access_deletes_nothing_on_a_replica(crew: Crew, end: str) -> None:
    folder = await crew.add_replica("ben")
    _, second = await crew.share_two_versions()
    before = stored_contents(folder)
    path = f"/v1/groups/boats/{end}".removesuffix("/")
    assert (await crew.trackers.call("DELETE", path, login=crew.devices.owner_login)).status == 200
    await crew.until_reason("ben", "access-lost")
    await fails("usage", crew["ben"].files.forget("boats"))  # It finds nothing that it may remove.
    crew.advance_clock("ben", 100 * DAY_SECONDS)
    await crew.reconcile("ben")
    engine = crew["ben"].internals.engine
    engine.store.index.put_trash(replace(row, trashed_at=0) for row in engine.store.index.trash())
    await asyncio.to_thread(engine.trash.delete_expired, time.time())
    assert (stored_contents(folder), read(folder / "model")) == (before, second)
    assert (await crew.report("ben")).reason_code == "access-lost"


async def test_a_monthly_scrub_finds_bit_rot_and_repairs_it_from_two_corrupt_copies(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(downloads, "NO_SEEDER_RETRY_FACTOR", 1)
    for user in ("ben", "cho"):
        await crew.start(user, timings=fast(rescan_seconds=0.2))
    folders = [await crew.add_replica("ben"), await crew.add_replica("cho")]
    first, second = await crew.share_two_versions()
    await crew["ana"].unshare("boats/model")
    sound = stored_contents(folders[0])
    for folder, offset in zip(folders, (0, len(BIG) - 1), strict=True):
        flip_bit(folder / "model/weights", offset)
        flip_bit(object_with(folder, BIG), offset)
    for user in ("ben", "cho"):
        crew.advance_clock(user, 30 * DAY_SECONDS + 1)

    def is_repaired() -> bool:
        try:
            return all(
                read(folder / "model") == second and set(sound) <= set(stored_contents(folder))
                for folder in folders
            )
        except FileNotFoundError:
            return False

    await until(is_repaired)
    await crew.until_replicated("model", 2, 2)
    assert await crew.fetch("model@1") == first


async def test_a_changed_file_stops_counting_and_its_change_goes_to_the_trash(crew: Crew) -> None:
    await crew.start("ben", timings=fast(rescan_seconds=0.2))
    folder = await crew.add_replica("ben")
    model = write(crew.directory / "model", notes=b"good")
    await crew.share(model)
    await crew["ana"].unshare("boats/model")
    (folder / "model/notes").chmod(0o644)
    write(folder / "model", notes=b"edited here")
    await crew.until_replicated("model", 0)
    await crew.share(model)
    assert read(folder / "model") == {"notes": b"good"}
    (trashed,) = await crew["ben"].trash.list()
    assert Path(trashed.stored_at).read_bytes() == b"edited here"


async def test_verify_reads_the_history_too(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    await crew.share_two_versions()
    await crew["ben"].verify("boats/model")
    await crew["ana"].unshare(
        "boats/model"
    )  # Otherwise her history may repair the damage before it is counted.
    corrupt(object_with(folder, b"first"))
    with pytest.raises(TrimaranError) as damaged:
        await crew["ben"].verify("boats/model")
    assert damaged.value.exit_code == Exit.INTEGRITY
    await crew.until_replicated("model", 0, 1)


@pytest.mark.parametrize("meanwhile", ["nothing", "the replica is off", "another file has its name"])
@pytest.mark.ci_cases("another file has its name")
async def test_an_admin_restores_a_removed_file_with_its_history(crew: Crew, meanwhile: str) -> None:
    folder = await crew.add_replica("ben")
    first, second = await crew.share_two_versions()
    await crew["ana"].unshare("boats/model")
    if meanwhile == "the replica is off":
        await crew["ben"].stop()
        await crew["ana"].restart(timings=fast(restore_wait_seconds=0.1))
    await crew["ana"].rm("boats/model")
    if meanwhile != "the replica is off":
        await until(lambda: not (folder / "model").exists())
    if meanwhile == "another file has its name":
        await crew.share(write(crew.directory / "other/model", notes=b"other"), replace=False)
        assert read(folder / "model") == {"notes": b"other"}
        with pytest.raises(TrimaranError) as rejected:
            await crew["ana"].restore("boats/model")
        assert rejected.value.exit_code == Exit.CONFLICT
        await crew["ana"].mv("boats/model", "other")
    assert [file.name for file in await crew["ana"].files.deleted("boats")] == ["model"]
    restored = await crew["ana"].restore("boats/model")
    if meanwhile == "the replica is off":
        await crew.start("ben")
    await crew.until_replicated("model", 1, 1)
    await until(lambda: (folder / "model").exists() and read(folder / "model") == second)
    assert await crew.fetch(f"model@{restored.version - 1}") == first
    if meanwhile == "another file has its name":
        await until(lambda: (folder / "other").exists() and read(folder / "other") == {"notes": b"other"})


async def test_the_trackers_know_which_replicas_have_a_removed_file(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    await crew.share(write(crew.directory / "model", notes=b"1"))
    await crew["ana"].rm("boats/model")
    await until(lambda: not (folder / "model").exists())

    async def holders() -> list[str]:
        (file,) = await crew["ana"].files.deleted("boats")
        return [replica.user for replica in file.replicas]

    await crew["ben"].replicas.remove("boats")
    assert await holders() == []
    await crew.add_replica("ben")
    await crew.reconcile("ben")
    assert await holders() == ["ben"]

    await crew["ben"].replicas.remove("boats")
    shutil.rmtree(folder)  # The replica starts over with a new disk.
    await crew.add_replica("ben")
    await crew.reconcile("ben")
    assert await holders() == []


async def test_a_member_sees_only_what_was_removed_since_it_joined(crew: Crew) -> None:
    await crew.add_replica("ben")
    for name in ("early", "late"):
        await crew.share(write(crew.directory / name, notes=name.encode()))
    await crew["ana"].rm("boats/early")
    await crew.start("cho")
    await crew["ana"].rm("boats/late")

    async def seen(user: str) -> list[str]:
        return [file.name for file in await crew[user].files.deleted("boats")]

    assert (await seen("ben"), await seen("cho")) == (["early", "late"], ["late"])
    crew.trackers.restore(crew.snapshot())
    assert await seen("cho") == ["late"]
    await crew.devices.promote("cho")
    assert await seen("cho") == ["early", "late"]


async def test_a_replica_does_not_serve_a_removed_file_by_its_hash(crew: Crew) -> None:
    await crew.add_replica("ben")
    model = write(crew.directory / "model", secret=BIG)
    shared = await crew.share(model)
    await crew.share(write(model, secret=None, notes=b"clean"))
    await crew["ana"].rm("boats/model")
    engine = crew["ben"].internals.engine
    await until(lambda: not (crew.replica("ben") / "model").exists())
    manifest = engine.store.manifest(shared.manifest_id)
    assert manifest is not None
    group = engine.replicas.by_group["boats"].config.group
    assert engine.store.locations(group, [manifest.files[0]]) == {}


async def test_a_removed_file_is_deleted_when_purged_or_after_30_days_by_both_clocks(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    for name in ("purged", "old"):
        await crew.share(write(crew.directory / name, notes=name.encode()))
        await crew["ana"].rm(f"boats/{name}")
    await crew["ana"].purge("boats/purged")
    await crew.reconcile("ben")
    assert stored_contents(folder) == [b"old"]

    month_ms = limits.REMOVED_RETENTION_MS + 1000
    crew.backdate_removals(month_ms)
    await crew.reconcile("ben")
    crew.backdate_removals(-month_ms)
    crew.advance_clock("ben", month_ms / 1000)
    await crew.reconcile("ben")
    assert stored_contents(folder) == [b"old"]
    crew.backdate_removals(month_ms)
    await crew.reconcile("ben")
    assert stored_contents(folder) == []


async def test_a_withdrawn_version_becomes_ordinary_trash_and_a_revert_uses_no_space(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    first, second = await crew.share_two_versions()
    await crew["ana"].restore("boats/model@1")
    await until(lambda: (folder / "model/notes").exists() and not (folder / "model/more").exists())
    assert stored_contents(folder) == sorted({*first.values(), *second.values()})
    assert await crew["ben"].trash.list() == []
    await crew["ana"].rm("boats/model@2")
    deleted_count = 0

    async def both_are_deleted() -> bool:
        nonlocal deleted_count
        deleted_count += len(await crew["ben"].trash.empty())
        return deleted_count == 2

    await until(both_are_deleted)
    assert stored_contents(folder) == sorted(first.values())
    assert await crew.replica_counts("model") == [1, 1]


async def test_orphaned_versions_are_retained_and_can_be_republished(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    model = write(crew.directory / "model", notes=b"1")
    await crew.share(model)
    snapshot = crew.snapshot()
    for content in (b"2", b"3"):
        await crew.share(write(model, notes=content))
    await crew.share(write(crew.directory / "later", notes=b"later"))
    await crew["ana"].stop()
    await crew["ben"].stop()
    crew.trackers.restore(snapshot)
    shutil.rmtree(crew.directory / "ana")
    await crew.start("ben")

    await arrives(folder / "model/notes", b"1")
    crew.advance_clock("ben", 100 * DAY_SECONDS)
    await crew.reconcile("ben")
    orphaned = [(share.name, share.versions) for share in (await crew.report("ben")).orphaned]
    assert orphaned == [("later", [1]), ("model", [2, 3])]
    assert set(stored_contents(folder)) == {b"1", b"2", b"3", b"later"}

    await crew.devices.promote("ben")
    last = await crew["ben"].restore("boats/model", orphaned=True)
    await crew["ben"].restore("boats/later", orphaned=True)
    assert await crew.fetch("model") == {"notes": b"3"}
    assert await crew.fetch(f"model@{last.version - 1}") == {"notes": b"2"}
    assert await crew.fetch("later") == {"notes": b"later"}
    await until(lambda: (folder / "later/notes").exists())
    assert (await crew.report("ben")).orphaned == []


async def forget_what_follows_version_1(crew: Crew, *replicas: str) -> None:
    """The trackers forget version 2 of `model`, and all of `later`. Only the replicas have them."""
    model = write(crew.directory / "model", notes=b"1")
    await crew.share(model, wait=False)
    snapshot = crew.snapshot()
    for user in replicas:
        await crew.add_replica(user)
    await crew.until_replicated("model", len(replicas))
    await crew.share(write(model, notes=b"2"))
    await crew.share(write(crew.directory / "later", notes=b"later"))
    await crew.reconcile(*replicas)
    for user in ("ana", *replicas):
        await crew[user].stop()
    crew.trackers.restore(snapshot)
    for user in replicas:
        await crew.start(user)
    await crew.reconcile(*replicas)
    for user in replicas:
        assert await orphans(crew, user) == [("later", [1]), ("model", [2])]


async def orphans(crew: Crew, user: str) -> list[tuple[str, list[int]]]:
    return [(share.name, share.versions) for share in (await crew.report(user)).orphaned]


async def test_a_republished_version_stays_whole_when_its_lost_share_is_announced(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A starting replica announces every share that it knows, while it may not be able to locate its objects."""
    await crew.add_replica("ben")
    await forget_what_follows_version_1(crew, "ben")
    await crew.devices.promote("ben")
    inventory = crew.internals("ben").inventory
    [lost] = [share for share in inventory.shares.values() if share.record.is_orphaned]
    lost_id, manifest_id = lost.id, lost.record.versions[0].manifest_id
    await crew["ben"].restore("boats/later", orphaned=True)
    monkeypatch.setattr(inventory, "locate", lambda *_, **__: ())
    await inventory.announce([lost_id])
    assert crew["ben"].internals.engine.offers.is_whole((inventory.group, manifest_id))


async def test_a_replicated_version_stays_whole_when_an_identical_share_is_announced(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The quota admits only the first share. As above, the replica cannot locate its objects yet."""
    await crew.add_replica("ben", quota_bytes=len(BIG) * 3 // 2)
    await crew.share(write(crew.directory / "model", weights=BIG))
    await crew.share(shutil.copytree(crew.directory / "model", crew.directory / "twin"), wait=False)
    await crew["ben"].get("boats/twin", crew.directory / "copy")
    shutil.rmtree(crew.directory / "copy")
    engine, inventory = crew["ben"].internals.engine, crew.internals("ben").inventory
    [twin] = [head for head in engine.agent.views.get(inventory.group).shares.values() if head.name == "twin"]
    monkeypatch.setattr(inventory, "locate", lambda *_, **__: ())
    with pytest.raises(TrimaranError, match="missing: "):
        await crew["ben"].verify("boats/twin")
    await inventory.announce([twin.file_id])
    assert engine.offers.is_whole((inventory.group, twin.manifest_id))


async def test_a_version_republished_by_one_replica_is_not_orphaned_at_another(crew: Crew) -> None:
    await crew.add_replica("ben")
    folder = await crew.add_replica("cho")
    await forget_what_follows_version_1(crew, "ben", "cho")
    await crew.devices.promote("ben")
    for name in ("model", "later"):
        await crew["ben"].restore(f"boats/{name}", orphaned=True)

    async def is_settled() -> bool:
        await crew.reconcile("cho")
        return not await orphans(crew, "cho")

    await until(is_settled)
    await crew.reconcile("cho")
    (old_id,) = crew.internals("cho").inventory.republished
    old_copy = folder / SHARES / str(old_id)
    assert old_copy.exists()
    crew.advance_clock("cho", 2 * DAY_SECONDS)
    await crew.reconcile("cho")
    assert (old_copy.exists(), read(folder / "later")) == (False, {"notes": b"later"})


async def test_a_replica_unknown_to_restored_trackers_lists_its_orphaned_shares(
    crew: Crew,
) -> None:
    await crew.start("ben")
    await forget_what_follows_version_1(crew, "ben")
    assert (await crew.report("ben")).reason_code == "replica-removed"


async def test_a_full_replica_reports_it_and_leaves_the_file_to_another(crew: Crew) -> None:
    await crew.add_replica("ben", quota_bytes=1 << 20)
    await crew.add_replica("cho")
    await crew.share(write(crew.directory / "model", weights=BIG), wait=False)
    await crew.until_replicated("model", 1)

    async def is_full() -> bool:
        return any(replica.full for replica in (await crew["ana"].replicas.list("boats")).replicas)

    await until(is_full)
    assert (await crew.report("ben")).is_full
    await crew.add_replica("ben", quota_bytes=4 << 20)
    await crew.until_replicated("model", 2)
    assert not await is_full()


async def test_an_unmounted_directory_does_not_count_and_a_moved_one_is_not_fetched_again(
    crew: Crew,
) -> None:
    folder = await crew.add_replica("ben")
    first, _ = await crew.share_two_versions()
    await crew["ana"].unshare("boats/model")
    moved = folder.rename(crew.directory / "larger disk")
    await crew.reconcile("ben")
    await crew.until_replicated("model", 0, 0)
    assert (await crew.report("ben")).reason_code == "directory-missing"
    assert not folder.exists()
    await crew["ben"].replicas.add("boats", moved)
    await crew.until_replicated("model", 1, 1)
    assert await crew.fetch("model@1") == first


async def test_a_spare_replica_takes_over_from_one_whose_directory_is_gone(crew: Crew) -> None:
    async def listed() -> dict[str, tuple[bool, bool, int]]:
        replicas = (await crew["ana"].replicas.list("boats")).replicas
        return {replica.user: (replica.stopped, replica.counts, replica.files) for replica in replicas}

    await crew.set_replication_factor(1)
    folder = await crew.add_replica("ben")
    await crew.share(write(crew.directory / "model", notes=b"1"))
    spare = await crew.add_replica("cho")
    await crew.reconcile("cho")
    unplugged = folder.rename(crew.directory / "unplugged")
    await crew.reconcile("ben")
    await until(lambda: (spare / "model/notes").exists())
    assert await listed() == {"ben": (True, False, 0), "cho": (False, True, 1)}
    redundancy = await crew["ana"].replicas.redundancy("boats")
    assert redundancy.replication is not None
    assert "ben's " in redundancy.replication.reason and "ben's " in redundancy.replication.next_step

    await crew.set_replication_factor(2)
    unplugged.rename(folder)
    await crew.reconcile("ben")
    assert await listed() == {"ben": (False, True, 1), "cho": (False, True, 1)}


async def test_a_replica_rejects_a_directory_that_has_other_files(crew: Crew) -> None:
    mine = write(crew.directory / "mine", model=b"my own")
    await fails("folder-in-use", crew["ana"].replicas.add("boats", mine))
    assert (await crew["ana"].replicas.list("boats")).replicas == []


async def test_a_replica_directory_of_an_older_build_is_rejected_and_untouched(crew: Crew) -> None:
    (marker,) = (await crew.add_replica("ana")).glob(".trimaran/replica")
    old = write(crew.directory / "old", model=b"from an older cluster")
    (old / ".trimaran").mkdir()
    # Ids start again in a new cluster, so the old marker can name the same group. The current directory is gone.
    marker.rename(old / ".trimaran/replica")
    before = {path: path.is_file() and path.read_bytes() for path in old.rglob("*")}
    await fails("folder-in-use", crew["ana"].replicas.add("boats", old))
    assert {path: path.is_file() and path.read_bytes() for path in old.rglob("*")} == before


async def test_unsafe_paths_are_stored_but_not_shown_and_renames_are_followed(
    crew: Crew,
) -> None:
    folder = await crew.add_replica("ben")
    write(crew.directory / "project/.vscode", {"tasks.json": b"run"})
    await crew.share(crew.directory / "project")
    await crew.share(write(crew.directory / "hooks", pre=b"run"), name=".git")
    for name in ("a", "b"):
        await crew.share(write(crew.directory / name, notes=name.encode()))
    await crew["ben"].stop()
    for old, new in (("a", "c"), ("b", "a"), ("c", "b")):
        await crew["ana"].mv(f"boats/{old}", new)
    await crew.start("ben")
    await crew.reconcile("ben")
    assert {path.name for path in folder.iterdir()} == {".trimaran", "a", "b", "project"}
    assert (read(folder / "a"), read(folder / "b")) == ({"notes": b"b"}, {"notes": b"a"})
    assert list((folder / "project").iterdir()) == []
    assert (await crew.report("ben")).export_only == [".git", "project"]
    assert (await crew.fetch("project"), await crew.replica_counts(".git")) == (
        {".vscode/tasks.json": b"run"},
        [1],
    )


async def test_the_last_copies_of_a_device_are_named(crew: Crew) -> None:
    for name in ("alone", "twice"):
        await crew["ana"].share(write(crew.directory / name, notes=name.encode()))
    await (await crew.start("ben")).get("boats/twice", crew.directory / "bens")
    await eventually(lambda: crew["ana"].files.info("boats/twice"), lambda info: info.seeders == 2)
    await crew["ben"].stop()
    assert (await crew["ana"].replicas.last_copies("boats", device="all")).names == ["alone"]
    await fails("last-copy", crew["ana"].unshare("boats/alone"))
    crew.backdate_shutdown("ben", 2 * DAY_MS)
    assert (await crew["ana"].replicas.last_copies("boats")).names == ["alone", "twice"]
    await fails("last-copy", crew["ana"].unshare("boats/twice"))
    await crew["ana"].unshare("boats/alone", force=True)
    assert (await crew["ana"].replicas.last_copies("boats")).names == ["twice"]


@pytest.mark.usefixtures("large_shares")
async def test_the_last_copies_of_a_replica_include_earlier_versions_and_removed_files(crew: Crew) -> None:
    await crew.add_replica("ben")
    await crew.share_two_versions()
    await crew.share(write(crew.directory / "gone", notes=b"gone"))
    await crew["ana"].rm("boats/gone")

    async def last(user: str, **arguments: str) -> tuple[int, int, int]:
        found = await crew[user].replicas.last_copies("boats", **arguments)
        return found.files, found.earlier_versions, found.removed_files

    listed = await crew["ana"].replicas.list("boats")
    assert await last("ben") == await last("ben", device="all") == (0, 1, 1)
    assert await last("ana", device=f"ben/{listed.replicas[0].device}") == (0, 1, 1)
    assert await last("ana") == (0, 0, 0)
    impact = await crew["ana"].call(lambda client: client.groups.impact("boats", "remove-member", "ben"))
    assert impact.last_copies == [
        f"ben has the last copy of 1 {what} in boats." for what in ("earlier version", "removed file")
    ]


async def test_a_dead_replica_that_the_trackers_consider_online_permits_no_deletion(crew: Crew) -> None:
    folder = await crew.released_by_ben()
    before = stored_contents(folder)
    snapshot = crew.snapshot()
    crew.advance_clock("ben", 2 * DAY_SECONDS)
    await crew["cho"].stop()
    crew.trackers.restore(snapshot)
    await crew.reconcile("ben")
    assert stored_contents(folder) == before


async def test_a_replica_that_has_just_started_deletes_nothing(crew: Crew) -> None:
    folder = await crew.released_by_ben()
    await crew["ben"].stop()
    await crew.start("ben")
    for share in crew.internals("ben").inventory.shares.values():
        share.record.released_at = 1.0
    await crew.reconcile("ben")
    assert stored_contents(folder)


async def test_an_old_record_of_a_removal_does_not_cover_later_versions(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    model = write(crew.directory / "model", notes=b"1")
    await crew.share(model)
    await crew["ana"].rm("boats/model")
    await crew["ana"].restore("boats/model")
    await crew.until_replicated("model", 1)
    await crew["ana"].rm("boats/model")
    snapshot = crew.snapshot()
    await crew["ana"].restore("boats/model")
    await crew.share(write(model, notes=b"2"))
    crew.trackers.restore(snapshot)
    await crew["ana"].purge("boats/model")
    await crew.reconcile("ben")
    assert [share.versions for share in (await crew.report("ben")).orphaned] == [[2]]
    assert b"2" in stored_contents(folder)
    await crew["ben"].purge("boats/model", orphaned=True)
    await crew.reconcile("ben")
    assert stored_contents(folder) == []


async def test_a_replica_without_space_for_a_new_version_gives_up_its_assignment(crew: Crew) -> None:
    await crew.add_replica("ben", quota_bytes=1 << 20)
    model = write(crew.directory / "model", notes=b"1")
    await crew.share(model)
    await crew.share(write(model, weights=BIG), wait=False)
    own = crew.internals("ben").downloads
    claims = crew.trackers[0].machine.state.claims
    await until(lambda: any(own.failures.values()))
    before = [dict(rows) for _, rows in claims.items()]
    for share_id, failures in own.failures.items():
        own.retry_now(share_id, *failures)  # This is the state a minute later.
    await crew.reconcile("ben")
    await until(lambda: not own.jobs)
    assert [dict(rows) for _, rows in claims.items()] == before
    await crew.reconcile("ben")
    assert (await crew.report("ben")).is_full


async def test_a_replica_with_as_many_versions_as_a_peer_may_have_is_full(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    await crew.add_replica("ben")
    await crew.share(write(crew.directory / "first", notes=b"1"))
    await crew["ana"].unshare("boats/first")
    monkeypatch.setattr(limits, "SWARM_ENTRIES_PER_PEER_MAX", 1)
    await crew.share(write(crew.directory / "second", notes=b"2"), wait=False)
    await crew.reconcile("ben")
    assert [skipped.code for skipped in (await crew.report("ben")).skipped] == ["too-many-versions"]


async def test_all_versions_count_again_when_the_disk_is_back(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    model = write(crew.directory / "model", weights=BIG, notes=b"1")
    await crew.share(model)
    await crew.share(write(model, notes=b"2"))
    await crew["ana"].unshare("boats/model")
    away = folder.rename(crew.directory / "away")
    await crew.reconcile("ben")
    await crew.until_replicated("model", 0, 0)
    away.rename(folder)
    await crew.reconcile("ben")
    await crew.until_replicated("model", 1, 1)


@pytest.mark.parametrize("content", [b"", b"first"])
async def test_a_modified_history_file_counts_only_if_it_is_intact(crew: Crew, content: bytes) -> None:
    folder = await crew.add_replica("ben")
    await crew.share_two_versions()
    await crew["ana"].unshare("boats/model")
    path = object_with(folder, b"first")
    path.chmod(0o644)
    path.write_bytes(content)
    await crew.reconcile("ben")
    await crew.until_replicated("model", int(bool(content)), 1)


async def test_a_home_does_not_take_the_directory_of_another_replica(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    await fails("folder-in-use", crew["ana"].replicas.add("boats", folder))


async def test_a_replica_retries_the_assignments_that_the_trackers_deferred(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ROWS_SCANNED_PER_COMMAND_MAX", 1)  # Each request gets one assignment.
    names = ["a", "b", "c"]
    folder = write(crew.directory / "files", **{name: name.encode() for name in names})
    for name in names:
        await crew.share(folder / name, wait=False)
    await crew.add_replica("ben")
    for name in names:
        await crew.until_replicated(name, 1)
