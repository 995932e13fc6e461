"""Range reads return the right bytes, fetch little else, and fail when the content or the permission is gone."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import aclosing
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.api.invite_links import InviteLink, new_secret
from peer.home.records import GroupKey
from peer.rpc.shares.range_reads import read_range
from peer.session.engine import Engine
from peer.storage.staging import Staging
from peer.strategy.bandwidth import RateLimiter
from state_machine.schema.names import ANY_KEY
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.trackers.in_memory import unreachable
from testkit.waiting import until
from trimaran.errors import DeniedError, NotFoundError, UnfinishedError
from trimaran.reports import Entry

MIB = 1 << 20


async def shared(
    device: Device, path: Path, data: bytes, *, name: str | None = None, replace: bool = False
) -> bytes:
    path.write_bytes(data)
    await device.share(path, name=name, replace=replace)
    return data


async def flush_cache(device: Device) -> None:
    """Wait for the queued disk writes of the read cache."""
    await asyncio.wrap_future(device.internals.engine.store.cache._writer.submit(lambda: None))


async def stat(device: Device, path: str = "hull.bin") -> Entry:
    return await device.files.stat(f"boats/{path}")


async def read(device: Device, entry: Entry, start: int = 0, end: int | None = None) -> bytes:
    async with asyncio.timeout(60):
        return await device.files.read_bytes(entry, start, end)


async def settled(device: Device) -> int:
    """Return the number of bytes downloaded for reads, once no read is pending."""
    engine = device.internals.engine
    await until(lambda: all(driver.scheduler.picker.is_complete for driver in engine.drivers))
    return engine.readings.received_bytes


def cached_bytes(device: Device) -> int:
    folder = device.internals.engine.store.cache.folder
    return sum(path.stat().st_size for path in folder.glob("*"))


# The peers use `random` while the Hypothesis thread draws examples.
@pytest.mark.filterwarnings("ignore:Do not use the `random` module")
async def test_random_reads_agree_with_the_files_while_a_seeder_dies_and_the_cache_is_tiny(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.storage.cache.CACHE_BYTES_MAX", MIB)
    monkeypatch.setattr("peer.storage.cache.MEMORY_BYTES_MAX", MIB)
    twice = os.urandom(MIB)
    contents = {
        "a": b"",
        "b": b"small",
        "c": os.urandom(3 * MIB),
        "d": twice + bytes(MIB) + twice,
        "e": b"e" * 70_000,
    }
    (source := tmp_path / "boat").mkdir()
    for name, data in contents.items():
        (source / name).write_bytes(data)
    ada, ben, cleo = await devices.add("ada"), await devices.add("ben"), await devices.add("cleo")
    await ada.share(source)
    await ben.get("boats/boat", tmp_path / "bens")
    entries = {name: await stat(cleo, f"boat/{name}") for name in contents}
    loop, places = asyncio.get_running_loop(), st.integers(0, 3 * MIB // 997).map(lambda step: step * 997)

    async def run(name: str, start: int, lengths: list[int]) -> None:
        for length in lengths:
            assert (
                await read(cleo, entries[name], start, start + length)
                == contents[name][start : start + length]
            )
            start += length

    async def at_once(runs: list[tuple[str, int, list[int]]]) -> None:
        await asyncio.gather(*(run(*item) for item in runs))

    @settings(max_examples=15, deadline=None, database=None)
    # This example runs first, and needs the seeders.
    @example([("c", MIB, [MIB, MIB]), ("d", 997, [2 * MIB])])
    @given(st.lists(st.tuples(st.sampled_from("cdeab"), places, st.lists(places, max_size=3)), max_size=4))
    def agrees(runs: list[tuple[str, int, list[int]]]) -> None:
        asyncio.run_coroutine_threadsafe(at_once(runs), loop).result()

    # Both seeders stall in the middle of a response. The first to stall is killed, and the other continues.
    stuck: asyncio.Queue[Device] = asyncio.Queue()
    has_died = asyncio.Event()

    async def next_block(seeder: Device, calls: Iterator[int], bytes_left: int) -> int:
        if not next(calls):
            return bytes_left // 2
        stuck.put_nowait(seeder)
        await has_died.wait()
        return bytes_left

    async def kill() -> None:
        server = (await stuck.get()).internals.engine.server
        assert len(server.uploads)
        monkeypatch.setattr(server.uploads, "wait_for_limit", Mock(side_effect=ConnectionResetError))
        server.uploads.stop()
        has_died.set()
        await server.stop()  # The seeder dies without announcing that it leaves.

    for name in "cde":  # The chunk lists are then cached, so all further responses are pieces.
        await run(name, 0, [1])
    await settled(cleo)
    for seeder in (ada, ben):
        monkeypatch.setattr(
            seeder.internals.engine.server.uploads, "wait_for_limit", partial(next_block, seeder, count())
        )
    killing = asyncio.create_task(kill())
    await asyncio.to_thread(agrees)
    await killing
    await settled(cleo)
    await flush_cache(cleo)
    assert cached_bytes(cleo) <= MIB


async def test_a_read_fetches_little_extra_and_its_cache_is_not_seeded(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben")
    data = await shared(ada, tmp_path / "hull.bin", os.urandom(12 * MIB))
    entry, engine = await stat(ben), ben.internals.engine
    assert await read(ben, entry, 5 * MIB, 6 * MIB) == data[5 * MIB : 6 * MIB]
    assert MIB <= (moved := await settled(ben)) <= 1.5 * MIB, "only the chunks at both ends are too long"
    assert await read(ben, entry, 6 * MIB, 6 * MIB + 1) == data[6 * MIB : 6 * MIB + 1]
    assert moved < await settled(ben) <= moved + MIB, "a reader in order gets a window"
    moved = await settled(ben)
    async with aclosing(read_range(ben.internals.host, entry, 0, len(data))) as video:
        await anext(video)
        assert await settled(ben) <= moved + MIB, "a reader that stalls stops the fetching"

    assert await read(ben, entry) == data
    assert await settled(ben) == len(data), "nothing came twice"
    assert not engine.agent.announcer.offered_count
    (swarm,) = engine.swarms
    assert await devices.request_manifest(ben, entry.manifest_id) is None
    assert not swarm.have
    assert not await ben.transfers.list() and not ben.internals.session.has_work()
    monkeypatch.setattr("peer.download.readings.IDLE_SECONDS", 0.0)
    await flush_cache(ben)
    engine.readings.tidy()
    await until(lambda: not list(engine.drivers))
    assert not list(engine.swarms)
    assert await read(ben, entry) == data
    assert await settled(ben) == len(data), "the cache outlives the reading"

    for segment in list(engine.store.cache.folder.glob("*"))[:3]:
        segment.write_bytes(bytes(segment.stat().st_size))
    assert await read(ben, entry) == data
    assert await settled(ben) > len(data), "what was damaged has come again"
    await ben.call(lambda client: client.account.logout())
    assert not engine.store.cache.folder.exists()


async def test_an_entry_keeps_its_version_until_that_is_removed(devices: Devices, tmp_path: Path) -> None:
    ada, ben, cleo = await devices.add("ada"), await devices.add("ben"), await devices.add("cleo")
    old = await shared(ada, tmp_path / "hull.bin", os.urandom(2 * MIB))
    entry = await stat(ada)
    assert await read(ben, entry, 0, 10) == old[:10]
    (tmp_path / "new").mkdir()
    await cleo.get("boats/hull.bin", tmp_path / "cleos")
    new = await shared(ada, tmp_path / "new/hull.bin", old[:MIB] + b"new" + old[MIB:], replace=True)
    assert await read(cleo, await stat(cleo)) == new
    assert await settled(cleo) < MIB, "the other chunks are in her copy of the old version"
    await ada.mv("boats/hull.bin", "keel.bin")
    await ben.until_cached("keel.bin")
    assert await read(ben, entry, 0, MIB) == old[:MIB]
    await ben.restart()
    assert await read(ben, entry) == old

    with pytest.raises(DeniedError):
        await read(ben, replace(entry, group_id=entry.group_id + 1))
    with pytest.raises(NotFoundError):
        await read(ben, replace(entry, manifest_id="ab" * 32))
    await flush_cache(ben)
    await ada.rm("boats/keel.bin")
    await until(
        lambda: (
            not list(ben.internals.engine.swarms)
            and not any(ben.internals.engine.store.cache.folder.glob("*"))
        )
    )
    await fails("withdrawn", read(ben, entry))


async def test_content_can_be_read_while_any_share_has_it(devices: Devices, tmp_path: Path) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben")
    data = await shared(ada, tmp_path / "a", os.urandom(2 * MIB))
    for name in ("b", "c"):
        await ada.share(tmp_path / "a", name=name)
    first, second, engine = await stat(ben, "a"), await stat(ben, "c"), ben.internals.engine
    view = engine.agent.views.get(GroupKey("boats", first.group_id))
    assert first.manifest_id == second.manifest_id
    assert await read(ben, first, 0, 1) == data[:1]
    async with aclosing(read_range(ben.internals.host, second, 0, len(data))) as blocks:
        begin = bytes(await anext(blocks))
        await ada.mv("boats/c", "d")
        await ada.rm("boats/a")
        await until(lambda: view.by_name("d") and not view.by_name("a"))
        assert begin + b"".join([block async for block in blocks]) == data
    await fails("withdrawn", read(ben, first))

    await shared(ada, tmp_path / "other", b"other", name="d", replace=True)
    await ada.restore("boats/d@1")
    await ada.rm("boats/d@1")
    await ada.rm("boats/b")
    await until(lambda: not view.by_name("b"))
    assert await read(ben, second) == data
    assert await settled(ben) == len(data), "the cache has stayed, because version 3 has that content too"
    await ada.rm("boats/d")
    await until(lambda: not list(engine.swarms))
    assert not engine.store.cache.has_group(GroupKey("boats", second.group_id))


async def test_cached_reads_are_evicted_and_are_reused_by_a_download(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.storage.chunk_index._UNUSED_SECONDS", -60)
    monkeypatch.setattr("peer.home.home.UNUSED_SECONDS", -60)
    ada, ben = await devices.add("ada"), await devices.add("ben", timings=fast(rescan_seconds=3600))
    for name in ("old", "daily", "seen"):
        await shared(ada, tmp_path / name, os.urandom(MIB))
    old, daily, engine = await stat(ben, "old"), await stat(ben, "daily"), ben.internals.engine
    seen = await stat(ben, "seen")
    for entry in (old, daily, seen):
        await read(ben, entry, 0, 1)

    def saved(engine: Engine) -> tuple[int, int]:
        lists = list(engine.database.read("SELECT id FROM lists", ()))
        return len(lists), len(list(engine.home.manifests.iterdir()))

    await ada.rm("boats/old")
    await until(lambda: len(list(engine.swarms)) == 2)
    await engine.cleaner.clean()
    assert saved(engine) == (2, 2)

    engine.home.manifest_file(seen.manifest_id).unlink()  # This is the state an hour after the last access.
    reused: list[int] = []
    reuse = Staging.reuse
    monkeypatch.setattr(Staging, "reuse", lambda self, _, *rest: reuse(self, reused.append, *rest))
    await ben.get("boats/seen", tmp_path / "bens")
    assert 0 < sum(reused) < MIB, "only what the cache has counts as read"
    assert engine.home.manifest_file(seen.manifest_id).exists()
    await ben.stop()  # An on-demand daemon exits before its first periodic cleanup.
    await ben.start()
    assert saved(ben.internals.engine) == (1, 1)


async def test_a_read_respects_the_download_limit_and_times_out_on_a_trickle(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben", timings=fast(give_up_seconds=3))
    data = await shared(ada, tmp_path / "hull.bin", os.urandom(2 * MIB))
    entry, engine = await stat(ben), ben.internals.engine
    taken: list[int] = []
    take = RateLimiter.take

    def note(limiter: RateLimiter, size_bytes: int, now: float) -> float:
        taken.append(size_bytes if limiter is engine.drivers.limiter else 0)
        return take(limiter, size_bytes, now)

    monkeypatch.setattr(RateLimiter, "take", note)
    engine.drivers.limiter.set_rate(4e6, asyncio.get_running_loop().time())
    assert await read(ben, entry, 0, MIB) == data[:MIB]
    assert sum(taken) >= await settled(ben) >= MIB, "each byte has waited for the limit"

    async def one_byte(_: int) -> int:
        await asyncio.sleep(0.05)
        return 1

    monkeypatch.setattr(ada.internals.engine.server.uploads, "wait_for_limit", one_byte)
    reading = asyncio.create_task(read(ben, entry, 2 * MIB - 1))
    await until(lambda: any(r.received_bytes for driver in engine.drivers for r in driver.scheduler.requests))
    with pytest.raises(UnfinishedError) as raised:
        await reading
    assert raised.value.code == "no-peers"


@pytest.mark.parametrize("has_key", [False, True])
async def test_a_revocation_ends_a_stream_of_cached_bytes(
    devices: Devices, tmp_path: Path, has_key: bool
) -> None:
    ada, key = (
        await devices.add("ada"),
        InviteLink("key", "boats", "https://unused:1", new_secret(), new_secret()),
    )
    await devices.trackers.access_key("boats", devices.owner_login, key.secret)
    ben = await (devices.sign_in(ANY_KEY, str(key)) if has_key else devices.add("ben"))
    data = await shared(ada, tmp_path / "hull.bin", os.urandom(2 * MIB))
    entry = await stat(ben)
    assert await read(ben, entry) == data
    async with aclosing(read_range(ben.internals.host, entry, 0, len(data))) as blocks:
        await anext(blocks)
        await flush_cache(ben)
        assert cached_bytes(ben) == len(data)
        path = "/v1/invites/key/ci?group=boats" if has_key else "/v1/groups/boats/members/ben"
        assert (await devices.trackers.call("DELETE", path, login=devices.owner_login)).status == 200
        await until(lambda: not any(ben.internals.engine.store.cache.folder.glob("*")))
        with pytest.raises(DeniedError):
            await anext(blocks)
    if has_key:  # A daemon exits when its key is revoked, so the next read starts a new one.
        await ben.stop()
    with pytest.raises(DeniedError):
        await (ben.call_stopped if has_key else ben.call)(lambda client: client.files.read_bytes(entry, 0, 1))


async def test_a_corrupt_seeder_is_dropped_and_the_read_fails_with_the_reason(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben", timings=fast(give_up_seconds=3))
    await shared(ada, tmp_path / "hull.bin", os.urandom(MIB))
    monkeypatch.setattr(
        ada.internals.engine.store, "read", lambda *_: []
    )  # She sends buffers that she has not filled.
    reading = asyncio.create_task(read(ben, await stat(ben)))
    await until(lambda: any(swarm.banned for swarm in ben.internals.engine.swarms))
    with pytest.raises(UnfinishedError, match="corrupt data") as raised:
        await reading
    assert raised.value.code == "no-peers"


async def test_a_read_has_priority_over_a_download_and_serves_local_bytes_without_peers(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.storage.cache.DISK_SHARE_MAX", 0.0)  # This simulates a full disk.
    ada, ben = await devices.add("ada"), await devices.add("ben")
    data = await shared(ada, tmp_path / "hull.bin", os.urandom(6 * MIB))
    entry, engine = await stat(ben), ben.internals.engine
    getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "bens", down_bytes_per_second=150_000))
    await until(lambda: any(driver.received_bytes for driver in engine.drivers))
    assert await read(ben, entry) == data
    assert engine.readings.received_bytes < len(data), "what the download had was not fetched again"
    await ben.transfers.pause("boats/hull.bin")
    with pytest.raises(UnfinishedError):
        await getting
    await ada.stop()
    await ben.get("boats/hull.bin", tmp_path / "bens")  # This comes from the cache.
    assert (tmp_path / "bens/hull.bin").read_bytes() == data
    await ben.stop()
    await unreachable(devices.trackers)
    await ben.start()
    assert await read(ben, entry) == data
