"""What a name returns from the cache: tags, hashes, and versions that were withdrawn, deleted or renamed."""

from __future__ import annotations

import asyncio
import errno
import warnings
from pathlib import Path
from typing import Any

import pytest

from testkit.files import read, write
from testkit.peers.cached import cached
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.trackers.in_memory import unreachable
from testkit.waiting import until
from trimaran import version_cache
from trimaran.version_cache import VersionCache


@pytest.fixture
async def ana(devices: Devices, tmp_path: Path) -> Device:
    """The publisher of three versions, whose weights are their numbers."""
    ana = await devices.add("ana")
    for number in "123":
        await ana.share(write(tmp_path / "model", weights=number, config="{}"), replace=True)
    return ana


@pytest.fixture
async def ben(devices: Devices) -> Device:
    return await devices.add("ben", timings=fast(give_up_seconds=2))


async def load(device: Device, shared: str) -> str:
    """Return the weights of a version, which must come without a warning."""
    with warnings.catch_warnings(action="error", category=UserWarning):
        return (await cached(device, shared) / "weights").read_text()


async def tag(device: Device, number: int, name: str = "stable") -> None:
    await device.call(lambda client: client.tag(f"boats/model@{number}", name, move=True))


async def hash_of(device: Device, number: int) -> str:
    return (await device.call(lambda client: client.resolve(f"boats/model@{number}"))).manifest_id


async def until_no_hit(device: Device, typed: str) -> None:
    cache = VersionCache(device.home / "version-cache", home=device.home)
    await until(lambda: cache.find("boats", typed) is None)


async def test_a_tag_is_followed_both_ways_and_is_its_own_fallback(
    devices: Devices, ana: Device, ben: Device
) -> None:
    for number in (1, 2, 1):
        await tag(ana, number)
        assert await load(ben, "boats/model@stable") == str(number)
    assert await load(ben, "boats/model") == "3"
    await tag(ana, 3, "never-requested")
    await fails("no-such-tag", cached(ben, "boats/model@Stable"))

    await unreachable(devices.trackers)
    with pytest.warns(UserWarning, match="Using the cached boats/model@1"):
        assert (await cached(ben, "boats/model@stable/weights")).read_text() == "1"
    await until_no_hit(ben, "model@unknown")


@pytest.mark.parametrize("change", ["moved", "deleted"])
async def test_a_version_that_has_lost_its_tag_is_no_fallback(
    devices: Devices, ana: Device, ben: Device, change: str
) -> None:
    await tag(ana, 2)
    await cached(ben, "boats/model@stable")
    await (
        tag(ana, 1) if change == "moved" else ana.call(lambda client: client.untag("boats/model", "stable"))
    )
    await until_no_hit(ben, "model@stable")
    if change == "moved":
        await unreachable(devices.trackers)
        await fails("cluster-unavailable", cached(ben, "boats/model@stable"))


async def test_a_tag_finds_its_content_under_another_number(ana: Device, ben: Device) -> None:
    await tag(ana, 1)
    await ana.restore("boats/model@1")
    directory = await cached(ben, f"boats/model@{await hash_of(ana, 1)}")
    found = VersionCache(ben.home / "version-cache").find("boats", "model@stable")
    assert found is not None and found.files_root == directory


async def test_a_cached_hash_needs_no_daemon(ana: Device, ben: Device) -> None:
    first, second = await hash_of(ana, 1), await hash_of(ana, 2)
    assert await load(ben, f"boats/model@{first}") == "1"
    await cached(ben, "boats/model@2")
    await fails("not-found", cached(ben, f"boats/model@{'0' * 64}"))
    await ben.stop()  # Any call to its daemon now fails.
    assert [await load(ben, f"boats/model@{manifest_id}") for manifest_id in (first, second)] == ["1", "2"]


