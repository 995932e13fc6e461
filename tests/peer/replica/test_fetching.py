"""No head-of-line blocking: a failing or slow version does not keep a replica from fetching another."""

from __future__ import annotations

import asyncio
import itertools
import random
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.api.types import FileView
from peer.home.records import GroupKey
from peer.manifest import Manifest
from peer.replica.downloads import DownloadJob, ReplicaDownloads
from peer.sharing.offers import Offers
from peer.storage.staging import Staging
from testkit.files import disk_space, read, write
from testkit.peers.devices import fast
from testkit.peers.fake_seeder import fake_seeder
from testkit.peers.manifests import decode_manifest
from testkit.peers.replicas import BIG, Crew, stored_contents
from testkit.waiting import eventually, until
from trimaran.reports import State

SHORT_TURNS = fast(turn_seconds=0.05, stall_seconds=0.5)


@pytest.fixture(autouse=True)
async def ben(crew: Crew) -> None:
    await crew.start("ben", timings=SHORT_TURNS)


async def trickle(crew: Crew, name: str, content: bytes = BIG, user: str = "eve") -> None:
    """Share a directory so slowly that it never arrives, and wait until Ben has begun to download it."""
    await (await crew.start(user)).limit(upload=4096)
    await crew.share(write(crew.directory / user / name, data=content), user, wait=False, force=True)
    await crew["ben"].until_transfers(
        lambda rows: (name, State.DOWNLOADING) in [(row.name, row.state) for row in rows]
    )


async def until_replica_matches(crew: Crew, folder: Path) -> None:
    kept = crew.replica("ben") / folder.name
    await until(lambda: kept.exists() and read(kept) == read(folder))


async def test_a_forged_entry_with_the_manifest_of_a_file_does_not_block_that_file(crew: Crew) -> None:
    real = await crew.share(write(crew.directory / "thesis", text=BIG), wait=False)
    encoded = await crew.devices.request_manifest(crew["ana"], real.manifest_id)
    assert encoded is not None
    async with fake_seeder(crew.devices, "mal") as mal:
        await mal.publish("alias", decode_manifest(real.manifest_id, encoded), size_bytes=0)
        await crew.add_replica("ben", quota_bytes=1 << 20)  # For now, only the alias fits.
        await eventually(
            lambda: crew.report("ben"),
            lambda report: "alias" in [skipped.name for skipped in report.skipped],
        )
        await crew.reconcile("ben")
        codes = {skipped.name: skipped.code for skipped in (await crew.report("ben")).skipped}
    assert codes == {"alias": "bad-manifest", "thesis": "over-quota"}


async def test_a_slow_version_blocks_no_newer_one_and_arrives_later(crew: Crew) -> None:
    await crew.add_replica("ben")
    await crew["ana"].call(lambda client: client.groups.config("boats", {"editors": "all"}))
    await trickle(crew, "plan")
    await crew.share(plan := write(crew.directory / "plan", data=b"two"), force=True, wait=False)
    await until_replica_matches(crew, plan)
    await crew["eve"].limit(upload=0)
    await crew.until_replicated("plan", 1, 1)


async def test_a_slow_version_blocks_no_earlier_one_of_another_member(crew: Crew) -> None:
    await crew.add_replica("ben")
    await crew["ana"].call(lambda client: client.groups.config("boats", {"editors": "all"}))
    await trickle(crew, "plan", BIG[::-1], "ana")
    await crew.start("eve")
    await crew["eve"].limit(upload=4096)
    await crew.share(write(crew.directory / "eve" / "plan", data=BIG), "eve", wait=False, force=True)
    await crew["ben"].until_transfers(lambda rows: 2 in [row.version for row in rows])
    await crew["ana"].limit(upload=0)
    await crew.until_replicated("plan", 1, 0)


