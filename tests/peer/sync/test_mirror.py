"""Mirror mode: the group's version wins, and local changes go to the trash."""

from __future__ import annotations

import logging
import os
import shutil
from pathlib import Path

import pytest

from peer.paths import staging_name
from peer.storage import plan
from testkit.files import disk_space
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.waiting import eventually, until

MODEL = {"config": "one", "weights/a": "aaa", "weights/b": "bbb"}
RESCANNING = fast(rescan_seconds=0.1)


def write(directory: Path, files: dict[str, str]) -> Path:
    """Write each file atomically, so that no rescan finds half of it."""
    for path, text in files.items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (spare := directory / staging_name("0" * 24)).write_text(text)
        spare.replace(directory / path)
    return directory


def read(directory: Path) -> dict[str, str]:
    found = {}
    for parent, directories, files in os.walk(directory):
        for path in (Path(parent, name) for name in directories + files):
            if path.is_symlink() or not path.is_dir():
                found[str(path.relative_to(directory))] = "link" if path.is_symlink() else path.read_text()
    return found


async def becomes(directory: Path, files: dict[str, str]) -> None:
    def matches() -> bool:
        try:
            return read(directory) == files
        except OSError:  # The update has just moved it.
            return False

    await until(matches, what=f"{directory.name} has {files}")


async def until_conflicts(device: Device, *paths: Path) -> None:
    await device.until_sync(
        lambda report: (
            report.present >= 1 and {conflict.path for conflict in report.conflicts} == set(map(str, paths))
        )
    )


async def test_local_changes_are_reverted_and_none_is_lost(devices: Devices, tmp_path: Path) -> None:
    ana, ben, crew = await devices.add("ana"), await devices.add("ben", timings=RESCANNING), tmp_path / "crew"
    await ana.share(write(tmp_path / "model", MODEL))
    await ben.get("boats/model", crew)
    model = write(crew / "model", {"config": "foreign"})
    await ben.sync.add("boats", crew, mode="mirror", exclude=["*.log"])
    await becomes(model, MODEL)

    write(crew, {"notes": "beside the shares"})
    outside = write(tmp_path / "outside", {"a": "private"})
    write(model, {"config": "edited", "deep/er/new": "added", "logs/run.log": "excluded"})
    (model / "weights/a").unlink()
    (model / "door").symlink_to(outside)
    await becomes(model, MODEL | {"logs/run.log": "excluded"})
    await until_conflicts(ben)
    trashed = sorted(str(Path(trashed.path).relative_to(model)) for trashed in await ben.trash.list(crew))
    assert trashed == ["config", "config", "deep/er/new", "door"]
    assert sorted(read(crew / ".trimaran/trash").values()) == ["added", "edited", "foreign", "link"]

    await ben.sync.remove("boats")  # No rescan may happen between the two steps.
    shutil.rmtree(model / "weights")
    (model / "weights").symlink_to(outside)
    assert "notes" in (await fails("target-exists", ben.sync.add("boats", crew, mode="mirror"))).message
    (crew / "notes").unlink()
    await ben.sync.add("boats", crew, mode="mirror", reset=["exclude"])
    write(crew, {"notes": "beside the shares"})
    await becomes(model, MODEL)
    await until_conflicts(ben)
    model.rename(tmp_path / "taken away")
    await becomes(model, MODEL)
    assert (read(outside), (crew / "notes").read_text()) == ({"a": "private"}, "beside the shares")

    await ben.sync.add("boats", crew, mode="mirror")  # An existing mirror may contain other files.
    await ben.sync.add("boats", crew, mode="receive-only")
    assert "notes" in (await fails("target-exists", ben.sync.add("boats", crew, mode="mirror"))).message


async def test_a_directory_with_other_files_does_not_become_a_mirror(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "model", MODEL))
    mine = write(tmp_path / "mine", {"model/thesis": "years", "letters": "dear"})
    assert "letters" in (await fails("target-exists", ben.sync.add("boats", mine, mode="mirror"))).message
    assert read(mine) == {"model/thesis": "years", "letters": "dear"}
    (mine / "letters").unlink()  # What remains has only its name in common with a share.
    await fails("target-exists", ben.sync.add("boats", mine, mode="mirror"))


async def test_a_mirror_does_not_take_over_an_unrelated_working_copy(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "model", MODEL))
    await ana.share(write(tmp_path / "notes", {"todo": "sail"}))
    await ben.get("boats/notes", tmp_path / "downloads")
    notes = write(tmp_path / "downloads/notes", {"draft": "mine"})

    for device, path in ((ben, notes), (ben, notes.parent), (ana, tmp_path / "notes")):
        error = await fails("target-exists", device.sync.add("boats/model", path, mode="mirror"))
        assert "do not come from boats/model" in error.message
    await fails("target-exists", ben.sync.add("boats", notes, mode="mirror"))
    assert read(notes) == {"todo": "sail", "draft": "mine"}

    await ben.sync.add("boats/notes", notes, mode="mirror")
    await becomes(notes, {"todo": "sail"})


