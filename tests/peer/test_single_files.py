"""One file of a large share costs no more than its own pages, once the device has the manifest."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

from peer import manifest_pages
from peer.manifest import FileEntry, LinkEntry, Manifest
from testkit.peers.cached import cached
from testkit.peers.devices import Devices
from testkit.peers.fake_seeder import fake_seeder
from trimaran.chunks import blake3_digest


async def test_get_and_cached_path_decode_only_the_pages_of_their_file(
    devices: Devices, tmp_path: Path
) -> None:
    paths = [f"{number:05}" for number in range(24_000)]  # They have more pages than stay decoded.
    files = [FileEntry(path, 0, blake3_digest(b"")) for path in (*paths, "00002.conflict-ana-2026-01-02")]
    manifest = Manifest.of("folder", [*files, LinkEntry("link", "12000")])
    ben = await devices.add("ben")
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish("data", manifest)
        await ben.get("boats/data/00001", tmp_path / "first")
        await cached(ben, "boats/data/00001")
        manifest_pages._entries_of.cache_clear()
        with patch.object(manifest_pages, "decompress", wraps=manifest_pages.decompress) as decode:
            await ben.get("boats/data/00002", tmp_path)
            await ben.get("boats/data/link", tmp_path)
            assert (await cached(ben, "boats/data/link")).is_file()
    assert {path.name for path in (tmp_path / "data").glob("[0-9l]*")} == {
        "00002",
        files[-1].path,
        "12000",
        "link",
    }
    assert decode.call_count <= 4
