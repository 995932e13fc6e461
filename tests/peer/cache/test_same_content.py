"""A version with the content of a cached one, such as a rollback, shares that version's directory."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from testkit.files import read, write
from testkit.peers.cached import MIB, backdate, cached, cached_numbers, overwrite
from testkit.peers.devices import Device, Devices, fails

GOOD = {"weights": b"good", "tokens/vocab": b"abc"}


@pytest.fixture
async def ana(devices: Devices, tmp_path: Path) -> Device:
    """The publisher of a good version, a bad one, and the rollback, which is version 3."""
    ana = await devices.add("ana")
    await ana.share(write(tmp_path / "model", GOOD))
    await ana.share(write(tmp_path / "model", weights=os.urandom(MIB)), replace=True)
    await ana.restore("boats/model@1")
    return ana


async def test_a_rollback_outlasts_the_withdrawal_of_its_original(devices: Devices, ana: Device) -> None:
    ben, cho = await devices.add("ben"), await devices.add("cho")
    first = await cached(ben, "boats/model@1")
    assert await cached(ben, "boats/model") == first

    await ana.rm("boats/model@1")
    await ana.stop()
    assert read(await cached(cho, "boats/model@3")) == GOOD
    await ben.stop()
    assert await cached(ben, "boats/model@3") == first


async def test_a_use_of_either_version_keeps_both(devices: Devices, ana: Device) -> None:
    ben = await devices.add("ben")
    first = await cached(ben, "boats/model@1")
    await cached(ben, "boats/model@3")
    backdate(first, 2)
    await cached(ben, "boats/model@3")
    assert await ben.call(lambda client: client.cache.clear()) == []
    (rollback,) = first.parents[1].glob("3-*")
    backdate(rollback / "files", 2)
    assert await ben.call(lambda client: client.cache.clear()) == []

    backdate(first, 2)
    assert len(await ben.call(lambda client: client.cache.clear())) == 2
    assert await cached_numbers(ben) == set()
    assert (await cached(ben, "boats/model@3/weights")).read_bytes() == b"good"
    assert read(await cached(ben, "boats/model@3")) == GOOD


async def test_the_parts_of_both_versions_are_in_one_directory(devices: Devices, ana: Device) -> None:
    ben = await devices.add("ben")
    weights = await cached(ben, "boats/model@1/weights")
    assert await cached(ben, "boats/model@3/weights") == weights
    assert not (weights.parent / "tokens").exists()
    await cached(ben, "boats/model@3/tokens")
    assert (await ben.verify("boats/model")).done_bytes == 7
    for number in (3, 1, 3):
        assert read(await cached(ben, f"boats/model@{number}")) == read(weights.parent) == GOOD


async def test_verify_finds_silent_damage_which_the_next_request_repairs(
    devices: Devices, ana: Device
) -> None:
    ben = await devices.add("ben")
    weights = await cached(ben, "boats/model@1") / "weights"
    await cached(ben, "boats/model@3")
    verified = await ben.verify("boats/model")
    assert (verified.version, verified.done_bytes) == (3, 7)
    assert (await ben.verify("boats/model@1")).version == 1
    assert "cache list" in (await fails("not-downloading", ben.verify("boats/model@2"))).hint

    status = weights.stat()
    overwrite(weights, b"evil")
    os.utime(weights, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert str(weights) in (await fails("integrity", ben.verify("boats/model"))).message
    assert read(await cached(ben, "boats/model@3")) == read(await cached(ben, "boats/model@1")) == GOOD
    await ben.verify("boats/model")
