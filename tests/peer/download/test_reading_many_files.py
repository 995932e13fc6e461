"""Many small files cost few requests to peers, and a pinned version costs none to the trackers."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Callable
from operator import methodcaller
from pathlib import Path
from typing import Any

import fsspec
import pytest

from peer.home.records import GroupKey
from peer.swarm.client import PeerRequest
from peer.swarm.dialer import Endpoint
from peer.tracker.agent import TrackerAgent
from testkit.peers.devices import Device, Devices, fails
from testkit.peers.manifests import read_content, write_content
from testkit.waiting import until
from trimaran.chunks import blake3_digest

CHUNKS = {f"c/{number}": os.urandom(70_000 if number % 10 == 9 else 2000) for number in range(100)}


def count_requests(device: Device, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count a device's requests to peers by resource, and its lookups of versions as "lookup"."""
    engine, counts = device.internals.engine, Counter[str]()
    request, show_file = engine.peer_client.request, engine.agent.client.show_file

    async def counted_request(endpoint: Endpoint, sent: PeerRequest) -> Any:
        counts["pieces" if "/pieces/" in sent.path else sent.path.rpartition("/")[2]] += 1
        return await request(endpoint, sent)

    async def counted_lookup(*arguments: Any, **options: Any) -> Any:
        counts["lookup"] += 1
        return await show_file(*arguments, **options)

    monkeypatch.setattr(engine.peer_client, "request", counted_request)
    monkeypatch.setattr(engine.agent.client, "show_file", counted_lookup)
    # A busy machine must not look like a silent tracker.
    monkeypatch.setattr("peer.tracker.agent.SILENCE_SECONDS_MAX", 600.0)
    return counts


async def readers(devices: Devices, tmp_path: Path) -> tuple[Device, Device]:
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(write_content(tmp_path / "array", CHUNKS))
    agent = ben.internals.engine.agent
    await agent.ensure_token("boats")
    await ben.until_cached("array")
    await until(lambda: (view := agent.views.by_name("boats")) and view.is_loaded and agent.has_current_views)
    return ada, ben


async def settled(device: Device) -> int:
    """Return the number of bytes downloaded for reads, once no request is pending."""
    engine = device.internals.engine
    await until(lambda: all(driver.scheduler.picker.is_complete for driver in engine.drivers))
    return engine.readings.received_bytes


async def with_fs[T](device: Device, work: Callable[[Any], T]) -> T:
    return await asyncio.to_thread(work, fsspec.filesystem("trimaran", home=device.home))


