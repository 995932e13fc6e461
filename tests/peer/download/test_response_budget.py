"""A member cannot make a peer allocate memory without limit by declaring long responses."""

from __future__ import annotations

import asyncio
import os
import tracemalloc
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest
from aiohttp import web

from peer.compression import compress
from peer.manifest import FORMAT, FileEntry, Manifest
from peer.manifest_pages import PAGE_BYTES_MAX
from peer.swarm.messages import PAGES_MAX
from testkit.files import write
from testkit.peers.devices import Devices
from testkit.peers.fake_seeder import FakeSeeder, fake_seeder
from testkit.peers.manifests import Forged, Shared
from testkit.waiting import until
from trimaran.chunks import blake3_digest
from trimaran.tasks import cancel_and_wait

SHARES = 7
BUDGET_BYTES = 100 << 20


async def publish_missing_pages(mal: FakeSeeder, name: str) -> None:
    page_hashes = [os.urandom(32) for _ in range(PAGES_MAX)]
    root = msgspec.msgpack.encode([FORMAT, "folder", page_hashes, [[], [], []], []])
    forged = Forged(blake3_digest(root).hex(), compress(root), [])
    await mal.publish(name, Shared({"a": b"x"}).manifest, sent=forged)


async def publish_large_pieces(mal: FakeSeeder, name: str) -> None:
    """A huge file raises the piece size, even if the download leaves that file out."""
    files = [FileEntry("huge", 4 << 40, os.urandom(32)), FileEntry("small", 10, os.urandom(32))]
    await mal.publish(name, Manifest.of("folder", files))


@pytest.mark.long
@pytest.mark.parametrize("publish", [publish_missing_pages, publish_large_pieces])
async def test_responses_that_never_arrive_take_bounded_memory(
    devices: Devices,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    publish: Callable[[FakeSeeder, str], Awaitable[None]],
) -> None:
    respond_honestly, started = FakeSeeder.answer, set()

    async def withhold_body(seeder: FakeSeeder, request: web.Request) -> web.StreamResponse:
        resource, _, piece = request.match_info["resource"].partition("/")
        if resource == "link":  # A rejected swarm connection would end the piece requests.
            await asyncio.Event().wait()
        if resource == "next":
            return web.Response(status=204)
        if resource not in ("pages", "pieces"):
            return await respond_honestly(seeder, request)
        response = web.StreamResponse(headers={"Content-Length": str(PAGES_MAX * PAGE_BYTES_MAX)})
        response.headers["Trimaran-Piece"] = piece or "0"
        await response.prepare(request)
        await response.write(b"x")
        started.add(request.match_info["manifest_id"])
        await asyncio.Event().wait()
        return response

    monkeypatch.setattr(FakeSeeder, "answer", withhold_body)
    monkeypatch.setattr("peer.swarm.response_budget.USER_BYTES_MAX", BUDGET_BYTES)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path, notes="honest") / "notes")
    async with fake_seeder(devices, "mal") as mal:
        for number in range(SHARES):
            await publish(mal, f"bait{number}")
        tracemalloc.start()
        gets = [
            asyncio.create_task(ben.get(f"boats/bait{number}", tmp_path / "out", include=("small",)))
            for number in range(SHARES)
        ]
        try:
            await until(lambda: len(started) == SHARES)
            await ben.get("boats/notes", tmp_path / "out")
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
            await cancel_and_wait(*gets)
    assert peak_bytes < 1.5 * BUDGET_BYTES
