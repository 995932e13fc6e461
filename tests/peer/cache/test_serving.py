"""A running daemon serves the cached versions that the trackers list, and nothing else in the cache."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Awaitable
from pathlib import Path

import pytest

from cluster.api import types as t
from peer.home.records import GroupKey
from testkit.files import read, write
from testkit.peers.cached import MIB, cached, overwrite, uploaded_bytes, use_cache
from testkit.peers.devices import Device, Devices, fast
from testkit.waiting import eventually, until
from trimaran.errors import UnfinishedError
from trimaran.reports import Progress
from trimaran.tasks import cancel_and_wait


def model(folder: Path, label: str = "1") -> Path:
    return write(folder / "model", weights=os.urandom(MIB), config=label)


async def stays_unavailable(call: Awaitable[Path]) -> None:
    with pytest.raises(UnfinishedError):
        await call


async def until_seeders(device: Device, count: int) -> None:
    await eventually(lambda: device.files.info("boats/model"), lambda info: info.seeders == count)


async def can_read(
    device: Device, version: t.FileView, source: Device, group: GroupKey | None = None
) -> bool:
    """Return whether a request in a group could reach any file of a version, under whatever manifest."""
    manifest = source.internals.engine.store.manifest(version.manifest_id)
    assert manifest is not None
    engine = device.internals.engine
    group = group or engine.agent.credentials.require_group("boats")
    return any((await asyncio.to_thread(engine.store.locations, group, manifest.files)).values())


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_server_gets_the_model_from_another_after_the_publisher_has_left(
    devices: Devices, tmp_path: Path, restarts: bool
) -> None:
    ana, one, two = await devices.add("ana"), await devices.add("one"), await devices.add("two")
    use_cache(tmp_path / "cache", one)
    await ana.share(source := model(tmp_path))
    await cached(one, "boats/model")
    await ana.stop()
    if restarts:
        await one.restart()
    assert read(await cached(two, "boats/model@1")) == read(source)


async def test_a_new_home_serves_and_updates_a_cache_that_another_has_filled(
    devices: Devices, tmp_path: Path
) -> None:
    ana, builder, server, late = [await devices.add(name) for name in ("ana", "builder", "server", "late")]
    use_cache(tmp_path / "cache", builder, server)
    await ana.share(source := write(tmp_path / "model", weights=(weights := os.urandom(8 * MIB))))
    first = await cached(builder, "boats/model@1")
    await builder.stop()
    await ana.stop()

    assert await cached(server, "boats/model@1") == first
    assert read(await cached(late, "boats/model@1")) == read(source)

    await late.stop()
    await ana.start()
    await ana.share(write(source, weights=weights + b"tuned"), replace=True)
    assert read(await cached(server, "boats/model")) == read(source)
    assert await uploaded_bytes(ana) < 2 * MIB


@pytest.mark.parametrize("end", ["withdrawal", "deletion", "withdrawal while offline"])
async def test_an_unlisted_version_is_not_served_but_its_files_stay(
    devices: Devices, tmp_path: Path, end: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(source := model(tmp_path, "secret"))
    (version,), content = await ana.log("boats/model"), read(source)
    directory = await cached(ben, "boats/model@1")
    assert await devices.request_manifest(ben, version.manifest_id) and await can_read(ben, version, ben)

    if "offline" in end:
        await ben.stop()
    await ana.share(model(tmp_path, "clean"), replace=True)
    await ana.rm("boats/model" if end == "deletion" else "boats/model@1")
    if "offline" in end:
        await ben.start()
    await devices.until_not_served(ben, version.manifest_id)

    assert not await can_read(ben, version, ben)
    assert read(directory) == content


async def test_publishing_a_withdrawn_version_again_gets_nothing_from_a_cache(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(give_up_seconds=3))
    secret = model(tmp_path / "first", "secret")
    await ana.share(shutil.copytree(secret, tmp_path / "model"))
    (version,) = await ana.log("boats/model")
    await cached(ben, "boats/model@1")
    await ana.share(model(tmp_path, "clean"), replace=True)
    await ana.rm("boats/model@1")
    await devices.until_not_served(ben, version.manifest_id)

    # Ben gets the new manifest, but not the content, as if its author knew only the hashes.
    await ana.share(write(tmp_path / "model", read(secret)), replace=True, allow_secrets=["*"])
    await ben.files.browse("boats/model@3")
    await ana.stop()
    await stays_unavailable(cached(ben, "boats/model@3"))
    assert not await can_read(ben, version, ben)


async def test_an_interrupted_download_of_a_withdrawn_version_completes_no_later_one(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(give_up_seconds=3))
    secret = {f"{number:03}": os.urandom(MIB // 16) for number in range(128)}
    await ana.share(source := write(tmp_path / "model", secret))
    await ben.limit(download=MIB)
    seen: list[Progress] = []
    loading = asyncio.create_task(cached(ben, "boats/model", on_progress=seen.append))
    await until(lambda: seen and seen[-1].done_bytes > 2 * MIB)
    await cancel_and_wait(loading)
    staged = {path.read_bytes() for path in ben.home.glob("version-cache/*/staging-*/*")}
    leaked = {name: content for name, content in secret.items() if content in staged}
    assert leaked

    for files in ({"clean": b"1"}, leaked):
        shutil.rmtree(source)
        await ana.share(write(source, files), replace=True, allow_mass_deletion=True, allow_secrets=["*"])
        if files is not leaked:
            await ana.rm("boats/model@1")
    await ben.files.browse("boats/model@3")
    await ana.stop()
    await stays_unavailable(cached(ben, "boats/model"))


async def test_a_removed_member_is_not_served(devices: Devices, tmp_path: Path) -> None:
    ana, server, eve = await devices.add("ana"), await devices.add("server"), await devices.add("eve")
    await ana.share(write(tmp_path / "model", weights=os.urandom(8 * MIB)))
    await cached(server, "boats/model")
    await ana.stop()
    await server.limit(upload=100_000)
    loading = asyncio.create_task(eve.get("boats/model", tmp_path / "eves"))
    uploads = server.internals.engine.server.uploads
    await until(lambda: len(uploads) > 0)
    await devices.trackers.call("DELETE", "/v1/groups/boats/members/eve", login=devices.owner_login)
    await until(lambda: len(uploads) == 0)
    await server.limit(upload=0)
    await asyncio.gather(loading, return_exceptions=True)
    assert not (tmp_path / "eves/model").exists()


async def test_a_shared_cache_leaks_nothing_to_another_group(devices: Devices, tmp_path: Path) -> None:
    ana, server = await devices.add("ana"), await devices.add("server", timings=fast(give_up_seconds=3))
    use_cache(tmp_path / "cache", ana, server)
    await ana.call(lambda client: client.groups.create("private"))
    secret = model(tmp_path / "private", "secret")
    await ana.share(secret, "private")
    await cached(ana, "private/model")
    (version,) = await ana.log("private/model")

    # An editor of the other group lists the same files, and never sends them.
    eve = await devices.add("eve")
    await eve.share(shutil.copytree(secret, tmp_path / "eves/model"))
    for device in (ana, server):
        await device.files.browse("boats/model")
    await eve.stop()
    await ana.restart(timings=fast(give_up_seconds=3))
    await cached(ana, "private/model")

    for device in (ana, server):  # Only the first is a member of both groups.
        await stays_unavailable(cached(device, "boats/model"))
        assert not await can_read(device, version, ana)
    private = ana.internals.engine.agent.credentials.require_group("private")
    assert not await can_read(server, version, ana, private)


@pytest.mark.parametrize("when", ["while running", "while stopped"])
async def test_an_evicted_version_is_no_longer_announced(devices: Devices, tmp_path: Path, when: str) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(rescan_seconds=0.2))
    await ana.share(model(tmp_path))
    await cached(ben, "boats/model")
    await until_seeders(ana, 2)
    if when == "while stopped":
        await ben.restart()  # The first daemon may not have saved its state yet.
        await until(lambda: ben.internals.engine.database.setting("version-caches"))
        await ben.stop()
    await ben.call(lambda client: client.cache.clear(in_use=True))
    if when == "while stopped":
        await ben.start()
        await ben.internals.engine.offers.flush()
    await until_seeders(ana, 1)


async def test_silent_damage_is_never_sent_and_is_repaired_by_the_next_hit(
    devices: Devices, tmp_path: Path
) -> None:
    ana, one = await devices.add("ana"), await devices.add("one")
    two = await devices.add("two", timings=fast(give_up_seconds=3))
    await ana.share(source := model(tmp_path))
    weights = await cached(one, "boats/model@1") / "weights"
    before = weights.stat()
    overwrite(weights, b"rot")
    os.utime(weights, ns=(before.st_atime_ns, before.st_mtime_ns))
    await ana.stop()
    await stays_unavailable(cached(two, "boats/model@1"))
    await ana.start()
    assert read(await cached(one, "boats/model@1")) == read(source)


async def test_a_file_that_was_unreadable_for_a_moment_is_served_again(
    devices: Devices, tmp_path: Path
) -> None:
    ana, one = await devices.add("ana"), await devices.add("one", timings=fast(rescan_seconds=0.2))
    two = await devices.add("two", timings=fast(give_up_seconds=2))
    await ana.share(model(tmp_path))
    directory = await cached(one, "boats/model@1")
    await ana.stop()
    directory.chmod(0o755)
    (directory / "weights").rename(directory / "away")
    await stays_unavailable(cached(two, "boats/model@1"))
    await until_seeders(two, 0)
    (directory / "away").rename(directory / "weights")
    await until_seeders(two, 1)
