"""A small manifest cannot make a peer use unbounded memory, and large legitimate shares are accepted."""

from __future__ import annotations

import gc
import tracemalloc
from pathlib import Path

import pytest

from peer.home.home import Home
from peer.manifest import FILES_MAX, MIB, FileEntry, FolderEntry, LinkEntry, Manifest, ManifestError, Root
from peer.manifest_folder import page_name
from peer.paths import iter_with_ancestors, with_ancestors
from testkit.peers.devices import Devices, fails
from testkit.peers.fake_seeder import fake_seeder
from testkit.peers.manifests import Forged, cut_pages, decode_manifest, forge
from trimaran.chunks import blake3_digest

# One character outside the Basic Multilingual Plane makes Python use four bytes for each character of a string.
WIDE_NAME = "\N{ROCKET}" + "x" * 240


def manifest_with_implied_directories() -> Forged:
    """Return a manifest of 6 kB whose paths take 750 MB."""
    top = "/".join([WIDE_NAME, "x" * 250, "x" * 250, "x" * 140])
    directories = [f"{top}/{number:04}" + "/a" * 59 for number in range(3150)]
    return forge(cut_pages(directories))


def test_a_manifest_that_expands_too_far_is_rejected_in_bounded_memory() -> None:
    forged = manifest_with_implied_directories()
    tracemalloc.start()
    try:
        with pytest.raises(ManifestError):
            decode_manifest(*forged)
        assert tracemalloc.get_traced_memory()[1] < 40 * MIB
    finally:
        tracemalloc.stop()


def test_such_a_manifest_is_not_loaded_from_the_home_after_a_restart(tmp_path: Path) -> None:
    forged = manifest_with_implied_directories()
    home = Home(tmp_path)
    home.manifest_file(forged.id).write_bytes(forged.root)
    for page_hash, page in zip(Root.decode(forged.root, forged.id).page_hashes, forged.pages, strict=True):
        home.manifest_file(page_name(page_hash)).write_bytes(page)
    assert home.load_manifest(forged.id) is None


def test_each_implied_directory_is_counted_once() -> None:
    paths = ["a/b/c", "a-b/c", "a/b.txt", "z", "a/b/d/e", "a/bb/c", "a.b", "a/b-c/d"]
    assert sorted(iter_with_ancestors(paths)) == sorted(with_ancestors(paths))


def test_link_targets_count_toward_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.manifest.EXPANDED_BYTES_MAX", 3 * MIB)
    Manifest.of("folder", [LinkEntry(str(number), "short") for number in range(1000)])
    target = "/".join([WIDE_NAME] * 4)
    with pytest.raises(ManifestError):
        Manifest.of("folder", [LinkEntry(str(number), target) for number in range(1000)])


@pytest.mark.long
def test_a_node_modules_tree_is_accepted() -> None:
    package = (
        "node_modules/.pnpm/@scope+package-{0:05}@1.2.3_typescript@5.4.5/node_modules/@scope/package-{0:05}"
    )
    files = [
        FileEntry(
            f"{package.format(number // 25)}/dist/esm/part-{number % 5}/module-{number}.d.ts",
            0,
            blake3_digest(b""),
        )
        for number in range(200_000)
    ]
    assert len(Manifest.of("folder", files).files) == 200_000


@pytest.mark.long
def test_a_million_files_are_accepted_and_one_more_is_not() -> None:
    paths = (
        f"datasets/images/training/class-{number // 1000:04}/image-{number:07}.jpeg"
        for number in range(FILES_MAX)
    )
    manifest = Manifest.of(
        "folder", (FileEntry(path, 100_000, blake3_digest(path.encode())) for path in paths)
    )
    assert len(manifest.files) == 1_000_000
    with pytest.raises(ManifestError, match="more than 1000000 files"):
        manifest.edited({"more": FolderEntry("more")}, busy=())


async def test_the_share_name_counts_because_it_is_part_of_every_planned_path(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.manifest.EXPANDED_BYTES_MAX", 13 * MIB)
    ben = await devices.add("ben")
    directories = [f"{'x' * 250}/{number:04}" + "/a" * 59 for number in range(150)]
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish(
            WIDE_NAME, Manifest.of("folder", [FileEntry("f", 1, bytes(32)), *map(FolderEntry, directories)])
        )
        await fails("bad-manifest", ben.get(f"boats/{WIDE_NAME}", tmp_path / "got", include=["nothing"]))


async def test_a_folder_that_receivers_would_reject_cannot_be_shared(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.manifest.EXPANDED_BYTES_MAX", 10_000)
    (tmp_path / "tree" / "/".join("a" * 20)).mkdir(parents=True)
    ana = await devices.add("ana")
    await fails("not-shareable", ana.share(tmp_path / "tree", name=WIDE_NAME))
    await ana.share(tmp_path / "tree")


async def test_rejected_manifests_are_freed_without_waiting_for_the_garbage_collector(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The collector counts objects and not bytes, so a daemon could pile up a gigabyte before it runs."""
    ben = await devices.add("ben")
    directories = [f"{'/'.join([WIDE_NAME] * 4)}/{number:04}" for number in range(1000)]  # 5 MB when decoded
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish(
            "bait", Manifest.of("folder", [FileEntry("f", 1, bytes(32)), *map(FolderEntry, directories)])
        )
        monkeypatch.setattr("peer.manifest.EXPANDED_BYTES_MAX", MIB)
        gc.disable()
        tracemalloc.start()
        try:
            for _ in range(5):
                await fails("bad-manifest", ben.get("boats/bait", tmp_path / "got"))
            assert tracemalloc.get_traced_memory()[0] < 10 * MIB
        finally:
            tracemalloc.stop()
            gc.enable()