async def test_a_name_with_an_at_sign_is_a_share(
    devices: Devices, ana: Device, ben: Device, tmp_path: Path
) -> None:
    for name in ("logo@2x.png", "model@2x.png"):
        await ana.share(write(tmp_path, {name: "picture"}) / name)
        assert read(await cached(ben, f"boats/{name}")) == {name: b"picture"}
    await cached(ben, "boats/model")
    await unreachable(devices.trackers)
    for name in ("logo@2x.png", "model@2x.png"):
        with pytest.warns(UserWarning, match=f"Using the cached boats/{name}@1"):
            assert await cached(ben, f"boats/{name}") == await cached(ben, f"boats/{name}@1")


@pytest.mark.ci_cases("withdrawal while stopped")
@pytest.mark.parametrize("end", ["withdrawal", "withdrawal while stopped", "deletion", "read-only cache"])
async def test_a_version_that_is_known_to_be_gone_is_refused(
    ana: Device, ben: Device, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    manifest_id, running = await hash_of(ana, 2), await cached(ben, "boats/model@2")
    await cached(ben, "boats/model@1")
    create_file = version_cache.create_file

    def create_outside_cache(path: Path, *arguments: Any) -> Any:
        if "version-cache" in path.parts:
            raise OSError(errno.EROFS, "read-only file system")
        return create_file(path, *arguments)

    if end == "read-only cache":
        monkeypatch.setattr(version_cache, "create_file", create_outside_cache)
    if "stopped" in end:
        await ben.stop()
    await ana.rm("boats/model" if end == "deletion" else "boats/model@2")
    if "stopped" in end:
        await ben.start()
    await until_no_hit(ben, "model@2")
    for version in (2, manifest_id):
        assert (
            "withdrawn or deleted"
            in (await fails("not-found", cached(ben, f"boats/model@{version}"))).message
        )
    assert (running / "weights").read_text() == "2"
    if end == "deletion":
        await ana.restore("boats/model")
        assert await load(ben, "boats/model@2") == "2"
    await ben.stop()  # The marks need neither a tracker nor a daemon.
    if end != "deletion":
        with pytest.raises(ConnectionRefusedError):
            await cached(ben, "boats/model@2")
    assert await load(ben, "boats/model@1") == "1"


async def test_the_device_that_withdraws_a_version_refuses_it_at_once(ana: Device) -> None:
    await cached(ana, "boats/model@2")
    await ana.rm("boats/model@2")
    assert VersionCache(ana.home / "version-cache").find("boats", "model@2") is None


async def test_a_purged_file_is_not_returned_in_any_version(ana: Device, ben: Device) -> None:
    running = await cached(ben, "boats/model@1")
    await ana.call(lambda client: client.purge("boats/model/config"))
    await until_no_hit(ben, "model@1")
    await fails("withdrawn", cached(ben, "boats/model@1"))
    assert read(await cached(ben, "boats/model@1", include=["weights"])) == {"weights": b"1"}
    assert read(running) == {"weights": b"1", "config": b"{}"}
    await ben.stop()
    assert read(await cached(ben, "boats/model@1", include=["weights"])) == {"weights": b"1"}


async def test_a_renamed_share_stays_pinned_but_is_no_fallback_for_its_old_name(
    ana: Device, ben: Device, tmp_path: Path
) -> None:
    await tag(ana, 1)
    await cached(ben, "boats/model@stable")
    await ana.call(lambda client: client.mv("boats/model", "old-model"))
    await ana.share(write(tmp_path / "new/model", weights="new"))
    for typed in ("model", "model@stable"):
        await until_no_hit(ben, typed)
    assert await load(ben, "boats/model@1") == "1"


async def test_the_version_of_an_earlier_group_is_refused(ana: Device, tmp_path: Path) -> None:
    await cached(ana, "boats/model@1")
    await ana.call(lambda client: client.groups.delete("boats"))
    await ana.call(lambda client: client.groups.create("boats"))
    await ana.share(write(tmp_path / "new/model", weights="new"))
    await until_no_hit(ana, "model@1")
    await fails("group-replaced", cached(ana, "boats/model@1"))
    await asyncio.to_thread(VersionCache(ana.home / "version-cache").clear, in_use=True)
    assert await load(ana, "boats/model@1") == "new"
