"""A caller can cache a part of a version, and later calls add to it."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from testkit.files import read, write
from testkit.peers.cached import MIB, cached, overwrite, uploaded_bytes
from testkit.peers.devices import Device, Devices, fails
from trimaran import version_cache


@pytest.fixture
async def ana(devices: Devices, tmp_path: Path) -> Device:
    files = {
        "config.json": b"{}",
        "onnx/model [q8].onnx": os.urandom(MIB),
        "torch/model.bin": os.urandom(4 * MIB),
    }
    (write(tmp_path / "model", files) / "onnx/config.json").symlink_to("../config.json")
    device = await devices.add("ana")
    await device.share(tmp_path / "model")
    return device


async def test_a_part_is_completed_without_disturbing_its_users(
    devices: Devices, ana: Device, tmp_path: Path
) -> None:
    ben = await devices.add("ben")
    onnx = await cached(ben, "boats/model/onnx")
    assert read(onnx) == read(tmp_path / "model/onnx") and (onnx / "config.json").read_text() == "{}"
    assert not (onnx.parent / "torch").exists() and await uploaded_bytes(ana) < 2 * MIB
    (listed,) = await ben.call(lambda client: client.cache.list())
    assert (listed.is_partial, listed.size_bytes) == (True, MIB + 2)
    before = (onnx / "model [q8].onnx").stat()

    assert await cached(ben, "boats/model@1") == onnx.parent
    assert read(onnx.parent) == read(tmp_path / "model") and await uploaded_bytes(ana) < 6 * MIB
    assert (onnx / "model [q8].onnx").stat() == before
    assert [listed.is_partial for listed in await ben.call(lambda client: client.cache.list())] == [False]


async def test_a_cached_part_needs_no_daemon_and_stands_in_for_nothing_else(
    devices: Devices, ana: Device
) -> None:
    ben = await devices.add("ben")
    root = await cached(ben, "boats/model@1", include=["*.json"])
    assert not list(root.rglob("*.onnx"))
    await cached(ben, "boats/model@1/onnx")
    await ben.stop()
    assert await cached(ben, "boats/model@1", include="*.json") == root
    assert await cached(ben, "boats/model@1/onnx/model [q8].onnx") == root / "onnx/model [q8].onnx"
    for shared in ("boats/model@1", "boats/model@1/torch", "boats/model@1/onnx2"):
        with pytest.raises(ConnectionRefusedError):
            await cached(ben, shared)


async def test_a_repair_keeps_what_earlier_calls_have_asked_for(
    devices: Devices, ana: Device, tmp_path: Path
) -> None:
    ben = await devices.add("ben")
    overwrite(await cached(ben, "boats/model@1/config.json"), b"[]")
    root = (await cached(ben, "boats/model@1/torch")).parent
    assert (root / "config.json").read_text() == "{}" and not (root / "onnx").exists()


async def test_wrong_parts_are_rejected(ana: Device) -> None:
    for _ in ("before the version is cached", "afterwards"):
        await fails("no-such-path", cached(ana, "boats/model@1/onyx"))
        await fails("usage", cached(ana, "boats/model@1/../record"))
        await fails("usage", cached(ana, "boats/model@1/onnx", include=["*.onnx"]))
        await cached(ana, "boats/model")
    await ana.call(lambda client: client.cache.clear(in_use=True))
    await fails("no-such-path", cached(ana, "boats/model", include=["*.gguf"]))


async def test_a_hit_on_one_file_examines_only_that_file(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    await ana.share(write(tmp_path / "samples", {f"{number} [x].txt": "sample" for number in range(20)}))
    root = await cached(ana, "boats/samples")
    await cached(ana, "boats/samples@1/0 [x].txt")

    examined = Mock(wraps=version_cache.link_status)
    monkeypatch.setattr(version_cache, "link_status", examined)
    for shared in ("boats/samples@1/7 [x].txt", "boats/samples/7 [x].txt"):
        assert await cached(ana, shared) == root / "7 [x].txt"
    paths = {Path(call.args[0]) for call in examined.call_args_list}
    assert {path.name for path in paths if path.parent == root} == {"7 [x].txt"}

    overwrite(root / "7 [x].txt", b"damage")
    assert (await cached(ana, "boats/samples@1/7 [x].txt")).read_text() == "sample"