async def test_a_slow_file_that_is_renamed_leaves_its_name_to_another(crew: Crew) -> None:
    await crew.add_replica("ben")
    await trickle(crew, "report")
    await crew["eve"].mv("boats/report", "junk")
    await crew.share(report := write(crew.directory / "report", data=b"two"), timeout_seconds=60)
    await crew.reconcile("ben")
    await until_replica_matches(crew, report)


async def test_a_share_of_the_replica_s_own_device_is_replicated_after_an_immediate_rename(
    crew: Crew,
) -> None:
    await crew["ben"].restart(timings=fast(rescan_seconds=3600))  # No periodic round may hide a lost event.
    await crew.add_replica("ben")
    for number in range(5):
        await crew.share(write(crew.directory / f"draft{number}", notes=b"%d" % number), "ben", wait=False)
        await asyncio.sleep(
            0.04 * number
        )  # This varies the step of the replication that the rename interrupts.
        await crew["ben"].mv(f"boats/draft{number}", f"final{number}")
        await crew.until_replicated(f"final{number}", 1)


async def test_a_version_counts_if_a_rename_cancels_its_download_at_the_last_moment(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    await crew["ben"].restart(timings=fast(rescan_seconds=3600))
    await crew.share(write(crew.directory / "draft", notes=b"one"), "ben", wait=False)
    reached: set[str] = set()
    offer, cancel = Offers.offer, ReplicaDownloads.cancel

    async def offer_late(offers: Offers, group: GroupKey, version: FileView, manifest: Manifest) -> None:
        is_whole = offers.is_replicated(group, version.file_id, manifest.id)
        reached.add("whole" if is_whole else "started")
        await until(lambda: ("cancelled" if is_whole else "renamed") in reached)
        await offer(offers, group, version, manifest)

    async def cancel_late(downloads: ReplicaDownloads, jobs: list[DownloadJob]) -> None:
        if jobs:
            reached.add("renamed")
            await until(lambda: "whole" in reached)
            reached.add("cancelled")
        await cancel(downloads, jobs)

    monkeypatch.setattr(Offers, "offer", offer_late)
    monkeypatch.setattr(ReplicaDownloads, "cancel", cancel_late)
    await crew.add_replica("ben")
    await until(lambda: "started" in reached)
    await crew["ben"].mv("boats/draft", "final")
    await crew.until_replicated("final", 1)


async def test_slow_files_do_not_occupy_all_slots(crew: Crew) -> None:
    await crew["ben"].restart(downloads_max=1)
    await crew.add_replica("ben")
    await trickle(crew, "junk")
    await trickle(crew, "more", random.Random(2).randbytes(len(BIG)))
    await crew.share(write(crew.directory / "plan", data=b"two"), timeout_seconds=60)


async def test_a_slow_file_with_the_same_content_blocks_no_other(crew: Crew) -> None:
    """With two sources, a download does not look for more by itself."""
    await crew.start("eve")
    await crew.share(alias := write(crew.directory / "alias", data=BIG), "eve", wait=False)
    await (await crew.start("cho")).get("boats/alias", crew.directory / "fetched")
    for user in ("eve", "cho"):
        await crew[user].limit(upload=4096)
    await crew.share(shutil.copytree(alias, crew.directory / "thesis"), wait=False)
    assert len({file.manifest_id for file in await crew["ana"].ls("boats")}) == 1
    await crew["ben"].restart(
        timings=replace(SHORT_TURNS, peer_lookup_seconds=0.01)
    )  # No lookup is left for later.
    with disk_space(total_bytes=20 << 20, free_bytes=4 << 20):  # One of them fits beside the reserve.
        await crew.add_replica("ben")
        await crew["ben"].until_transfers(
            lambda rows: [(row.name, row.peers) for row in rows] == [("alias", 2)]
        )
    await crew.reconcile("ben")
    await crew.until_replicated("thesis", 1)


async def test_versions_with_common_content_are_not_downloaded_twice(crew: Crew) -> None:
    await crew["ana"].call(lambda client: client.groups.config("boats", {"editors": "all"}))
    for user in ("ana", "eve"):
        await (await crew.start(user)).limit(upload=2 << 20)
        await crew.share(
            write(crew.directory / user / "plan", data=BIG, notes=user.encode()), user, wait=False, force=True
        )
    await crew.add_replica("ben")
    await crew.until_replicated("plan", 1, 1)
    uploaded_bytes = [
        row.uploaded_bytes for user in ("ana", "eve") for row in await crew[user].transfers.list()
    ]
    assert sum(uploaded_bytes) < 1.5 * len(BIG)


async def test_a_file_that_changes_faster_than_it_downloads_is_replicated(crew: Crew) -> None:
    await crew.add_replica("ben")
    await crew["ana"].limit(upload=1 << 20)
    numbers = itertools.count(10)

    async def changes_and_is_kept() -> bool:
        number = next(numbers)
        log = write(crew.directory / str(number) / "log", data=random.Random(number).randbytes(1 << 20))
        await crew.share(log, wait=False, force=True)
        await asyncio.sleep(0.3)  # This sets the pace of the changes.
        return (crew.replica("ben") / "log" / "data").exists()

    await until(changes_and_is_kept)


async def test_a_replica_and_a_synced_folder_download_a_file_once(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The replica starts first, and the folder downloads a newer version with the same large file."""
    received_bytes: list[int] = []
    receive = Staging.receive

    def count(staging: Staging, index: int, parts: list[tuple[int, memoryview]], _: object = None) -> object:
        received_bytes.extend([len(data) for _, data in parts])
        return receive(staging, index, parts)

    monkeypatch.setattr(Staging, "receive", count)
    await crew.add_replica("ben")
    content = random.Random(3).randbytes(16 << 20)  # The replica waits longer for a larger file.
    await trickle(crew, "plan", content)
    await crew.share(plan := write(crew.directory / "eve/plan", notes=b"two"), "eve", wait=False)
    await crew["ben"].sync.add("boats", synced := crew.directory / "synced")
    downloads = crew["ben"].internals.engine.downloads.active
    await until(
        lambda: (
            [
                download.account
                for download in downloads
                if download.driver and download.staging and download.staging.missing_bytes > 100
            ]
            == ["sync"]
        )
    )
    await crew["eve"].limit(upload=0)
    await crew.until_replicated("plan", 1, 1)
    await until(lambda: (synced / "plan").exists() and read(synced / "plan") == read(plan))
    assert len(content) <= sum(received_bytes) < 1.3 * len(content)


async def test_a_synced_folder_does_not_wait_for_the_replica(crew: Crew) -> None:
    """Both want the only download slot, and the same version."""
    await crew["ben"].restart(downloads_max=1, timings=fast(turn_seconds=3600))
    await crew.add_replica("ben")
    await trickle(crew, "plan")
    await crew["ben"].sync.add("boats", crew.directory / "synced")
    downloads = crew["ben"].internals.engine.downloads.active
    await until(lambda: [download.account for download in downloads if download.driver] == ["sync"])


async def test_new_small_files_are_served_while_a_large_one_is_incomplete(crew: Crew) -> None:
    await crew.add_replica("ben")
    await trickle(crew, "plan", random.Random(3).randbytes(32 << 20))
    await crew["eve"].limit(upload=512 << 10)  # A request waits for the pieces that are already being sent.
    for notes in (b"two", b"three"):
        await crew.share(write(crew.directory / "eve/plan", notes=notes), "eve", wait=False)
    await until(lambda: b"three" in stored_contents(crew.replica("ben")))
    await crew["eve"].stop()
    assert await crew.replica_counts("plan") == [0, 0, 0]
    await crew["ana"].sync.add("boats", synced := crew.directory / "synced")
    await until((synced / "plan/notes").exists)
    assert (synced / "plan/notes").read_bytes() == b"three"