@pytest.mark.parametrize("method", ["cat", "cat_ranges", "get", "one by one"])
async def test_many_files_take_few_requests(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    _, ben = await readers(devices, tmp_path)
    counts, paths = count_requests(ben, monkeypatch), [f"boats/array/{name}" for name in CHUNKS]
    contents = list(CHUNKS.values())
    if method == "cat":
        assert await with_fs(ben, lambda fs: fs.cat(paths)) == dict(zip(paths, contents, strict=True))
    elif method == "cat_ranges":
        assert await with_fs(ben, lambda fs: fs.cat_ranges(paths, 5, -5)) == [data[5:-5] for data in contents]
    elif method == "get":
        await with_fs(ben, lambda fs: fs.get("boats/array", tmp_path / "copy", recursive=True))
        assert read_content(tmp_path / "copy") == CHUNKS
    else:
        pinned = [f"boats/array@1/{name}" for name in CHUNKS]
        assert await with_fs(ben, lambda fs: [fs.open(path).read() for path in pinned]) == contents
    assert counts["lookup"] == (method != "one by one")
    assert counts["manifest"] == 1
    assert counts["pieces"] + counts["lists"] <= 50
    assert await settled(ben) == sum(map(len, contents))


async def test_only_the_named_files_are_fetched(devices: Devices, tmp_path: Path) -> None:
    _, ben = await readers(devices, tmp_path)
    await with_fs(ben, lambda fs: fs.cat_file("boats/array/c/50"))
    await with_fs(ben, lambda fs: fs.cat([f"boats/array/c/{number}" for number in range(9)]))
    assert await settled(ben) == 10 * 2000


async def test_a_prefetched_file_that_no_peer_has_fails_no_other_read(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada, ben = await readers(devices, tmp_path)
    store = ada.internals.engine.store
    read = store.read

    def lack_one(places: Any, chunks: Any, *rest: Any) -> Any:
        return chunks if chunks[0].digest == blake3_digest(CHUNKS["c/5"]) else read(places, chunks, *rest)

    monkeypatch.setattr(store, "read", lack_one)
    for name in [name for name in CHUNKS if name != "c/5"]:
        assert await ben.files.read_bytes(await ben.files.stat(f"boats/array@1/{name}")) == CHUNKS[name]
    assert not any(driver.has_met_changed_file for driver in ben.internals.engine.drivers)


async def test_only_a_name_or_a_tag_is_looked_up_each_time(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada, ben = await readers(devices, tmp_path)
    first = await ben.files.stat("boats/array")
    await ada.call(lambda client: client.tag("boats/array", "stable"))
    await ada.share(write_content(tmp_path / "new", CHUNKS | {"c/0": b"new"}), name="array", replace=True)
    assert (await ben.files.stat("boats/array/c/0")).version == 2
    view = ben.internals.engine.agent.views.get(GroupKey("boats", first.group_id))
    await until(lambda: view.shares[first.file_id].version == 2)
    await ben.files.stat("boats/array@1")
    await until(lambda: view.history(first.file_id))
    counts = count_requests(ben, monkeypatch)
    for pin, lookups in (("@1", 0), (f"@{first.manifest_id}", 0), ("@stable", 1)):
        counts.clear()
        assert (await ben.files.stat(f"boats/array{pin}/c/1")).version == 1
        assert counts["lookup"] == lookups
    await ada.call(lambda client: client.untag("boats/array", "stable"))
    await ada.rm("boats/array@1")
    await until(lambda: len(view.history(first.file_id) or ()) == 1)
    for pin in ("@1", f"@{first.manifest_id}"):
        await fails("not-found", ben.files.stat(f"boats/array{pin}/c/1"))


@pytest.mark.parametrize("who", ["this device", "another device"])
async def test_a_removal_counts_without_its_event(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, who: str
) -> None:
    ada, ben = await readers(devices, tmp_path)
    reader = ada if who == "this device" else ben
    await reader.files.stat("boats/array@1")
    monkeypatch.setattr(reader.internals.engine.agent.views, "apply_change", lambda *_: None)
    if reader is ben:  # The watch has fallen silent.
        monkeypatch.setattr(TrackerAgent, "has_current_views", False)
    await ada.rm("boats/array")
    await fails("not-found", reader.files.stat("boats/array@1/c/1"))


async def test_a_purged_file_does_not_look_missing(devices: Devices, tmp_path: Path) -> None:
    ada = await devices.add("ada")
    await ada.share(write_content(tmp_path / "array", {"c/0": b"kept", "c/1": b"secret", "d/0": b"other"}))
    await ada.purge("boats/array/c/1")
    root = "boats/array@1"
    for method, path in (("cat_file", "c/1"), ("open", "c/1"), ("exists", "c/1"), ("ls", "c"), ("find", "")):
        await fails("withdrawn", with_fs(ada, methodcaller(method, f"{root}/{path}")))
    assert await with_fs(ada, lambda fs: fs.cat([f"{root}/c/0", f"{root}/c/2"], on_error="omit")) == {
        f"{root}/c/0": b"kept"
    }
    assert await with_fs(ada, lambda fs: fs.find(f"{root}/d")) == [f"{root}/d/0"]
    assert (await ada.get(root, tmp_path / "out")).withdrawn_files == 1
