"""Browsing a version without downloading it: `files.stat` and `files.browse`."""

from __future__ import annotations

import asyncio
import os
import threading
import tracemalloc
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.listing import Folder, Item, Listings, Order, Tree
from peer.manifest import FileEntry, FolderEntry, LinkEntry, Manifest
from peer.paths import with_ancestors
from peer.rpc.shares import browse
from peer.sharing import fetcher
from peer.web import browsing
from testkit.peers.devices import Devices, fails, fast
from testkit.peers.manifests import write_content
from testkit.trackers.in_memory import unreachable
from testkit.waiting import until
from trimaran.chunks import blake3_digest
from trimaran.errors import TrimaranError


def file(path: str, size_bytes: int = 1, mtime_ns: int = 0) -> FileEntry:
    return FileEntry(path, size_bytes, blake3_digest(b"x" * size_bytes), False, mtime_ns)


def paths(manifest: Manifest, order: Order, search: str = "") -> list[str]:
    return list(map(Tree(manifest).path, Listings().find(manifest, order, search)))


def item_at(manifest: Manifest, path: str) -> Item | None:
    return None if (row := Tree(manifest).row_at(path)) < 0 else Tree(manifest).item(row)


# "." and "0" are the neighbours of "/" in the order of a manifest.
PATHS = st.lists(st.sampled_from(["a", "a.", "a0", "b"]), min_size=1, max_size=3).map("/".join)


@given(st.dictionaries(PATHS, st.sampled_from(["link", "empty", 1, 2, (1 << 63) - 1]), max_size=12), PATHS)
def test_bisection_agrees_with_a_linear_scan(drawn: dict[str, Any], other: str) -> None:
    leaves = {
        path: kind for path, kind in drawn.items() if not any(other.startswith(f"{path}/") for other in drawn)
    }
    files = [file(path, len(path), kind) for path, kind in leaves.items() if isinstance(kind, int)]
    links = [LinkEntry(path, "x") for path, kind in leaves.items() if kind == "link"]
    manifest = Manifest.of(
        "folder", [*files, *map(FolderEntry, [path for path in leaves if leaves[path] == "empty"]), *links]
    )
    every = with_ancestors(leaves)
    assert (item_at(manifest, other) is not None) == (other in every)
    for leaf in (*files, *links):
        assert item_at(manifest, leaf.path) == leaf
    for folder in ("", *(path for path in every if leaves.get(path, "empty") == "empty")):
        below = {path for path in every if not folder or path.startswith(f"{folder}/")}
        its = [file for file in files if file.path in below]
        newest_ns = max((file.mtime_ns for file in its), default=None)
        assert item_at(manifest, folder) == Folder(folder, sum(file.size_bytes for file in its), newest_ns)
        assert sorted(paths(manifest, Order(folder, True, "modified", True))) == sorted(below)
        within = sorted(path for path in below if path.rpartition("/")[0] == folder)
        assert sorted(paths(manifest, Order(folder, False, "size", False))) == within


def test_names_are_sorted_and_searched_in_natural_order() -> None:
    nfd = "Cafe\u0301"
    manifest = Manifest.of("folder", [file("img_10", 2), file("IMG_2", 2), file("img_003"), file(f"z/{nfd}")])
    assert paths(manifest, Order("", False, "name", False)) == ["z", "IMG_2", "img_003", "img_10"]
    assert paths(manifest, Order("", False, "name", True)) == ["z", "img_10", "img_003", "IMG_2"]
    assert paths(manifest, Order("", False, "size", True)) == ["z", "IMG_2", "img_10", "img_003"]
    assert paths(manifest, Order("", True, "name", False), "F\u00c9") == [f"z/{nfd}"]
    assert paths(manifest, Order("", True, "name", False), "z") == ["z"]


def test_a_folder_is_sorted_once_for_all_its_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    listings, manifest = Listings(), Manifest.of("folder", [file("a"), file("b")])
    order = Order("", False, "size", True)
    rows = listings.find(manifest, order, "")
    assert listings.find(manifest, order, "") is rows
    monkeypatch.setattr("peer.listing.LISTING_CACHE_BYTES_MAX", 0)
    listings = Listings()
    rows = listings.find(manifest, order, "")
    listings.find(manifest, order, "a")
    assert listings.find(manifest, order, "") is not rows


