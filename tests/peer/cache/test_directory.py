"""The cache as a directory of its own: shared, copied, modified, private and full."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster.api.certificates import load_or_make_key
from cluster.api.invite_links import ca_pin_from_pem
from cluster.node.config import parse_config
from cluster.node.init import create_cluster
from peer.cache.cluster_pins import update_ca_pins
from peer.home.home import Home
from testkit.files import disk_space, mounted_disk, read, write
from testkit.peers.cached import MIB, backdate, cached, cached_numbers, overwrite, uploaded_bytes, use_cache
from testkit.peers.devices import Devices, fails, fast
from testkit.tls import ca_file
from testkit.waiting import until
from trimaran import version_cache, version_locks
from trimaran.errors import UsageError
from trimaran.reports import Progress
from trimaran.system import locks

NOBODY = 65_534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="it needs root")


async def test_two_homes_that_fill_one_cache_download_once(devices: Devices, tmp_path: Path) -> None:
    ana, one, two = await devices.add("ana"), await devices.add("one"), await devices.add("two")
    use_cache(tmp_path / "cache", one, two)
    await ana.share(source := write(tmp_path / "model", weights=os.urandom(4 * MIB)))
    (path,) = set(await asyncio.gather(cached(one, "boats/model"), cached(two, "boats/model@1")))
    assert read(path) == read(source) and path.is_relative_to(tmp_path / "cache")
    assert await uploaded_bytes(ana) < 5 * MIB


async def test_a_home_continues_the_download_of_one_that_has_stopped(
    devices: Devices, tmp_path: Path
) -> None:
    ana, one, two = await devices.add("ana"), await devices.add("one"), await devices.add("two")
    use_cache(tmp_path / "cache", one, two)
    await ana.share(source := write(tmp_path / "model", weights=os.urandom(8 * MIB)))
    await one.limit(download=MIB // 2)
    first: list[Progress] = []
    second: list[Progress] = []
    stopped = asyncio.create_task(cached(one, "boats/model", on_progress=first.append))
    await until(lambda: first and first[-1].done_bytes > MIB)
    waiting = asyncio.create_task(cached(two, "boats/model", on_progress=second.append))
    await until(lambda: second)
    assert "another process" in second[0].message
    await one.stop()
    await fails("peer-stopped", stopped)
    assert read(await waiting) == read(source) and await uploaded_bytes(ana) < 9 * MIB


async def test_a_frozen_holder_of_a_lock_blocks_no_hit_and_fails_a_download(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana", timings=fast(give_up_seconds=1))
    await ana.share(write(tmp_path / "model", weights="1"))
    first = await cached(ana, "boats/model")
    await ana.share(write(tmp_path / "model", weights="22"), replace=True)
    with (first.parents[1] / "lock").open() as share, (first.parents[2] / "lock").open("a") as cache:
        locks.lock(share.fileno())
        locks.lock(cache.fileno())
        await fails("cache-locked", cached(ana, "boats/model"))
        assert await cached(ana, "boats/model@1") == first


async def test_an_edit_reaches_no_other_version_and_is_undone(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await ana.share(source := write(tmp_path / "model", config="128", twin="128", weights="1"))
    first = await cached(ana, "boats/model@1")
    await ana.share(write(source, weights="22"), replace=True)
    overwrite(await cached(ana, "boats/model@2") / "config", b"512")
    assert read(first) == {"config": b"128", "twin": b"128", "weights": b"1"}
    assert read(await cached(ana, "boats/model@2")) == read(source)


@pytest.mark.parametrize("times", ["rounded", "reset"])
async def test_a_copy_is_hashed_at_most_once(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, times: str
) -> None:
    ana = await devices.add("ana")
    await ana.share(source := write(tmp_path / "model", weights=os.urandom(2 * MIB), config="{}"))
    await cached(ana, "boats/model@1")
    await ana.stop()
    image = use_cache(shutil.copytree(ana.home / "version-cache", tmp_path / "image"), ana)
    for path in image.rglob("*"):
        seconds = int(path.stat().st_mtime) if times == "rounded" else 0
        os.utime(path, (seconds, seconds))
    for hashed in (0 if times == "rounded" else 2, 0):
        version_cache._file_hash.cache_clear()
        assert read(await cached(ana, "boats/model@1")) == read(source)
        assert version_cache._file_hash.cache_info().misses == hashed


async def test_files_that_a_crash_has_left_unrecorded_are_not_downloaded_again(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(source := write(tmp_path / "model", weights=os.urandom(4 * MIB), config="{}"))
    directory = await cached(ben, "boats/model@1")
    (directory.parent / "record").unlink()
    await ben.restart()
    assert await cached_numbers(ben) == set()
    assert read(await cached(ben, "boats/model@1")) == read(source) and await uploaded_bytes(ana) < 5 * MIB


async def test_new_shares_are_private_until_the_owner_opens_the_cache(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    use_cache(cache := tmp_path / "cache", ana).mkdir(mode=0o755)

    async def mode_of_share(name: str) -> int:
        await ana.share(write(tmp_path / name, weights="1"))
        return (await cached(ana, f"boats/{name}")).parents[1].stat().st_mode & 0o777

    assert await mode_of_share("first") == 0o700
    for name, readers, mode in (("second", "g+rX", 0o750), ("third", "a+rX", 0o755)):
        await asyncio.to_thread(subprocess.run, ["chmod", "-R", readers, cache], check=True)
        assert await mode_of_share(name) == mode


@needs_root
async def test_nothing_that_another_user_has_planted_is_returned(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await ana.share(write(tmp_path / "model", weights="good"))
    genuine = await cached(ana, "boats/model@1")
    (scratch := tmp_path / "scratch").mkdir()
    scratch.chmod(0o1777)
    cache = use_cache(shutil.copytree(genuine.parents[2], scratch / "cache"), ana)

    os.chown(cache, NOBODY, NOBODY)  # The whole cache was created before its user came.
    assert "belongs to another user" in (await fails("usage", cached(ana, "boats/model@1"))).message
    with pytest.raises(UsageError):  # The daemon checks again whenever it looks.
        version_cache.VersionCache(cache).versions()
    (cache / "onward").symlink_to(genuine.parents[2])
    (tmp_path / "link").symlink_to(cache / "onward")
    with pytest.raises(UsageError):
        version_cache.VersionCache(tmp_path / "link").versions()

    os.chown(cache, 0, 0)
    cache.chmod(0o777)  # Everyone may add a share, as in a volume of Kubernetes.
    os.chown(cache / genuine.parents[1].name, NOBODY, NOBODY)
    await fails("foreign-folder", cached(ana, "boats/model@1"))
    await ana.share(write(tmp_path / "other", weights="1"))
    await cached(ana, "boats/other")
    assert cache.stat().st_mode & 0o1000, "other users can no longer replace the shares"


async def test_a_cache_inside_a_shared_folder_is_neither_published_nor_written(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    project = write(tmp_path / "project", main="print()")
    use_cache(project / "models", ana)
    await ana.share(write(tmp_path / "model", weights="private"))
    await fails("in-home", ana.get("boats/model", project / "models/share-planted"))
    directory = await cached(ana, "boats/model")
    (ana.home / "config.toml").write_text("")  # As if only a program's environment had named the cache.
    await ana.share(project)
    assert await ana.file_paths("boats/project") == ["main"]
    await fails("in-home", ana.get("boats/model", directory.parents[1] / "7-planted"))
    await ana.share(write(tmp_path / "other/models", notes="1"))
    await fails("in-home", ana.get("boats/models", project, replace=True))


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    with mounted_disk(tmp_path / "disk", 20) as disk:
        yield disk


@needs_root
async def test_a_full_disk_evicts_what_is_not_protected(
    devices: Devices, tmp_path: Path, small_disk: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    use_cache(small_disk, ben)

    async def publish(size_bytes: int) -> None:
        await ana.share(write(tmp_path / "model", weights=os.urandom(size_bytes)), replace=True)

    for _ in range(3):
        await publish(8 * MIB)
        backdate(third := await cached(ben, "boats/model"), 10)
    assert await cached_numbers(ben) == {2, 3}

    await publish(30 * MIB)  # Evicting everything would not help.
    error = await fails("no-space", cached(ben, "boats/model@4"))
    assert str(small_disk) in error.message and "cache clear" in error.hint
    await fails("no-space", cached(ben, "boats/model"))
    assert await cached(ben, "boats/model@3") == third

    await publish(14 * MIB)  # The third version is in use now.
    await fails("no-space", cached(ben, "boats/model@5"))
    assert 3 in await cached_numbers(ben)


@needs_root
@pytest.mark.parametrize("kept_by", ["nothing", "a request by number"])
async def test_a_full_disk_evicts_versions_of_the_last_day(
    devices: Devices, tmp_path: Path, small_disk: Path, kept_by: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    use_cache(small_disk, ben)

    async def follow(size_bytes: int) -> Path:
        await ana.share(write(tmp_path / "model", weights=os.urandom(size_bytes)), replace=True)
        return await cached(ben, "boats/model")

    await follow(MIB)
    if kept_by != "nothing":
        await cached(ben, "boats/model@1")
    for _ in range(5):
        newest = await follow(5 * MIB)
        assert read(newest) == read(tmp_path / "model")
    assert await cached_numbers(ben) == ({4, 5, 6} if kept_by == "nothing" else {1, 4, 5, 6})

    # Only the two most recent versions could make space for this one.
    await fails("no-space", follow(12 * MIB))
    assert {5, 6} <= await cached_numbers(ben)


@needs_root
async def test_a_full_disk_fails_the_download_rather_than_a_running_program(
    devices: Devices, tmp_path: Path, small_disk: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    use_cache(small_disk, ben)
    for _ in range(3):
        await ana.share(write(tmp_path / "model", weights=os.urandom(5 * MIB)), replace=True)
        await cached(ben, "boats/model")
    await ana.share(write(tmp_path / "model", weights=os.urandom(5 * MIB)), replace=True)
    first = version_cache.VersionCache(small_disk).versions()[0]
    with version_locks.lock_file(first.directory).open() as file:
        locks.lock(file.fileno(), is_shared=True)
        await fails("no-space", cached(ben, "boats/model"))
        assert await cached_numbers(ben) == {1, 2, 3}
    await cached(ben, "boats/model")
    assert await cached_numbers(ben) == {2, 3, 4}


@needs_root
@pytest.mark.parametrize("is_full", [False, True])
async def test_a_rollback_needs_no_space(
    devices: Devices, tmp_path: Path, small_disk: Path, is_full: bool
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    use_cache(small_disk, ben)
    paths = []
    for _ in range(2):
        await ana.share(write(tmp_path / "model", weights=os.urandom(8 * MIB)), replace=True)
        paths.append(await cached(ben, "boats/model"))
    await ana.restore("boats/model@1")
    if is_full:
        (small_disk / "other").write_bytes(bytes(shutil.disk_usage(small_disk).free))
    assert await cached(ben, "boats/model") == await cached(ben, "boats/model@3") == paths[0]
    assert await cached_numbers(ben) == ({1, 2} if is_full else {1, 2, 3})


async def test_a_file_is_no_cache(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await ana.share(write(tmp_path / "model", weights="1"))
    use_cache(tmp_path / "model/weights", ana)
    assert "not a directory" in (await fails("usage", cached(ana, "boats/model"))).message


async def test_a_cache_of_a_later_format_is_refused_and_left_unchanged(
    devices: Devices, tmp_path: Path
) -> None:
    ana, root = await devices.add("ana"), tmp_path / "cache"
    await ana.share(write(tmp_path / "model", weights="1"))
    use_cache(root, ana)
    directory = await cached(ana, "boats/model")
    assert (root / version_cache.FORMAT_FILE).read_text() == "1\n"

    (root / version_cache.FORMAT_FILE).write_text("2\n")
    os.mkfifo(root / "trimaran-release")  # Another user of a shared cache could add this.
    for name in ("boats/model", "boats/model@1"):
        assert "upgrade Trimaran" in (await fails("cache-format", cached(ana, name))).message
    await fails("cache-format", ana.call(lambda client: client.cache.clear(in_use=True)))

    (root / version_cache.FORMAT_FILE).unlink()  # The releases up to 1.2 write no such file.
    assert await cached(ana, "boats/model@1") == directory and read(directory) == {"weights": b"1"}


@needs_root
@pytest.mark.parametrize("plant", [os.mkfifo, lambda path: path.write_text("99")], ids=["pipe", "number"])
async def test_another_users_format_file_is_ignored(devices: Devices, tmp_path: Path, plant) -> None:
    ana, root = await devices.add("ana"), write(tmp_path / "cache")
    await ana.share(write(tmp_path / "model", weights="1"))
    use_cache(root, ana)
    plant(root / version_cache.FORMAT_FILE)
    os.chown(root / version_cache.FORMAT_FILE, NOBODY, NOBODY)
    assert read(await cached(ana, "boats/model")) == {"weights": b"1"}


async def test_a_cluster_cannot_claim_the_pin_of_another(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    other = parse_config(
        tmp_path / "other", flags={"node_id": "n1", "http": "127.0.0.1:7000", "raft": "127.0.0.1:7100"}
    )
    create_cluster([other])
    home = ana.internals.engine.home
    own = [ca_pin_from_pem(ca_file().read_bytes())]
    # A tracker can replace the CA file, and append anything to the device's certificate.
    (bundle := tmp_path / "ca.pem").write_bytes(other.folder.ca.read_bytes() + ca_file().read_bytes())
    home.certificate_file.write_bytes(home.certificate_file.read_bytes() + other.folder.ca.read_bytes())
    assert update_ca_pins(home, bundle) == update_ca_pins(home, other.folder.ca) == own

    (tmp_path / "new").mkdir()
    other_device = Home(tmp_path / "new")
    load_or_make_key(other_device.key_file)
    shutil.copy(home.certificate_file, other_device.certificate_file)
    assert update_ca_pins(other_device, ca_file()) == []


@needs_root
async def test_a_full_home_evicts_nothing_from_another_disk(
    devices: Devices, tmp_path: Path, small_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    use_cache(small_disk, ben)
    await ana.share(write(tmp_path / "model", weights="1"))
    backdate(first := await cached(ben, "boats/model"), 10)
    await ana.share(write(tmp_path / "model", weights="22"), replace=True)
    monkeypatch.setattr(
        ben.internals.engine.home, "save_manifest", Mock(side_effect=OSError(errno.ENOSPC, "full"))
    )
    with disk_space(total_bytes=1 << 30, free_bytes=0, below=ben.home):
        await fails("no-space", cached(ben, "boats/model"))
    assert read(first) == {"weights": b"1"}


async def test_a_version_that_cannot_be_deleted_fails_no_download(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    (ana.home / "config.toml").write_text('cache_size = "1"\n')
    monkeypatch.setattr(version_cache, "remove_read_only", Mock(side_effect=OSError(errno.EBUSY, "busy")))
    for weights in ("1", "22"):
        await ana.share(write(tmp_path / "model", weights=weights), replace=True)
        backdate(await cached(ana, "boats/model"), 10)
    assert await cached_numbers(ana) == {2}
