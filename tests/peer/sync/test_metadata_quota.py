"""A member cannot fill another member's disk with metadata, such as manifests, chunk lists and directories."""

from __future__ import annotations

import asyncio
import errno
import os
import secrets
import struct
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from peer.manifest import MIB, FileEntry, FolderEntry, LinkEntry, Manifest, Root
from peer.sharing.offer_table import load_offered
from peer.storage.staging import Staging
from peer.storage.store import Store
from peer.storage.updates.updater import Updater
from testkit.files import arrives, disk_space, names, write
from testkit.peers.devices import Devices, fast
from testkit.peers.fake_seeder import FakeSeeder, fake_seeder
from testkit.waiting import eventually, until
from trimaran.chunks import FILE_BYTES_MAX, ChunkList, blake3_digest
from trimaran.reports import SyncState

GIB = 1024 * MIB


@pytest.fixture
async def mal(devices: Devices) -> AsyncIterator[FakeSeeder]:
    async with fake_seeder(devices, "mal") as seeder:
        yield seeder


def incompressible_manifest(directories: int) -> Manifest:
    """Return the manifest of a share with one byte of content. It takes about 750 bytes per directory on disk."""
    paths = ("/".join(secrets.token_urlsafe(186) for _ in range(4)) for _ in range(directories))
    return Manifest.of("folder", [FileEntry("f", 1, blake3_digest(b"x")), *map(FolderEntry, paths)])