def test_long_paths_are_not_stored_for_each_ancestor_folder() -> None:
    top = "/".join(["\N{GRINNING FACE}" + "1a" * 110] * 4)
    manifest = Manifest.of("folder", [file(f"{top}/{n}{'/1' * 58}/f") for n in range(10)])
    tracemalloc.start()
    try:
        assert len(Listings().find(manifest, Order("", True, "modified", False), "f")) == 10
        assert tracemalloc.get_traced_memory()[1] < 300_000  # The folders' paths take 2 MB.
    finally:
        tracemalloc.stop()


async def test_a_member_browses_a_version_and_needs_its_seeder_only_once(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    photos = write_content(tmp_path / "photos", {"day/a": b"12", "day/b": b"3", "hollow": None, "to": "day"})
    os.utime(photos / "day/b", (4e9, 4e9))
    ada, ben = await devices.add("ada"), await devices.add("ben", timings=fast(give_up_seconds=2.0))
    await ada.share(photos, "boats")
    await ada.share(photos / "day/a", "boats", name="unseen")
    day = await ben.files.stat("boats/photos/day/")
    assert (day.shared, day.size_bytes, day.modified_at[:4]) == ("boats/photos@1/day", 3, "2096")
    await ada.stop()

    found = await ben.files.browse("boats/photos@1", offset=1, limit=5)
    assert [(entry.path, entry.kind, entry.target) for entry in found.entries] == [
        ("hollow", "folder", ""),
        ("to", "link", "day"),
    ]
    assert found.total == 3
    await fails("no-such-path", ben.files.stat("boats/photos/day/a/b"))
    await fails("not-a-folder", ben.files.browse("boats/photos/day/a"))
    await fails("usage", ben.files.browse("boats/photos", offset=-1))
    monkeypatch.setattr(browse, "ENTRIES_MAX", 2)
    await fails("too-many-entries", ben.files.browse("boats/photos"))
    await fails("no-peers", ben.files.stat("boats/unseen"))

    await ben.until_cached("photos")
    await unreachable(devices.trackers)
    await ben.until_offline()
    assert (await ben.files.browse(day.shared)).total == 2
    assert (await ben.files.stat("boats/photos@1/day")).shared == day.shared


async def test_the_web_ui_waits_neither_for_a_slow_peer_nor_for_another_share(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben")
    for name in ("slow", "other", "unseen"):
        await ada.share(write_content(tmp_path / name, {name: b"1"}), "boats")
    client, is_sent, asked = ben.internals.engine.peer_client, asyncio.Event(), []
    request = client.request

    async def trickle(*arguments: Any) -> Any:
        asked.append(arguments)
        await is_sent.wait()
        return await request(*arguments)

    async def on_page(name: str) -> str:
        try:
            await browsing.list_shared(ben.internals.host, f"boats/{name}")
        except TrimaranError as error:
            return error.code
        return "listed"

    async def in_the_end(name: str) -> str:
        while (answer := await on_page(name)) == "still-fetching":
            pass
        return answer

    monkeypatch.setattr(client, "request", trickle)
    monkeypatch.setattr(browsing, "WAIT_SECONDS_MAX", 0.01)
    monkeypatch.setattr("peer.download.manifest_fetches.PATIENCE_SECONDS", 0)
    monkeypatch.setattr(fetcher, "TURN_SECONDS", 0.02)
    while len(asked) < 2:  # The first round was too short.
        assert await on_page("slow") == "still-fetching"
    await fails("still-fetching", browsing.diff(ben.internals.host, "boats/slow@1"))
    is_sent.set()
    assert await in_the_end("slow") == "listed"

    find, has_begun, may_end = Listings.find, threading.Event(), threading.Event()

    def find_slowly(self: Listings, manifest: Manifest, *more: Any) -> Any:
        if manifest.find("slow"):
            has_begun.set()
            may_end.wait()
        return find(self, manifest, *more)

    monkeypatch.setattr(Listings, "find", find_slowly)
    held = asyncio.gather(*(ben.files.browse("boats/slow") for _ in range(6)))
    try:
        await until(has_begun.is_set)
        assert (await ben.files.browse("boats/other")).total == 1
    finally:
        may_end.set()
        await held
    monkeypatch.setattr(fetcher, "TURN_SECONDS", 3.0)
    await ada.stop()
    assert await in_the_end("unseen") == "no-peers"
