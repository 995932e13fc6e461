"""`cached_path` returns an immutable directory for each version, within a budget."""

from __future__ import annotations

import asyncio
import os
import warnings
from pathlib import Path

import pytest

import trimaran
from testkit.files import read, write
from testkit.peers.cached import MIB, backdate, cached, cached_numbers, uploaded_bytes
from testkit.peers.devices import Devices, fails, fast
from testkit.trackers.in_memory import unreachable
from testkit.waiting import until
from trimaran.reports import Progress
from trimaran.version_cache import VersionCache


async def test_versions_are_separate_and_share_what_is_unchanged(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    weights = os.urandom(8 * MIB)
    model = write(tmp_path / "model", {"weights": weights, "vocab": "abc", "bin/run": "abc", "empty": ""})
    (model / "bin/run").chmod(0o755)
    (model / "latest").symlink_to("weights")
    (model / "logs").mkdir()
    await ana.share(model)
    (first,) = set(await asyncio.gather(*(cached(ben, "boats/model") for _ in range(4))))
    assert read(first) == read(model) and (first / "logs").is_dir()
    assert await uploaded_bytes(ana) < 9 * MIB
    modes = [(first / path).stat().st_mode & 0o777 for path in (".", "bin", "bin/run", "vocab")]
    assert first.parents[1].stat().st_mode & 0o077 == 0
    assert modes == [0o555, 0o555, 0o555, 0o444]

    await ben.restart()
    await ana.share(write(model, weights=weights + b"tuned"), replace=True)
    second = await cached(ben, "trimaran://boats/model")
    assert read(second) == read(model) and (first / "weights").read_bytes() == weights
    assert {
        path.lstat().st_nlink for root in (first, second) for path in root.rglob("*") if path.is_file()
    } == {1}
    assert 0 < await uploaded_bytes(ana) < 2 * MIB
    assert await ben.transfers.list() == []

    await ben.stop()  # Any call to its daemon now fails.
    assert await cached(ben, "boats/model@1") == first


async def test_a_single_file_and_wrong_names(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await ana.share(write(tmp_path, table="1,2") / "table")
    assert read(await cached(ana, "boats/table")) == {"table": b"1,2"}
    assert "Did you mean boats/table?" in (await fails("not-found", cached(ana, "boats/tabel"))).hint
    await fails("not-found", cached(ana, "boats/table@2"))


async def test_a_modified_file_does_not_reach_the_next_version(devices: Devices, tmp_path: Path) -> None:
    ana, model = await devices.add("ana"), write(tmp_path / "model", weights="1", vocab="abc")
    await ana.share(model)
    vocab = await cached(ana, "boats/model") / "vocab"
    vocab.chmod(0o644)
    vocab.write_text("xyz")
    os.utime(vocab, (0, 0))  # On a fast machine, both writes could get the same time.
    await ana.share(write(model, weights="22"), replace=True)
    assert read(await cached(ana, "boats/model")) == read(model)


async def test_an_interrupted_download_is_not_returned_and_resumes(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(model := write(tmp_path / "model", weights=os.urandom(8 * MIB)))
    await ana.limit(upload=MIB)
    seen: list[Progress] = []
    call = asyncio.create_task(
        ben.call(lambda client: client.cached_path("boats/model@1", on_progress=seen.append))
    )
    await until(lambda: seen and seen[-1].done_bytes > 3 * MIB)
    await ben.restart()
    await fails("peer-stopped", call)
    assert await cached_numbers(ben) == set()
    assert await ben.call(lambda client: client.cache.unfinished_bytes()) > 3 * MIB
    await ana.limit(upload=0)
    before = await uploaded_bytes(ana)
    assert read(await cached(ben, "boats/model@1")) == read(model)
    assert await uploaded_bytes(ana) - before < 7 * MIB


async def test_the_budget_evicts_the_least_recently_used_but_nothing_of_the_last_day(
    devices: Devices, tmp_path: Path
) -> None:
    ana, model = await devices.add("ana"), write(tmp_path / "model", common=os.urandom(2 * MIB))
    ben = await devices.add("ben")
    (ben.home / "config.toml").write_text('cache_size = "10M"\n')

    async def next_version() -> Path:
        await ana.share(write(model, weights=os.urandom(MIB)), replace=True)
        return await cached(ben, "boats/model")

    foreign = write(ben.home / "version-cache/site", {"staging/a": "mine", "b": "too"})
    backdate(foreign / "staging/a", 9)
    paths = [await next_version() for _ in range(4)]
    assert await cached_numbers(ben) == {1, 2, 3, 4}
    for path, days in zip(paths, (5, 4, 2, 3), strict=True):
        backdate(path, days)
    await cached(ben, "boats/model@1")
    await next_version()
    assert await cached_numbers(ben) == {1, 3, 5}

    assert [version.version for version in await ben.call(lambda client: client.cache.clear())] == [3]
    await ben.call(lambda client: client.cache.clear(in_use=True))
    assert list(ben.home.glob("version-cache/share-*/*/")) == []
    assert read(foreign) == {"staging/a": b"mine", "b": b"too"}
    assert read(await cached(ben, "boats/model@5")) == read(model)


async def test_the_library_words_its_hints_as_keyword_arguments(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await ana.share(write(tmp_path / "anas", table="1") / "table")
    client = trimaran.connect(ana.home, trackers=ana.settings.trackers, ca=ana.settings.ca)
    error = await fails(
        "target-exists", asyncio.to_thread(client.get, "boats/table", write(tmp_path / "out", table="2"))
    )
    assert "`replace=True`" in error.hint and "`to=`" in error.hint
    assert " -" not in " ".join(error.__notes__)


async def test_a_damaged_version_is_downloaded_again(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await ana.share(model := write(tmp_path / "model", weights="1", vocab="abc"))
    directory = await cached(ana, "boats/model@1")
    directory.chmod(0o755)
    (directory / "weights").unlink()
    assert read(await cached(ana, "boats/model@1")) == read(model)


async def test_an_older_version_is_returned_only_while_no_tracker_answers(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(give_up_seconds=2))
    for weights in ("good", "poisoned"):
        await ana.share(write(tmp_path / "model", weights=weights), replace=True)
        await cached(ben, "boats/model")
    await ana.share(write(tmp_path / "model", weights="fixed"), replace=True)
    await ana.rm("boats/model@2")
    await ana.stop()
    with pytest.raises(trimaran.errors.UnfinishedError):
        await cached(ben, "boats/model")
    await unreachable(devices.trackers)
    with pytest.warns(UserWarning, match="Using the cached boats/model@1"):
        assert read(await cached(ben, "boats/model")) == {"weights": b"good"}


async def test_a_deleted_share_is_no_fallback_for_its_successor(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(give_up_seconds=2))
    await ana.share(write(tmp_path / "old/model", weights="poisoned"))
    backdate(await cached(ben, "boats/model"), 2)
    await ana.rm("boats/model")
    await ana.share(write(tmp_path / "new/model", weights="fixed"))
    await ana.stop()
    with pytest.raises(trimaran.errors.UnfinishedError):
        await cached(ben, "boats/model")
    assert len(await ben.call(lambda client: client.cache.clear())) == 1


async def test_a_restored_share_is_a_fallback_again(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(give_up_seconds=2))
    await ana.share(model := write(tmp_path / "model", weights="first"))
    first = await cached(ben, "boats/model")

    async def delete_and_restore() -> None:
        await ana.rm("boats/model")
        await fails("not-found", cached(ben, "boats/model"))
        assert VersionCache(ben.home / "version-cache").find("boats", "model") is None
        await ana.call(lambda client: client.restore("boats/model"))

    await delete_and_restore()
    assert await cached(ben, "boats/model") == first
    assert VersionCache(ben.home / "version-cache").find("boats", "model") is not None

    await delete_and_restore()
    await ana.share(write(model, weights="second"), replace=True)
    await ana.stop()
    with pytest.raises(trimaran.errors.UnfinishedError):
        await cached(ben, "boats/model")
    assert VersionCache(ben.home / "version-cache").find("boats", "model") is not None


async def test_every_call_during_an_outage_warns_unless_it_is_pinned(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "model", weights="first"))
    first = await cached(ben, "boats/model")
    await ben.until_cached("model")  # The saved group view still names this version as the current one.
    await unreachable(devices.trackers)
    with pytest.warns(UserWarning, match="Using the cached boats/model@1.*No tracker"):
        assert await cached(ben, "boats/model") == first
    with warnings.catch_warnings(action="error", category=UserWarning):
        assert await cached(ben, "boats/model@1") == first
