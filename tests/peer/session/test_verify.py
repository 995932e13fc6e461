"""`verify` lists every difference between a copy and its version, and `get` describes what it has left on disk."""

from __future__ import annotations

import hashlib
import os
import shutil
from pathlib import Path

import pytest

from testkit.files import write
from testkit.peers.cached import cached, overwrite
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import until

FILES = {name: name for name in ("edited", "gone", "to-folder", "run", "plain", "sub/kept", "to-link/inner")}
DIFFERENCES = {
    "added: new/deep/part-9.csv",
    "added: new/empty",
    "added: sub/new-link",
    "changed: edited",
    "changed: link",
    "executable: plain",
    "executable: run",
    "missing: gone",
    "missing: hollow",
    "missing: to-link/inner",
    "type: to-folder",
    "type: to-link",
}


@pytest.fixture
async def ana(devices: Devices, tmp_path: Path) -> Device:
    data = write(tmp_path / "data", {**FILES, ".trimaranignore": "*.log\n"})
    (data / "run").chmod(0o755)
    (data / "link").symlink_to("plain")
    (data / "hollow").mkdir()
    ana = await devices.add("ana")
    await ana.share(data)
    return ana


def make_differences(root: Path) -> None:
    status = (root / "edited").stat()
    overwrite(root / "edited", b"EDITED")
    os.utime(root / "edited", ns=(status.st_atime_ns, status.st_mtime_ns))
    for name in ("gone", "to-folder", "link"):
        (root / name).unlink()
    (root / "hollow").rmdir()
    (root / "link").symlink_to("run")
    (root / "run").chmod(0o644)
    (root / "plain").chmod(0o755)
    shutil.move(root / "to-link", root.parent / "elsewhere")
    (root / "to-link").symlink_to("../elsewhere")
    write(root, {"to-folder/file": "", "new/deep/part-9.csv": "9"})
    (root / "new/empty").mkdir()
    (root / "sub/new-link").symlink_to("kept")


async def differences(device: Device, shared: str, root: Path) -> set[str]:
    return {
        line.replace(f"{root}/", "") for line in (await fails("integrity", device.verify(shared))).details
    }


@pytest.mark.parametrize("kind", ["source", "download", "synced folder", "cache"])
async def test_every_difference_is_listed(devices: Devices, ana: Device, tmp_path: Path, kind: str) -> None:
    ben, root = await devices.add("ben"), tmp_path / "bens/data"
    if kind == "source":
        ben, root = ana, tmp_path / "data"
    elif kind == "download":
        await ben.get("boats/data", root.parent)
    elif kind == "synced folder":
        await ben.sync.add("boats/data", root, mode="receive-only")
        await until(lambda: (root / "to-link/inner").exists())
        await ben.call(lambda client: client.sync.wait())
    else:
        root = await cached(ben, "boats/data")
    for folder in (root, root / "sub", root / "to-link"):
        folder.chmod(0o755)
    write(root, {"train.log": "", "sub/.DS_Store": "", "logs/only.log": "", ".git/HEAD": ""})
    await ben.verify("boats/data")
    make_differences(root)
    assert await differences(ben, "boats/data", root) == DIFFERENCES


async def test_a_version_is_named_by_its_number_tag_or_hash(
    devices: Devices, ana: Device, tmp_path: Path
) -> None:
    ben = await devices.add("ben")
    tagged = await ana.call(lambda client: client.tag("boats/data", "stable"))
    await ana.share(write(tmp_path / "data", plain="second"), replace=True)
    await ben.get("boats/data@stable", tmp_path / "old")
    await cached(ben, "boats/data@2")
    stray = write(tmp_path / "old/data", stray="") / "stray"
    assert (await ben.verify("boats/data@2")).version == 2
    for version in (1, "stable", tagged.manifest_id):
        assert (await fails("integrity", ben.verify(f"boats/data@{version}"))).details == (f"added: {stray}",)


async def test_what_was_not_requested_is_not_missing(devices: Devices, ana: Device, tmp_path: Path) -> None:
    ben, root = await devices.add("ben"), tmp_path / "bens/data"
    await ben.get("boats/data", root.parent, include=["sub"])
    await cached(ben, "boats/data@1/run")
    await ben.verify("boats/data")
    write(root, {"stray": "", os.fsdecode(b"\xff"): ""})
    (root / "sub/kept").unlink()
    assert await differences(ben, "boats/data", root) == {
        "added: stray",
        "added: \\udcff",
        "missing: sub/kept",
    }


async def test_get_names_added_files_and_hashes_a_folder(
    devices: Devices, ana: Device, tmp_path: Path
) -> None:
    ben, root = await devices.add("ben"), tmp_path / "bens/data"
    first = await ben.get("boats/data", root.parent, checksum=True)
    assert (first.extra_paths, first.sha256) == ([], None)
    assert first.checksums == {
        path: hashlib.sha256((root / path).read_bytes()).hexdigest() for path in (*FILES, ".trimaranignore")
    }
    write(root, {"sub/part-9.csv": "9", "train.log": ""})
    for options in ({"replace": True}, {}):
        assert (await ben.get("boats/data", root.parent, **options)).extra_paths == [f"{root}/sub/part-9.csv"]
    part = await ben.get("boats/data", tmp_path / "part", include=["run", "plain"], checksum=True)
    assert part.checksums.keys() == {"run", "plain"}
    single = await ben.get("boats/data/run", tmp_path / "single", checksum=True)
    assert (single.sha256, single.checksums) == (first.checksums["run"], {})
