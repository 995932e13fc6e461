"""A peer fetches only the manifest pages that it lacks, and a page's hash grants no access to the page."""

from __future__ import annotations

import gc
import struct
import threading
import tracemalloc
from collections.abc import AsyncIterator
from itertools import groupby
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from peer.compression import compress, decompress
from peer.manifest import FORMAT, FileEntry, FolderEntry, Manifest
from peer.swarm.messages import PAGES_MAX
from testkit.files import disk_space, write
from testkit.peers.devices import Device, Devices, fails
from testkit.peers.fake_seeder import FakeSeeder, fake_seeder
from testkit.peers.manifests import Forged, cut_pages, forge
from testkit.waiting import until
from trimaran.chunks import ChunkList, blake3_digest
from trimaran.errors import TrimaranError

PATHS = [f"{number:05}" for number in range(12_000)]


@pytest.fixture
async def mal(devices: Devices) -> AsyncIterator[FakeSeeder]:
    async with fake_seeder(devices, "mal") as seeder:
        yield seeder


def manifest_of(paths: list[str]) -> Manifest:
    return Manifest.of("folder", [FileEntry(path, 0, blake3_digest(b"")) for path in paths])


async def get_one_file(device: Device, folder: Path) -> None:
    await device.get("boats/data", folder, include=[PATHS[-1]], replace=True)


async def test_only_the_changed_pages_are_fetched(devices: Devices, mal: FakeSeeder, tmp_path: Path) -> None:
    ben, first = await devices.add("ben"), manifest_of(PATHS)
    await mal.publish("data", first)
    await get_one_file(ben, tmp_path / "got")
    assert mal.sent_pages == len(first.pages) - 1 > PAGES_MAX
    await ben.restart()
    await mal.publish("data", manifest_of(PATHS[1:]))
    await get_one_file(ben, tmp_path / "got")
    assert mal.sent_pages == len(first.pages)


async def test_the_pages_of_a_withdrawn_version_are_not_reused(
    devices: Devices, mal: FakeSeeder, tmp_path: Path
) -> None:
    ben, secret = await devices.add("ben"), manifest_of(PATHS[-2000:])
    await devices.promote("ben")
    await mal.publish("data", secret)
    await get_one_file(ben, tmp_path / "got")
    await mal.publish("data", manifest_of(PATHS[-1:]))
    await ben.rm("boats/data@1")
    bait, mal.sent_pages = manifest_of([*PATHS[-2000:], "bait"]), 0
    await mal.publish("data", bait)
    await get_one_file(ben, tmp_path / "got")
    assert mal.sent_pages == len(bait.pages) - 1


