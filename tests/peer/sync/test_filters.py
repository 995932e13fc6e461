"""The options of a synced folder that leave shares out, and how such skips differ from failures."""

from __future__ import annotations

from pathlib import Path

from testkit.files import arrives, names, write
from testkit.peers.devices import Devices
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
    assert names(crew) == {".trimaran", "photos", "plan.odt"}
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
    assert report.sync_state is SyncState.BLOCKED