@pytest.mark.parametrize("role", ["sync", "replica"])
@pytest.mark.ci_cases("replica")
async def test_one_publishers_manifests_are_limited_and_do_not_block_others(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, role: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    for name in ("first", "second", "third"):
        await mal.publish(name, incompressible_manifest(4500))
    if role == "sync":
        await ben.sync.add("boats", tmp_path / "crew", mode="receive-only", quota_bytes=MIB)
        await ben.until_sync(lambda report: "over-quota" in [skipped.code for skipped in report.skipped])
    else:
        await devices.promote("ben")
        await ben.replicas.add("boats", tmp_path / "crew", quota_bytes=MIB)
        await eventually(
            ben.replicas.local, lambda found: "over-quota" in [skipped.code for skipped in found[0].skipped]
        )
    await until(lambda: len(mal.sent_manifests) == 3)
    await ana.share(write(tmp_path, plan="honest") / "plan")
    await arrives(tmp_path / "crew/plan", "honest")
    await ben.stop()
    assert sum(file.stat().st_size for file in (ben.home / "manifests").iterdir()) < 8 * MIB


@pytest.mark.parametrize("limit", ["over-quota", "no-space"])
async def test_a_manifest_that_many_shares_list_does_not_overfill_a_replica(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, limit: str
) -> None:
    """The home stores the manifest once, but the replica's directory stores it for each share."""
    ben, crew = await devices.add("ben"), tmp_path / "crew"
    await devices.promote("ben")
    files = [FileEntry(secrets.token_urlsafe(186), 0, blake3_digest(b"")) for _ in range(2000)]
    manifest = Manifest.of("folder", files)
    for number in range(8):
        await mal.publish(f"copy{number}", manifest)

    async def has_decided() -> bool:
        (report,) = await ben.replicas.local()
        return bool(report.skipped) or len(list(crew.glob("copy*"))) == 8

    free_bytes = 1000 * MIB if limit == "over-quota" else MIB + 200_000
    with disk_space(total_bytes=20 * MIB, free_bytes=free_bytes, below=crew):
        await ben.replicas.add("boats", crew, quota_bytes=MIB if limit == "over-quota" else 0)
        await until(has_decided)
        await ben.stop()
    stored_bytes = sum(file.stat().st_size for file in crew.glob(".trimaran/shares/*/manifests/*"))
    assert stored_bytes <= (MIB if limit == "over-quota" else 0)


async def test_the_directories_of_a_replica_do_not_use_up_the_free_space_reserve(
    devices: Devices, mal: FakeSeeder, tmp_path: Path
) -> None:
    ben, crew = await devices.add("ben"), tmp_path / "crew"
    await devices.promote("ben")
    await mal.publish("tree", Manifest.of("folder", map(FolderEntry, map(str, range(100)))))
    with disk_space(total_bytes=20 * MIB, free_bytes=MIB + 200_000, below=crew):
        await ben.replicas.add("boats", crew)
        await eventually(ben.replicas.local, lambda found: found[0].skipped or (crew / "tree").exists())
    assert not (crew / "tree").exists()


@pytest.mark.parametrize("limit", ["over-quota", "no-space"])
async def test_reverting_to_a_version_with_many_directories_does_not_overfill_a_replica(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, limit: str
) -> None:
    """Each version fits when it arrives, and a revert needs no download."""
    ben, crew, names = await devices.add("ben"), tmp_path / "crew", ("first", "second")
    await devices.promote("ben")
    await ben.replicas.add("boats", crew, quota_bytes=MIB if limit == "over-quota" else 0)
    large, small = (
        Manifest.of("folder", map(FolderEntry, map(str, range(150)))),
        Manifest.of("folder", [FolderEntry("small")]),
    )
    for name in names:
        await mal.publish(name, large)
        await until((crew / name / "99").exists)
        await mal.publish(name, small)
        await until((crew / name / "small").exists)

    async def has_decided() -> bool:
        (report,) = await ben.replicas.local()
        is_replaced = not any(crew.glob("*/small"))
        return is_replaced and all(
            (crew / name / "99").exists() or name in report.export_only for name in names
        )

    free_bytes = 1000 * MIB if limit == "over-quota" else MIB + 200_000
    with disk_space(total_bytes=20 * MIB, free_bytes=free_bytes, below=crew):
        for name in names:
            await mal.publish(name, large)
        await until(has_decided)
    assert len(list(crew.glob("*/99"))) == (1 if limit == "over-quota" else 0)


async def test_the_hard_links_of_identical_files_count_toward_the_quota_of_a_replica(
    devices: Devices, mal: FakeSeeder, tmp_path: Path
) -> None:
    """These names take over 200 kB in their directory, but almost nothing in a compressed manifest."""
    ben, crew = await devices.add("ben"), tmp_path / "crew"
    await devices.promote("ben")
    files = [FileEntry(f"{number:0250}", 0, blake3_digest(b"")) for number in range(1000)]
    await mal.publish("tree", Manifest.of("folder", files))
    await ben.replicas.add("boats", crew, quota_bytes=100_000)
    await eventually(ben.replicas.local, lambda found: found[0].skipped or (crew / "tree").exists())
    assert not (crew / "tree").exists()


async def test_a_replica_plans_one_large_manifest_of_an_author_at_a_time(
    devices: Devices, mal: FakeSeeder, tmp_path: Path
) -> None:
    """A stalled download keeps its list of files in memory, which takes hundreds of megabytes for the largest."""
    ana, ben, crew = await devices.add("ana"), await devices.add("ben"), tmp_path / "crew"
    await devices.promote("ben")
    for name in ("first", "second", "third"):
        files = [FileEntry(f"{number:0250}", 1, os.urandom(32)) for number in range(7000)]
        await mal.publish(name, Manifest.of("folder", files))
    await ben.replicas.add("boats", crew)
    downloads = ben.internals.engine.downloads

    def count_planned() -> int:
        return sum(download.staging is not None for download in downloads.active)

    def count_waiting() -> int:
        return sum("comes first" in download.progress().message for download in downloads.active)

    await until(lambda: count_planned() + count_waiting() == 3)
    assert count_planned() == 1
    await ana.share(write(tmp_path, plan="honest") / "plan")
    await arrives(crew / "plan", "honest")


async def test_manifests_of_old_versions_are_evicted_for_a_new_version(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.download.manifest_quota.QUOTA_BYTES_DEFAULT", 2 * 4096)
    monkeypatch.setattr("peer.download.manifest_quota.QUOTA_BYTES_MIN", 0)
    monkeypatch.setattr("peer.download.manifest_quota.RECLAIM_SECONDS", 0)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    for text in "12345":
        await ana.share(write(tmp_path, plan=text) / "plan", replace=True)
        await arrives(tmp_path / "crew/plan", text)
    assert len(list((ben.home / "manifests").iterdir())) <= 2


async def test_chunk_lists_of_abandoned_versions_are_deleted_while_a_download_is_unfinished(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The publisher sends chunk lists but no content, and keeps replacing the version."""
    monkeypatch.setattr("peer.sharing.cleanup.CLEAN_AFTER_LIST_BYTES", 1)
    ben = await devices.add("ben")
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")

    def staged_names() -> list[str]:
        return [file.name for file in (tmp_path / "crew").glob(".trimaran/*.part/*")]

    hashes = []
    for _ in range(5):
        chunks = ChunkList(struct.pack(">I32s", 100_000, os.urandom(32)))
        hashes.append(chunks.file_hash)
        await mal.publish(
            "bait", Manifest.of("file", [FileEntry("", chunks.size_bytes, chunks.file_hash)]), [chunks]
        )
        await until(lambda: staged_names() == [hashes[-1].hex()])
    engine = ben.internals.engine
    stored = engine.store.index.chunks.hashes_with_chunk_lists(
        engine.agent.credentials.require_group("boats"), hashes
    )
    assert hashes[-1] in stored
    assert stored <= set(hashes[-2:]), "the previous list stays until its staged chunks have been reused"


async def test_an_unfinished_download_does_not_admit_the_chunk_list_of_a_file_that_cannot_fit(
    devices: Devices, mal: FakeSeeder, tmp_path: Path
) -> None:
    ben, chunks = await devices.add("ben"), ChunkList(struct.pack(">I32s", 100_000, os.urandom(32)))
    await mal.publish(
        "bait", Manifest.of("file", [FileEntry("", chunks.size_bytes, chunks.file_hash)]), [chunks]
    )
    with disk_space(total_bytes=100 * GIB, free_bytes=50 * GIB):
        await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
        await until(lambda: any((tmp_path / "crew").glob(".trimaran/*.part/*")))
        # The seeder has no list for this file, so the error can only come before the request.
        await mal.publish("bait", Manifest.of("file", [FileEntry("", 100 * GIB, os.urandom(32))]))
        await ben.until_skipped("bait", "no-space")


async def test_chunk_lists_do_not_use_up_the_free_space_of_the_home(
    devices: Devices, mal: FakeSeeder, tmp_path: Path
) -> None:
    ben = await devices.add("ben")
    await mal.publish("bait", Manifest.of("file", [FileEntry("", 100 * GIB, os.urandom(32))]))
    with (
        disk_space(total_bytes=1000 * GIB, free_bytes=1000 * GIB),
        disk_space(total_bytes=1000 * GIB, free_bytes=GIB, below=ben.home),
    ):
        await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
        await ben.until_skipped("bait", "no-space")


async def test_received_manifests_are_decoded_one_at_a_time(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Decoding takes many times the size of a manifest in memory."""
    ben, decode, threads, all_sent = await devices.add("ben"), Root.decode, [], threading.Event()

    def held_decode(*arguments: Any) -> Root:
        if isinstance(arguments[0], memoryview):  # It was received, and not loaded from the home.
            threads.append(threading.current_thread())
            all_sent.wait(60)
        return decode(*arguments)

    for name in ("first", "second", "third"):
        await mal.publish(name, incompressible_manifest(1))
    monkeypatch.setattr(Root, "decode", held_decode)
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    await until(lambda: len(mal.sent_manifests) == 3)
    await ben.sync.list()  # Meanwhile the daemon receives the responses.
    all_sent.set()
    await until(lambda: len(threads) >= 3)
    assert len(set(threads)) == 1


def deep_links(target: str) -> Manifest:
    """Return a manifest with 10 links at depth 20. In the trash, each needs 22 directories, or 88 KiB."""
    links = [LinkEntry(f"{'d/' * 20}{number}", target) for number in range(10)] if target else []
    return Manifest.of("folder", [FolderEntry("empty"), *links])


@pytest.mark.parametrize("targets", [("a", "b", "c"), ("a", "b", "")], ids=["replaced", "deleted"])
async def test_the_directories_around_trashed_links_count_toward_the_quota(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, targets: tuple[str, ...]
) -> None:
    ben, link = await devices.add("ben"), tmp_path / "crew/links" / ("d/" * 20) / "0"
    await ben.sync.add("boats/links", tmp_path / "crew/links", mode="receive-only", quota_bytes=3 * MIB // 2)

    def current_target() -> str:
        return str(link.readlink()) if link.is_symlink() else ""

    for target in targets:
        await mal.publish("links", deep_links(target))
        report = await ben.until_sync(
            lambda report, target=target: (  # type: ignore[misc]
                report.reason_code == "over-quota"
                or (report.sync_state is SyncState.UP_TO_DATE and current_target() == target)
            )
        )
    assert (report.reason_code, current_target()) == ("over-quota", "b")


async def test_directories_and_links_do_not_use_up_the_free_space_reserve(
    devices: Devices, mal: FakeSeeder, tmp_path: Path
) -> None:
    ben, crew = await devices.add("ben"), tmp_path / "crew"
    await mal.publish("links", deep_links("a"))
    with disk_space(total_bytes=20 * MIB, free_bytes=MIB + 50_000, below=crew):
        await ben.sync.add("boats/links", crew / "links", mode="receive-only")
        report = await ben.until_sync(
            lambda report: report.sync_state in ("blocked", "partial", "up-to-date")
        )
    assert report.reason_code == "no-space"
    assert not names(crew / "links")


@pytest.mark.parametrize("content", ["small files", "identical files"])
async def test_concurrent_downloads_do_not_count_on_the_same_free_space(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, content: str
) -> None:
    """These files are not preallocated, so the publisher could deliver all shares after each has passed the check."""
    ben, crew = await devices.add("ben"), tmp_path / "crew"
    for name in ("first", "second"):
        hashes = [os.urandom(32) for _ in range(20)] if content == "small files" else [os.urandom(32)] * 20
        files = [FileEntry(str(number), 50_000, file_hash) for number, file_hash in enumerate(hashes)]
        await mal.publish(name, Manifest.of("folder", files))
    downloads = ben.internals.engine.downloads.active

    with disk_space(total_bytes=20 * MIB, free_bytes=4 * MIB + 1_500_000, below=crew):
        await ben.sync.add("boats", crew, mode="receive-only")
        await ben.until_sync(lambda report: [asked.count for asked in report.questions] == [1])
        await until(lambda: [download.has_begun for download in downloads] == [True])
        assert [download.unallocated_bytes(crew.stat().st_dev) for download in downloads] == [1_000_000]


@pytest.mark.parametrize("role", ["sync", "replica"])
async def test_the_preallocated_space_of_a_stopped_download_counts_toward_the_quota(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, role: str
) -> None:
    ben, crew = await devices.add("ben"), tmp_path / "crew"
    if role == "sync":
        await ben.sync.add("boats", crew, mode="receive-only", quota_bytes=3 * MIB)
    else:
        await devices.promote("ben")
        await ben.replicas.add("boats", crew, quota_bytes=3 * MIB)

    async def publish_bait(name: str) -> None:
        chunks = ChunkList(b"".join(struct.pack(">I32s", MIB // 8, os.urandom(32)) for _ in range(16)))
        await mal.publish(name, Manifest.of("file", [FileEntry("", 2 * MIB, chunks.file_hash)]), [chunks])

    async def is_skipped(name: str, code: str) -> bool:
        (report,) = await (ben.sync.list() if role == "sync" else ben.replicas.local())
        return (name, code) in [(skipped.name, skipped.code) for skipped in report.skipped]

    def staged_files() -> int:
        return len(list(crew.glob(".trimaran/*.part/*" if role == "sync" else "*.part/*")))

    async def has_decided() -> bool:
        return staged_files() > 1 or await is_skipped("second", "over-quota")

    await publish_bait("first")
    await until(staged_files)
    # An unusable successor stops the download, but its staging folder stays for the version after that.
    await mal.publish("first", Manifest.of("file", [FileEntry("", 1, blake3_digest(b"x"))]), size_bytes=2)
    await until(
        lambda: is_skipped("first", "bad-manifest") if role == "sync" else len(mal.sent_manifests) == 2
    )
    await publish_bait("second")
    await until(has_decided)
    assert staged_files() == 1
    if role == "replica":
        assert (await ben.replicas.local())[0].used_bytes >= 2 * MIB


async def test_interrupted_downloads_do_not_keep_their_staging_folders_open_while_they_wait(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An open staging folder holds a file descriptor, and the list of files of the interrupted version."""
    opened: set[Staging] = set()
    create, close = Staging.__init__, Staging.close

    def noted_create(staging: Staging, *arguments: Any) -> None:
        create(staging, *arguments)
        opened.add(staging)

    def noted_close(staging: Staging) -> None:
        close(staging)
        opened.remove(staging)

    monkeypatch.setattr(Staging, "__init__", noted_create)
    monkeypatch.setattr(Staging, "close", noted_close)
    monkeypatch.setattr("peer.download.download.LARGE_MANIFEST_BYTES", 0)
    ben, names = await devices.add("ben"), ["first", "second", "third", "fourth"]
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    downloads = ben.internals.engine.downloads.active

    async def publish_bait(name: str) -> None:
        await mal.publish(name, Manifest.of("file", [FileEntry("", 1, os.urandom(32))]))

    def begun() -> list[str]:
        return [download.version.name for download in downloads if download.has_begun]

    def count_waiting() -> int:
        return sum("comes first" in download.progress().message for download in downloads)

    for name in names:
        await publish_bait(name)
    # Each replacement passes the turn to the next share, and waits at the end of the line.
    for _ in names:
        await until(lambda: begun() and count_waiting() == len(names) - 1)
        (name,) = begun()
        assert len(opened) <= 2
        await publish_bait(name)
        await until(lambda name=name: name not in begun())  # type: ignore[misc]


async def test_the_bitfields_of_one_publishers_versions_are_limited(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A manifest of 200 bytes can have a million pieces, whose bitfield takes 128 KiB in memory and in the home."""
    monkeypatch.setattr("peer.download.manifest_quota.PIECES_MAX", 2 << 20)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    files = [FileEntry(str(number), FILE_BYTES_MAX, os.urandom(32)) for number in range(4)]
    manifest = Manifest.of("folder", files)
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    for number in range(5):
        await mal.publish(f"bait{number}", manifest)
        await ben.until_sync(lambda report, count=number + 1: len(report.skipped) == count)  # type: ignore[misc]
    engine = ben.internals.engine
    rows = load_offered(engine.database, engine.agent.records_owner)
    assert sum(len(row.have) for row in rows) <= 2 * (128 << 10)
    await ana.share(write(tmp_path, plan="honest") / "plan")
    await arrives(tmp_path / "crew/plan", "honest")


async def test_the_skipped_paths_of_a_groups_shares_are_limited(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A skipped path takes no space in the folder, but stays in memory and in the home for each share that lists it."""
    monkeypatch.setattr("peer.sync.receive.guards.GROUP_ISSUES_BYTES_MAX", MIB)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    files = [FileEntry(f"{number}.lnk", 0, blake3_digest(b"")) for number in range(1000)]
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    for number in range(5):
        await mal.publish(f"bait{number}", Manifest.of("folder", files))
        await ben.until_sync(lambda report, count=number + 1: report.present + len(report.skipped) == count)  # type: ignore[misc]
    # Each skipped path takes more than 300 bytes.
    assert 0 < sum(len(copy.issues) for copy in ben.internals.engine.database.copies()) < MIB // 300
    await ana.share(write(tmp_path / "plans", {"hull": "honest", "setup.lnk": ""}))
    await arrives(tmp_path / "crew/plans/hull", "honest")


async def test_removing_a_share_frees_its_part_of_the_limit_on_skipped_paths(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sync.receive.guards.GROUP_ISSUES_BYTES_MAX", MIB // 2)
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(rescan_seconds=0.5))
    links = {f"{number}.lnk": "" for number in range(1000)}
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    await mal.publish(
        "bait", Manifest.of("folder", [FileEntry(name, 0, blake3_digest(b"")) for name in links])
    )
    await ben.until_left_out("unsafe-path")
    await ana.share(write(tmp_path / "plans", {"hull": "honest", **links}))
    await ben.until_sync(lambda report: "over-quota" in [skipped.code for skipped in report.skipped])
    await mal.trackers.remove_file("boats", "bait")
    await arrives(tmp_path / "crew/plans/hull", "honest")


async def test_paths_that_the_disk_rejects_count_towards_the_limit_on_skipped_paths(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """APFS rejects names with unassigned code points, and NTFS and exFAT those with characters such as "?"."""
    mkdir = os.mkdir

    def strict_mkdir(path: Any, *arguments: Any, **options: Any) -> None:
        if "?" in str(path):
            raise OSError(errno.EILSEQ, os.strerror(errno.EILSEQ))
        mkdir(path, *arguments, **options)

    monkeypatch.setattr(os, "mkdir", strict_mkdir)
    monkeypatch.setattr("peer.sync.receive.guards.GROUP_ISSUES_BYTES_MAX", MIB // 2)
    ben = await devices.add("ben")
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    for number in range(5):
        await mal.publish(
            f"bait{number}", Manifest.of("folder", map(FolderEntry, [f"{name}?" for name in range(1000)]))
        )
        await ben.until_sync(lambda report, count=number + 1: len(report.skipped) == count)  # type: ignore[misc]
    # Each skipped path takes more than 200 bytes.
    assert 0 < sum(len(copy.issues) for copy in ben.internals.engine.database.copies()) < MIB // 2 // 200
    await ben.until_sync(
        lambda report: ["1000 paths" in skipped.reason for skipped in report.skipped] == [True] * 5
    )


@pytest.mark.parametrize("role", ["sync", "replica"])
async def test_a_small_device_skips_a_version_whose_plan_would_not_fit_into_memory(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    monkeypatch.setattr("peer.sharing.memory_budget.memory_limit_bytes", lambda: 32 * MIB)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await mal.publish("large", incompressible_manifest(2000))
    if role == "sync":
        await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
        await ben.until_sync(lambda report: "of memory" in str(report.skipped))
    else:
        await devices.promote("ben")
        await ben.replicas.add("boats", tmp_path / "crew")
        await eventually(ben.replicas.local, lambda found: "of memory" in str(found[0].skipped))
    await ana.share(write(tmp_path, plan="honest") / "plan")
    await arrives(tmp_path / "crew/plan", "honest")
    assert not (tmp_path / "crew/large").exists()


@pytest.mark.parametrize("second_plan", ["of a replica", "of another author"])
async def test_plans_that_do_not_fit_into_memory_together_take_turns(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, second_plan: str
) -> None:
    def unavailable_folder() -> Manifest:
        return Manifest.of(
            "folder", [FileEntry(f"{number:0250}", 1, os.urandom(32)) for number in range(7000)]
        )

    memory_bytes = 11 * unavailable_folder().expanded_bytes("first")
    monkeypatch.setattr("peer.sharing.memory_budget.memory_limit_bytes", lambda: memory_bytes)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    downloads = ben.internals.engine.downloads.active

    def planned() -> list[str]:
        return [download.version.name for download in downloads if download.staging is not None]

    await mal.publish("first", unavailable_folder())
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    await until(planned)
    async with fake_seeder(devices, "eve") as eve:
        if second_plan == "of a replica":
            await devices.promote("ben")
            await ben.replicas.add("boats", tmp_path / "replica")
        else:
            await eve.publish("second", unavailable_folder())
        await until(lambda: any("memory" in download.progress().message for download in downloads))
        assert planned() == ["first"]
        await ana.share(write(tmp_path, plan="honest") / "plan")
        await arrives(tmp_path / "crew/plan", "honest")
        if second_plan == "of a replica":
            await ben.sync.remove("boats")
        else:
            await mal.trackers.remove_file("boats", "first")
        await until(lambda: planned() and len(downloads) == 1)


async def test_one_authors_downloads_leave_file_threads_for_the_users_commands(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben, may_finish = await devices.add("ben"), threading.Event()
    engine, count = ben.internals.engine, 8
    monkeypatch.setattr(Staging, "reuse", lambda *_: may_finish.wait(600))
    for number in range(count):
        await mal.publish(f"bait{number}", Manifest.of("file", [FileEntry("", 1, os.urandom(32))]))
    try:
        await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
        await until(
            lambda: sum(download.manifest is not None for download in engine.downloads.active) == count
        )
        await asyncio.wait_for(ben.share(write(tmp_path, plan="honest") / "plan"), 60)
    finally:
        may_finish.set()


async def test_one_authors_updates_leave_file_threads_for_the_users_commands(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben, may_finish = await devices.add("ben"), threading.Event()
    downloads, apply_plan, applying = ben.internals.engine.downloads.active, Updater.apply_plan, []

    def apply_slowly(updater: Updater, *arguments: Any, **options: Any) -> Any:
        applying.append(updater)
        may_finish.wait(600)
        return apply_plan(updater, *arguments, **options)

    monkeypatch.setattr(Updater, "apply_plan", apply_slowly)
    for number in range(8):
        await mal.publish(f"bait{number}", Manifest.of("folder", [FolderEntry(f"empty{number}")]))
    try:
        await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
        await until(lambda: sum(download.manifest is not None for download in downloads) == 8 and applying)
        await asyncio.wait_for(ben.share(write(tmp_path, plan="honest") / "plan"), 60)
    finally:
        may_finish.set()


async def test_rehashing_one_authors_renamed_files_blocks_no_other_work(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben, eve = await devices.add("ana"), await devices.add("ben"), await devices.add("eve")
    may_finish, has_content, bait = threading.Event(), Store.has_content, b"bait"
    store = ben.internals.engine.store

    def hash_slowly(self: Store, group: Any, descriptor: int, file_hash: bytes, *more: Any) -> bool:
        if self is store and file_hash == blake3_digest(bait):
            may_finish.wait(600)
        return has_content(self, group, descriptor, file_hash, *more)

    names = [f"bait{number}" for number in range(8)]
    for name in names:
        await eve.share(write(tmp_path / "eve", {name: bait}) / name)
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    await ben.until_sync(lambda report: report.sync_state == "up-to-date")
    monkeypatch.setattr(Store, "has_content", hash_slowly)
    try:
        await asyncio.gather(*(eve.mv(f"boats/{name}", f"new-{name}") for name in names))
        await asyncio.wait_for(ben.share(write(tmp_path, plan="honest") / "plan"), 60)
        await ana.share(write(tmp_path, notes="honest") / "notes")
        await until((tmp_path / "crew/notes").exists)
    finally:
        may_finish.set()


async def test_an_authors_downloads_do_not_delay_scanning_the_authors_other_shares(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben, may_finish = await devices.add("ben"), threading.Event()
    await devices.promote("ben")
    await mal.publish("notes", Manifest.of("folder", [FolderEntry("empty")]))
    await ben.sync.add("boats/notes", tmp_path / "crew/notes")
    await ben.until_sync(lambda report: report.sync_state == "up-to-date")
    await ben.sync.add("boats", tmp_path / "crew")
    downloads = ben.internals.engine.downloads.active
    monkeypatch.setattr(Staging, "reuse", lambda *_: may_finish.wait(600))
    try:
        for number in range(8):
            await mal.publish(f"bait{number}", Manifest.of("file", [FileEntry("", 1, os.urandom(32))]))
        await until(lambda: sum(download.manifest is not None for download in downloads) == 8)
        write(tmp_path / "crew/notes", plan="honest")
        await eventually(lambda: ben.log("boats/notes"), lambda versions: len(versions) == 2)
    finally:
        may_finish.set()
