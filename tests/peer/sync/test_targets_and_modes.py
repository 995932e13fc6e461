"""Two-way sync works on one folder share. A group and a single file are synced one way."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from testkit.files import arrives, names, read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.waiting import eventually, until
from trimaran.reports import SyncState

ADVICE = "trimaran sync add boats/NAME DIR"


async def until_all_up_to_date(device: Device) -> None:
    await eventually(
        device.sync.list, lambda reports: {report.sync_state for report in reports} == {SyncState.UP_TO_DATE}
    )


@pytest.mark.smoke
async def test_a_group_or_a_file_is_only_downloaded(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "anas", offer="offer") / "offer")
    crew = write(tmp_path / "crew", mine="mine")
    assert ADVICE in (await fails("usage", ben.sync.add("boats/mine", crew / "mine"))).hint
    for shared, path in (("boats/offer", tmp_path / "offer"), ("boats", crew)):
        assert ADVICE in (await fails("usage", ben.sync.add(shared, path, mode="two-way"))).hint
        report = await ben.sync.add(shared, path)
        assert report.mode == "receive-only" and ADVICE in report.warnings[0]
    assert report.unpublished == [str(crew / "mine")]
    await arrives(crew / "offer", "offer")
    await arrives(tmp_path / "offer", "offer")


@pytest.mark.parametrize("first", ["boats", "boats/work"])
async def test_a_two_way_folder_works_inside_its_group_folder(
    devices: Devices, tmp_path: Path, first: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = write(tmp_path / "anas", plan="first"), tmp_path / "boats/work"
    await ana.sync.add("boats/work", anas)
    await ana.share(write(tmp_path / "model", weights="weights"))
    await ben.sync.add(first, tmp_path / first)
    await arrives(bens / "plan", "first")
    for shared in ("boats", "boats/work"):
        await ben.sync.add(shared, tmp_path / shared)
    await arrives(tmp_path / "boats/model/weights", "weights")
    await fails("already-synced", ben.sync.add("boats/new", tmp_path / "boats/model"))
    await fails("already-synced", ben.sync.add("boats", mode="mirror"))
    await fails("already-synced", ben.sync.add("boats/Model", tmp_path / "boats/Model"))
    await fails("cannot-move", ben.sync.move("boats", tmp_path / "moved"))
    await ben.restart()
    write(bens, plan="second")
    await arrives(anas / "plan", "second")
    await until_all_up_to_date(ben)

    await ben.sync.add("boats/work", exclude=["diary"])
    await ben.sync.remove("boats/work")
    write(anas, plan="third")
    await arrives(bens / "plan", "third")
    await until_all_up_to_date(ben)
    await ben.share(write(bens, diary="private"), replace=True)
    assert await ben.file_paths("boats/work") == ["plan"]


@pytest.mark.parametrize("name", ["work", "WORK"])
async def test_a_group_folder_puts_no_other_share_into_a_two_way_folder(
    devices: Devices, tmp_path: Path, name: str
) -> None:
    ana, mal, crew = await devices.add("ana"), await devices.add("mal"), tmp_path / "crew"
    await ana.sync.add("boats/work", write(crew / "work", plan="plan"))
    await ana.sync.add("boats", crew)
    await mal.mv("boats/work", "renamed")
    await mal.share(write(tmp_path / "mals", plan="plan"), name=name)
    await eventually(ana.sync.list, lambda reports: [share.name for share in reports[0].skipped] == [name])
    assert names(crew) == {"work"}


async def test_a_two_way_folder_stops_while_either_side_is_a_file(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = write(tmp_path / "anas", plan="plan"), tmp_path / "bens"
    await ana.sync.add("boats/work", anas)
    await ben.sync.add("boats/work", bens)
    await arrives(bens / "plan", "plan")
    await ana.stop()
    shutil.rmtree(anas)
    anas.write_text("a file")
    await ana.start()
    await ana.until_skipped("work", "not-shareable")
    await ana.share(anas, name="work", replace=True, force=True)
    await ben.until_skipped("work", "not-a-folder")
    assert read(bens) == {"plan": b"plan"}


async def test_a_two_way_group_folder_of_a_development_build_keeps_its_files(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, crew = await devices.add("ana"), await devices.add("ben"), tmp_path / "crew"
    await ana.sync.add("boats/work", anas := write(tmp_path / "anas", plan="first", budget="first"))
    await ben.sync.add("boats", crew)
    await arrives(crew / "work/plan", "first")
    await until_all_up_to_date(ben)
    engine = ben.internals.engine
    (folder,) = engine.sync.copies.all_folders()
    engine.store.database.put_folder(engine.agent.records_owner, replace(folder, mode="two-way"))
    write(crew, {"work/plan": "edited", "new": "new"})
    await ben.restart()

    report = await ben.until_sync(lambda report: report.reason_code == "not-a-folder")
    assert ADVICE in report.reason
    await ben.sync.add("boats", crew, mode="receive-only")
    await ben.sync.add("boats/work", crew / "work")
    await arrives(anas / "plan", "edited")
    assert read(crew) == {"work/plan": b"edited", "work/budget": b"first", "new": b"new"}


async def test_the_top_of_a_shared_folder_is_an_ordinary_directory(devices: Devices, tmp_path: Path) -> None:
    """Hidden entries and empty folders sync, and both a file's history and a concurrent edit follow a move."""
    ana, bens = await devices.add("ana"), tmp_path / "bens"
    # If Ben gave up on Ana's version as early as in other tests, he would publish his edit at the old path.
    ben = await devices.add("ben", timings=fast(unavailable_seconds=60))
    anas = write(tmp_path / "anas", {".obsidian/app": "{}", "project/plan": "plan", "draft": "first"})
    (anas / "archive").mkdir()
    await ana.sync.add("boats/work", anas)
    await ben.sync.add("boats/work", bens)
    await until(lambda: (bens / "archive").is_dir() and read(bens) == read(anas))
    write(anas, draft="second")
    await arrives(bens / "draft", "second")
    await ben.stop()
    await ana.stop()
    for name in ("project", "draft"):
        (anas / name).rename(anas / "archive" / name)
    await ana.start()
    await eventually(lambda: ana.log("boats/work"), lambda versions: len(versions) == 3)
    write(bens, {"project/plan": "corrected"})
    await ben.start()
    await arrives(anas / "archive/project/plan", "corrected")
    await ben.restore("boats/work/archive/draft", previous=True)
    await arrives(anas / "archive/draft", "first")


async def test_an_editor_cannot_rename_a_share_into_a_deployment(devices: Devices, tmp_path: Path) -> None:
    server, ana, ben = await devices.add("server"), await devices.add("ana"), await devices.add("ben")
    await ana.sync.add("boats/trip", write(tmp_path / "trip", plan="plan"))
    await ana.share(write(tmp_path / "model", weights="trusted"))
    await server.sync.add("boats/model", tmp_path / "srv", mode="mirror")
    await arrives(tmp_path / "srv/weights", "trusted")
    await ana.rm("boats/model")
    await ben.mv("boats/trip", "model")
    await server.until_sync(lambda report: report.reason_code == "owner-changed")