async def test_the_pages_of_another_group_are_not_reused(
    devices: Devices, mal: FakeSeeder, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    for path in PATHS[:1100]:
        (tmp_path / "own/data" / path).mkdir(parents=True)
    await ana.call(lambda client: client.groups.create("board"))
    await ana.share(tmp_path / "own/data", "board")
    bait = Manifest.of("folder", [*manifest_of(PATHS[-1:]).files, *map(FolderEntry, PATHS[:1100])])
    await mal.publish("data", bait)
    await get_one_file(ana, tmp_path / "got")
    assert mal.sent_pages == len(bait.pages) - 1 > 0


async def test_a_fetch_stops_as_soon_as_the_pages_exceed_a_limit(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben = await devices.add("ben")
    await mal.publish("data", manifest_of(PATHS))
    monkeypatch.setattr("peer.manifest.FILES_MAX", 1000)
    await fails("bad-manifest", ben.get("boats/data", tmp_path / "got"))
    assert mal.sent_pages == PAGES_MAX
    assert not any((ben.home / "manifests").iterdir())


async def test_an_invalid_page_fails_the_download(devices: Devices, mal: FakeSeeder, tmp_path: Path) -> None:
    ben = await devices.add("ben")
    await mal.publish("data", manifest_of(["a"]), sent=forge(cut_pages(["../outside", *PATHS[:2000]])))
    error = await fails("bad-manifest", ben.get("boats/data", tmp_path / "got"))
    assert "../outside" in error.message


@pytest.mark.slow
async def test_a_replica_shares_pages_between_versions_and_exports_each(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await devices.promote("ben")
    await ben.replicas.add("boats", tmp_path / "kept")
    for path in PATHS[:1100]:
        (tmp_path / "data" / path).mkdir(parents=True)
    for text in "12":
        await ana.share(write(tmp_path / "data", z=text), replace=True, wait=True)
    full_pages = len(cut_pages(PATHS[:1100])) - 1
    assert len(list(tmp_path.glob("kept/.trimaran/shares/*/manifests/*"))) == full_pages + 2
    for text in "12":
        await ben.replicas.export(tmp_path / "kept", f"data@{text}", tmp_path / text)
        assert (tmp_path / text / "z").read_text() == text
        assert len(list((tmp_path / text).iterdir())) == 1101


async def test_a_repeated_page_is_rejected_before_it_is_fetched(
    devices: Devices, mal: FakeSeeder, tmp_path: Path
) -> None:
    ana, manifest = await devices.add("ana"), Manifest.of("folder", map(FolderEntry, PATHS[:1100]))
    page = manifest.pages[0]
    root = msgspec.msgpack.encode([FORMAT, "folder", [page.hash] * 160, [[], [], []], []])
    forged = Forged(blake3_digest(root).hex(), compress(root), [page.compressed] * 160)
    await mal.publish("project", manifest, sent=forged)
    await fails("bad-manifest", ana.get("boats/project", tmp_path / "anas"))
    assert mal.sent_pages == 0


async def download_automatically(devices: Devices, ben: Device, folder: Path, role: str) -> None:
    """Make Ben's device download the group into a synced folder or a replica."""
    if role == "sync":
        await ben.sync.add("boats", folder, mode="receive-only")
    else:
        await devices.promote("ben")
        await ben.replicas.add("boats", folder)


@pytest.mark.long
@pytest.mark.parametrize("role", ["sync", "replica"])
async def test_scattered_duplicates_do_not_cost_a_page_decode_each(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    """The duplicates of consecutive files are in different pages, of which there are more than the cache holds."""
    ben, crew = await devices.add("ben"), tmp_path / "crew"
    lists = [ChunkList(struct.pack(">I32s", 100_000, b"%d" % number)) for number in range(4000)]
    files = [FileEntry(f"b/{number % 48}/empty{number}", 0, blake3_digest(b"")) for number in range(24_000)]
    for number, chunks in enumerate(lists):
        for path in (f"a/{number:04}", f"b/{number % 48}/{number}"):
            files.append(FileEntry(path, chunks.size_bytes, chunks.file_hash))
    await mal.publish("data", Manifest.of("folder", files), lists)
    monkeypatch.setattr("peer.manifest_pages.decompress", decodes := Mock(wraps=decompress))
    with disk_space(total_bytes=1 << 40, free_bytes=1 << 40):
        await download_automatically(devices, ben, crew, role)
        await until(lambda: any(crew.glob(".trimaran/*.part/*" if role == "sync" else "*.part/*")))
    assert decodes.call_count < len(lists)


@pytest.mark.parametrize("role", ["sync", "replica"])
@pytest.mark.ci_cases("replica")
async def test_a_download_does_not_decode_its_pages_in_the_event_loop(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    """One pass over the largest manifest takes about a second, in which the daemon would serve no group."""
    ben, crew = await devices.add("ben"), tmp_path / "crew"
    files = [FileEntry(f"{number:05}", 1, number.to_bytes(32)) for number in range(24_000)]
    await mal.publish("data", manifest := Manifest.of("folder", files))
    threads = []

    def record_thread(compressed: bytes, bytes_max: int) -> bytes:
        threads.append(threading.current_thread())
        return decompress(compressed, bytes_max)

    monkeypatch.setattr("peer.manifest_pages.decompress", record_thread)
    with disk_space(total_bytes=1 << 40, free_bytes=1 << 40):
        await download_automatically(devices, ben, crew, role)
        await until(lambda: any(download.has_begun for download in ben.internals.engine.downloads.active))
    assert threads.count(threading.current_thread()) < len(manifest.pages) // 10


async def test_the_pages_of_one_authors_manifests_do_not_pile_up(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sharing.memory_budget.memory_limit_bytes", lambda: 100 << 20)
    ben, page_count = await devices.add("ben"), 0
    for name in "abc":
        manifest = manifest_of([name + path for path in PATHS])
        assert len(manifest.pages) - 1 > PAGES_MAX
        page_count += len(manifest.pages) - 1
        await mal.publish(name, manifest, size_bytes=1, pieces=1)  # The false size ends each download.
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    await until(lambda: mal.sent_pages >= page_count)
    assert len(list(groupby(mal.page_requests))) == 3


async def test_a_slow_manifest_does_not_delay_its_authors_other_folders(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sharing.fetcher.TURN_SECONDS", 3600)
    ben, slow = await devices.add("ben"), manifest_of(PATHS)
    mal.trickled_manifests.add(slow.id)
    await mal.publish("slow", slow)
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    await until(lambda: mal.page_requests)
    await mal.publish("other", manifest_of(PATHS[:1100]))
    await until((tmp_path / "crew/other" / PATHS[0]).exists)


async def test_the_previous_manifest_counts_while_the_next_one_is_fetched(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sharing.memory_budget.AUTHOR_BYTES_MAX", 120 << 20)
    monkeypatch.setattr("peer.sharing.fetcher.TURN_SECONDS", 3600)
    ben, small = await devices.add("ben"), manifest_of([f"new{path}" for path in PATHS[:1100]])
    for name in "ab":
        await mal.publish(name, manifest_of(PATHS))
        await ben.sync.add(f"boats/{name}", tmp_path / name, mode="receive-only", include=[PATHS[-1]])
        await until((tmp_path / name / PATHS[-1]).exists)
    downloads = ben.internals.engine.downloads.active
    await until(lambda: not downloads)  # The plans of the first versions hold memory too.
    mal.trickled_manifests.add(small.id)
    for name in "ab":
        await mal.publish(name, small)
    await until(lambda: any("memory" in download.progress().message for download in downloads))
    await until(lambda: small.id in mal.page_requests)
    assert mal.page_requests.count(small.id) == 1

    running, waiting = sorted(downloads, key=lambda download: "memory" in download.progress().message)
    await ben.sync.remove(f"boats/{running.version.name}")
    await until(lambda: mal.page_requests.count(small.id) == 2)
    assert "memory" not in waiting.progress().message


async def test_a_small_device_stops_fetching_a_manifest_that_is_too_large_for_it(
    devices: Devices, mal: FakeSeeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sharing.memory_budget.memory_limit_bytes", lambda: 10_000)
    ben = await devices.add("ben")
    await mal.publish("data", manifest_of(PATHS))
    with pytest.raises(TrimaranError, match="memory of this device"):
        await get_one_file(ben, tmp_path / "got")
    assert mal.sent_pages == PAGES_MAX


async def test_rejected_manifests_are_freed_without_the_garbage_collector(
    devices: Devices, mal: FakeSeeder, tmp_path: Path
) -> None:
    invalid_page, *_ = cut_pages(["../outside", *PATHS[:2000]])
    *_, wide_page = cut_pages([f"{number}😀" + ("/" + "x" * 240) * 4 for number in range(60)])
    ben, count = await devices.add("ben"), 40
    for number in range(count):
        await mal.publish(f"s{number}", manifest_of(["a"]), sent=forge([invalid_page, wide_page]))
    gc.disable()
    tracemalloc.start()
    try:
        await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
        await ben.until_sync(lambda report: [row.code for row in report.skipped] == ["bad-manifest"] * count)
        decoded = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/peer/manifest*.py")])
    finally:
        tracemalloc.stop()
        gc.enable()
    assert sum(trace.size for trace in decoded.traces) < 1_000_000  # Each root takes about 240 kB.
