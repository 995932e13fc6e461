"""The options of a synced folder that leave shares out, and how such skips differ from failures."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from testkit.files import arrives, names, read, write
from testkit.peers.devices import Devices
from testkit.waiting import until
from trimaran.reports import SyncState


async def test_filters_and_size_limits_select_shares(devices: Devices, tmp_path: Path) -> None:
    ana, ben, crew = await devices.add("ana"), await devices.add("ben"), tmp_path / "crew"
    files = {"plan.odt": "x" * 10, "large.odt": "x" * 11, "draft.odt": "x", "film.mkv": "x", "photos/a": "x"}
    for path in write(tmp_path / "source", files).iterdir():
        await ana.share(path)
    await ben.sync.add(
        "boats",
        crew,
        mode="receive-only",
        include=["*.odt", "photos/"],
        exclude=["draft*"],
        max_size_bytes=10,
    )
    report = await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert names(crew) == {"photos", "plan.odt"}
    assert [(share.name, share.code, share.is_intentional) for share in report.skipped] == [
        ("draft.odt", "excluded", True),
        ("film.mkv", "not-included", True),
        ("large.odt", "too-large", True),
    ]


async def test_deliberate_skips_are_distinguished_from_failures(devices: Devices, tmp_path: Path) -> None:
    ana, ben, cho = await devices.add("ana"), await devices.add("ben"), await devices.add("cho")
    source, crew = (
        write(tmp_path / "source", earlier="1", waiting="2", taken="3", later="4"),
        tmp_path / "crew",
    )
    await ana.share(source / "earlier")
    await ben.sync.add("boats", write(crew, taken="mine"), mode="receive-only", from_now=True)
    await ben.stop()
    await cho.share(source / "waiting")
    await cho.stop()
    await ben.start()
    for name in ("taken", "later"):
        await ana.share(source / name)
    await arrives(crew / "later", "4")
    report = await ben.until_sync(lambda report: len(report.skipped) == 3)
    assert [(share.name, share.code, share.is_intentional) for share in report.skipped] == [
        ("earlier", "shared-earlier", True),
        ("taken", "target-exists", False),
        ("waiting", "no-peers", False),
    ]
    assert report.sync_state is SyncState.WAITING


@pytest.mark.parametrize("change", ["options", "removal", "rename"])
@pytest.mark.ci_cases("options", "rename")
async def test_files_that_were_deleted_while_excluded_return_when_the_exclusion_ends(
    devices: Devices, tmp_path: Path, change: str
) -> None:
    ana, ben, crew, name = await devices.add("ana"), await devices.add("ben"), tmp_path / "crew", "trip"
    files = {"a": b"a", "b": b"b", "c": b"c", "videos/x": b"x"}
    await ana.sync.add("boats/trip", write(tmp_path / "anas", files))
    shared, path, pattern = "boats/trip", crew / "trip", "videos/"
    if change == "rename":  # Only the patterns of a group folder depend on the name of a share.
        shared, path, pattern = "boats", crew, "trip/videos/"
    await ben.sync.add(shared, path)
    await arrives(crew / "trip/videos/x", "x")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ben.sync.add(shared, path, exclude=[pattern])
    shutil.rmtree(crew / "trip/videos")

    if change == "removal":
        await ben.sync.remove("boats")
    if change == "rename":
        await ana.mv("boats/trip", name := "voyage")
    else:
        await ben.sync.add(shared, path, exclude=[f"!{pattern}"])

    async def has_reacted() -> bool:
        return (crew / name / "videos/x").exists() or len(await ana.log(f"boats/{name}")) > 1

    await until(has_reacted)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert read(crew / name) == files
    assert len(await ana.log(f"boats/{name}")) == 1