async def test_a_mirror_marks_only_its_own_directory(devices: Devices, tmp_path: Path) -> None:
    ana, ben, prefix = await devices.add("ana"), await devices.add("ben"), "x" * 200
    await ana.share(write(tmp_path / "model", MODEL))
    await ben.sync.add("boats/model", tmp_path / f"{prefix}1", mode="mirror")
    mine = write(tmp_path / f"{prefix}2", {"letters": "dear"})
    await fails("target-exists", ben.sync.add("boats/model", mine, mode="mirror"))


async def test_a_mirror_does_not_start_publishing_when_an_option_is_added(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    await ana.sync.add("boats/site", tmp_path / "mirror", mode="mirror")
    assert (await ana.sync.add("boats/site", allow_unsafe=[".vscode"])).mode == "mirror"
    assert (await ana.sync.add("boats/site", mode="two-way")).mode == "two-way"


async def test_a_path_that_keeps_changing_does_not_fill_the_trash(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plan, "CHANGES_MAX", 1)
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=RESCANNING)
    await ana.share(source := write(tmp_path / "model", MODEL))
    await ben.sync.add("boats", tmp_path / "crew", mode="mirror")
    await becomes(model := tmp_path / "crew/model", MODEL)
    write(model, {"config": "first", "pid": "1"})
    await becomes(model, MODEL)
    write(model, busy := {"config": "second", "pid": "2"})
    await until_conflicts(ben, model / "config", model / "pid")
    (model / "weights/a").unlink()
    await becomes(model, MODEL | busy)  # The other paths are still repaired.

    await ana.share(write(source, {"config": "two"}), replace=True)
    await becomes(model, MODEL | {"config": "two"})
    await until_conflicts(ben)


async def test_what_this_device_shares_inside_a_mirror_stays(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=RESCANNING)
    await ana.share(source := write(tmp_path / "model", MODEL))
    await ben.sync.add("boats", tmp_path / "crew", mode="mirror", exclude=["results"])
    await becomes(model := tmp_path / "crew/model", MODEL)
    await ben.share(write(model / "results", {"score": "9"}))
    await ben.sync.add("boats", model.parent, reset=["exclude"])
    await until_conflicts(ben, model)
    await ana.share(write(source, {"config": "two"}), replace=True)
    await becomes(model, MODEL | {"config": "two", "results/score": "9"})


async def test_a_local_change_fails_the_rollout_only_if_it_cannot_be_reverted(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(rescan_seconds=3600))
    model = tmp_path / "crew/model"

    async def until_sync_status(sync_status: str) -> None:
        await eventually(
            lambda: ana.rollout("boats/model"),
            lambda report: [device.sync_status for device in report.devices] == [sync_status],
        )

    await ana.share(write(tmp_path / "model", MODEL))
    await ben.sync.add("boats", model.parent, mode="mirror")
    await until_sync_status("done")
    with disk_space(total_bytes=1 << 30, free_bytes=0):
        write(model, {"config": "edited"})
        await fails("integrity", ben.verify("boats/model"))  # The mirror tries to revert the change at once.
        await until_sync_status("failed")
        assert read(model) == MODEL | {"config": "edited"}

    await ben.sync.add("boats", model.parent, mode="mirror")
    await until_sync_status("done")
    assert read(model) == MODEL


@pytest.mark.parametrize(("shared", "synced"), [("boats", "crew"), ("boats/model", "crew/model")])
async def test_a_local_change_is_noticed_without_a_periodic_scan(
    devices: Devices, tmp_path: Path, shared: str, synced: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(rescan_seconds=3600))
    await ana.share(write(tmp_path / "model", MODEL))
    (model := tmp_path / "crew/model").mkdir(parents=True)
    await ben.sync.add(shared, tmp_path / synced, mode="mirror")
    await ana.rollout("boats/model", wait=True, expect=1, timeout_seconds=60)
    (model / "weights/a").write_text("tampered")
    await becomes(model, MODEL)

    with disk_space(total_bytes=1 << 30, free_bytes=0):  # The next change cannot be undone.
        (model / "config").write_text("tampered")
        await eventually(lambda: ana.rollout("boats/model"), lambda report: report.failed and not report.done)


async def test_an_undone_change_is_logged(
    devices: Devices, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "trimaran.peer")
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "model", MODEL))
    await ben.sync.add("boats", tmp_path / "crew", mode="mirror")
    await ana.rollout("boats/model", wait=True, expect=1, timeout_seconds=60)
    caplog.clear()
    (tmp_path / "crew/model/weights/a").unlink()
    await until(lambda: "model/weights/a" in caplog.text)
