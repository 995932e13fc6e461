"""A version stays in the cache as long as a program uses it."""

from __future__ import annotations

import asyncio
import errno
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from testkit.files import read, write
from testkit.peers.cached import backdate, cached, cached_numbers, use_cache
from testkit.peers.devices import Device, Devices
from testkit.waiting import eventually
from trimaran import version_locks
from trimaran.system import locks
from trimaran.version_cache import VersionCache

# The other user may be unable to read the interpreter's files, so everything is imported first.
PROGRAM = """
import os, sys, trimaran.client
if sys.argv[1] == "another user":
    os.setgid(65534); os.setuid(65534)
directory = str(trimaran.cached_path("boats/model@1"))
if sys.argv[1] == "a forked worker" and os.fork():
    os._exit(0)
print("ready", flush=True)
sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def end_of_program() -> Iterator[None]:
    yield
    version_locks.release_all()


@pytest.fixture
async def ana(devices: Devices, tmp_path: Path) -> Device:
    """A device with four versions, and a budget for none."""
    ana = await devices.add("ana")
    (ana.home / "config.toml").write_text('cache_size = "1"\n')
    for number in "1234":
        await ana.share(write(tmp_path / "model", weights=number), replace=True)
    return ana


async def keep(device: Device, shared: str) -> Path:
    return await device.call(lambda client: client.cached_path(shared))


async def left_after_a_day(device: Device) -> set[int]:
    """Clear the cache as if no version had been requested for days, and return those that stay."""
    for version in await device.call(lambda client: client.cache.list()):
        backdate(Path(version.path), 9)
    await device.call(lambda client: client.cache.clear())
    return await cached_numbers(device)


@pytest.fixture
def public() -> Iterator[Path]:
    """A directory that other users can enter, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory(prefix="trimaran-test-", dir="/tmp") as directory:
        Path(directory).chmod(0o755)
        yield Path(directory)


@pytest.mark.parametrize("user", ["a forked worker", "another user"])
async def test_another_process_keeps_its_version_until_it_ends(ana: Device, public: Path, user: str) -> None:
    if user == "another user" and os.geteuid() != 0:
        pytest.skip("it needs root")
    root = use_cache(public / "cache", ana)
    first = await cached(ana, "boats/model@1")
    await asyncio.to_thread(subprocess.run, ["chmod", "-R", "a+rX", root], check=True)
    program = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", PROGRAM, user),
        env=os.environ | {"TRIMARAN_HOME": str(public / "no-home"), "TRIMARAN_CACHE_DIR": str(root)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert program.stdin and program.stdout and await program.stdout.readline() == b"ready\n"
    try:
        backdate(first, 9)
        await cached(ana, "boats/model@2")
        assert await ana.call(lambda client: client.cache.last_copies()) == []
        assert await left_after_a_day(ana) == {1} and read(first) == {"weights": b"1"}
    finally:
        program.stdin.close()
        await program.wait()
    await eventually(lambda: left_after_a_day(ana), lambda numbers: not numbers)
    assert not list(first.parents[1].glob("*.lock"))


async def test_a_program_keeps_its_latest_versions_and_those_whose_path_it_has(ana: Device) -> None:
    first = await keep(ana, "boats/model@1")
    for number in (2, 3, 4):
        await keep(ana, f"boats/model@{number}")
    assert await left_after_a_day(ana) == {1, 3, 4} and read(first) == {"weights": b"1"}
    del first
    await keep(ana, "boats/model")
    assert await left_after_a_day(ana) == {3, 4}


async def test_a_rollback_keeps_the_directory_of_its_original(ana: Device) -> None:
    await cached(ana, "boats/model@1")
    await ana.restore("boats/model@1")
    rollback = await keep(ana, "boats/model@5")
    assert await left_after_a_day(ana) == {1, 5} and read(rollback) == {"weights": b"1"}


async def test_a_version_is_locked_again_after_a_forced_clear_and_in_a_cache_of_release_1_2(
    ana: Device,
) -> None:
    await keep(ana, "boats/model@1")
    assert len(await ana.call(lambda client: client.cache.clear(in_use=True))) == 1
    first = await keep(ana, "boats/model@1")
    assert await left_after_a_day(ana) == {1}

    version_locks.release_all()
    version_locks.lock_file(first.parent).unlink()
    await keep(ana, "boats/model@1")
    assert await left_after_a_day(ana) == {1}


async def test_a_version_that_is_evicted_just_before_the_lock_is_fetched_again(
    ana: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, acquire = (await cached(ana, "boats/model@1")).parents[2], version_locks.acquire

    def evict_first(directory: Path, path: Path) -> Path:
        monkeypatch.setattr(version_locks, "acquire", acquire)
        VersionCache(root).clear(in_use=True)
        return acquire(directory, path)

    monkeypatch.setattr(version_locks, "acquire", evict_first)
    assert read(await keep(ana, "boats/model@1")) == {"weights": b"1"}
    assert await left_after_a_day(ana) == {1}


async def test_a_hit_works_without_locks(ana: Device, monkeypatch: pytest.MonkeyPatch) -> None:
    first = await cached(ana, "boats/model@1")
    await ana.stop()
    monkeypatch.setattr(locks, "lock", Mock(side_effect=OSError(errno.ENOLCK, "no locks available")))
    assert await keep(ana, "boats/model@1") == first


async def test_the_locks_take_a_limited_number_of_descriptors(
    ana: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(version_locks, "LOCKS_MAX", 3)
    paths = [await keep(ana, f"boats/model@{number}") for number in (1, 2, 3, 4)]
    assert await left_after_a_day(ana) == {2, 3, 4} and read(paths[1]) == {"weights": b"2"}
