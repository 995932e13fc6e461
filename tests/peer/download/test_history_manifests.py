"""A history has every version that an online device offers, and each page is fetched once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from aiohttp import web

from peer.manifest import FileEntry, Manifest
from peer.sharing.fetch_batch import FAILURES_MAX
from peer.sharing.fetcher import BATCH_FETCHES_MAX
from testkit.peers.devices import Devices
from testkit.peers.fake_seeder import FakeSeeder, fake_seeder
from testkit.waiting import HANG_SECONDS, until
from trimaran.chunks import blake3_digest

SHARE = "boats/data"
PATHS = [f"{number:05}" for number in range(3000)]


@pytest.fixture
async def mal(devices: Devices) -> AsyncIterator[FakeSeeder]:
    async with fake_seeder(devices, "mal") as seeder:
        yield seeder


def manifest_of(paths: list[str]) -> Manifest:
    return Manifest.of("folder", [FileEntry(path, 0, blake3_digest(b"")) for path in paths])


async def test_each_page_of_a_history_is_fetched_once(devices: Devices, mal: FakeSeeder) -> None:
    ben, manifests = await devices.add("ben"), [manifest_of(PATHS)]
    for path in PATHS[::140]:
        manifests.append(manifests[-1].edited({path: None}, ()))
    for manifest in manifests[:-1]:
        await mal.publish("data", manifest)
    assert not (await ben.history(SHARE)).warnings
    await mal.publish("data", manifests[-1])
    assert not (await ben.history(SHARE)).warnings
    assert mal.sent_pages == len({page.hash for manifest in manifests for page in manifest.pages[:-1]})


async def test_browsing_reuses_the_pages_of_listed_versions_only(devices: Devices, mal: FakeSeeder) -> None:
    ben = await devices.add("ben")
    await devices.promote("ben")

    async def pages_sent_for(manifest: Manifest) -> int:
        await mal.publish("data", manifest)
        head, mal.sent_pages = (await ben.log(SHARE))[-1], 0
        views = ben.internals.engine.agent.views
        view = views.by_name("boats")
        if view is not None and head.share_id in view.tracked:
            await until(lambda: any(one.version == head.version for one in view.history(head.share_id) or ()))
        await ben.file_paths(SHARE)
        return mal.sent_pages

    first = manifest_of(PATHS)
    await pages_sent_for(manifest_of(PATHS[:1]))
    assert await pages_sent_for(first) == len(first.pages) - 1
    assert await pages_sent_for(manifest_of(PATHS[1:])) == 1
    await pages_sent_for(manifest_of(PATHS[:2]))
    await ben.rm(f"{SHARE}@2")
    await ben.rm(f"{SHARE}@3")
    assert await pages_sent_for(manifest_of([*PATHS, "bait"])) == len(first.pages) - 1


async def test_versions_are_fetched_together_with_progress(
    devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer, barrier = FakeSeeder.answer, asyncio.Barrier(BATCH_FETCHES_MAX)
    has_met = False

    async def answer_together(seeder: FakeSeeder, request: web.Request) -> web.StreamResponse:
        nonlocal has_met
        if not has_met:
            await asyncio.wait_for(barrier.wait(), HANG_SECONDS)
            has_met = True
        return await answer(seeder, request)

    monkeypatch.setattr(FakeSeeder, "answer", answer_together)
    monkeypatch.setattr("peer.download.history_manifests.NOTE_SECONDS", 0)
    ben, notes = await devices.add("ben"), list[str]()
    async with fake_seeder(devices, "mal") as mal:
        for count in range(1, 11):
            await mal.publish("data", manifest_of(PATHS[:count]))
        assert not (await ben.history(SHARE, on_note=notes.append)).warnings
    assert notes[-1] == "Fetching the file lists: 10 of 10 versions."


async def test_a_silent_device_is_waited_for_once_and_hides_no_other_version(
    devices: Devices, mal: FakeSeeder, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: set[str] = set()

    async def hang_up(_: FakeSeeder, request: web.Request) -> web.StreamResponse:
        asked.add(request.match_info["manifest_id"])
        assert request.transport is not None
        request.transport.abort()
        return web.Response()

    ben = await devices.add("ben")
    for count in range(1, 4):
        await mal.publish("data", manifest_of(PATHS[:count]))
    monkeypatch.setattr(FakeSeeder, "answer", hang_up)
    async with fake_seeder(devices, "mute") as mute:
        await devices.promote("mute")
        for count in range(4, 24):
            await mute.publish("data", manifest_of(PATHS[:count]))
        history = await ben.history(SHARE)
    assert history.warnings == ["The changes in 20 versions are unknown, because no device has sent them."]
    assert len(mal.sent_manifests) == 3 and 0 < len(asked) <= BATCH_FETCHES_MAX


async def test_a_device_that_rejects_every_version_is_given_up(
    devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: set[str] = set()

    async def reject(_: FakeSeeder, request: web.Request) -> web.StreamResponse:
        asked.add(request.match_info["manifest_id"])
        return web.Response(status=403)

    monkeypatch.setattr(FakeSeeder, "answer", reject)
    ben = await devices.add("ben")
    async with fake_seeder(devices, "mal") as mal:
        for count in range(1, 41):
            await mal.publish("data", manifest_of(PATHS[:count]))
        assert (await ben.history(SHARE)).warnings
    assert len(asked) <= FAILURES_MAX + BATCH_FETCHES_MAX
