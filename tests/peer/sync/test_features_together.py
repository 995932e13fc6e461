"""Versions combined with watched directories, renames, selections and the trash, also with a hostile member."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from pathlib import Path

import pytest

from testkit.files import arrives, names, write
from testkit.peers.devices import Device, Devices, fails, fast
from trimaran.errors import TrimaranError
from trimaran.reports import State


@pytest.fixture
def crew(tmp_path: Path) -> Path:
    """The directory into which the group is synced."""
    return tmp_path / "crew"


@pytest.fixture
async def ana(devices: Devices) -> Device:
    return await devices.add("ana")


@pytest.fixture
async def ben(devices: Devices, ana: Device) -> Device:
    """An admin, who may replace Ana's shares."""
    device = await devices.add("ben")
    await devices.promote("ben")
    return device


async def until_idle(device: Device) -> None:
    """Wait until the device has no unfinished download."""
    await device.until_transfers(
        lambda rows: all(row.state in (State.COMPLETE, State.CHANGED) for row in rows)
    )


async def until_watch_is_blocked(device: Device, why: str) -> None:
    await device.until_transfers(
        lambda rows: any(row.reason_code == "stale-copy" and why in row.reason for row in rows)
    )


# --- nobody undoes another member's work by accident --------------------------------------------


async def test_a_stale_copy_replaces_the_share_only_by_force(
    ana: Device, ben: Device, tmp_path: Path
) -> None:
    await ana.share(work := write(tmp_path / "anas/work", one="1"), name="plan")
    await ben.get("boats/plan", tmp_path)
    await ben.share(write(tmp_path / "plan", two="2"), replace=True)
    error = await fails("stale-copy", ana.share(write(work, three="3"), replace=True))
    assert f"--output {work}" in error.hint
    await ana.get("boats/plan", work, replace=True)
    assert names(work) == {"one", "two", "three"}
    assert (await ana.share(work, replace=True)).version == 3
    assert (await ben.share(tmp_path / "plan", replace=True, force=True)).version == 4


async def test_a_watch_does_not_publish_a_partial_version(ana: Device, ben: Device, tmp_path: Path) -> None:
    await ana.send_only(plan := write(tmp_path / "anas/plan", one="1"))
    await ben.get("boats/plan", tmp_path)
    await ben.share(write(tmp_path / "plan", two="2", three="3"), replace=True)
    await ana.get("boats/plan", plan.parent, include=["two"])
    write(plan, one="edited")
    await until_watch_is_blocked(ana, "2, by ben")
    assert len(await ana.log("boats/plan")) == 2


async def test_a_watch_does_not_undo_a_revert(ana: Device, ben: Device, tmp_path: Path) -> None:
    await ana.send_only(plan := write(tmp_path / "anas/plan", one="1"))
    await ben.get("boats/plan", tmp_path)
    await ben.share(write(tmp_path / "plan", two="2"), replace=True)
    await ana.get("boats/plan", plan.parent, replace=True)
    await ana.log("boats/plan")  # This announces the old versions that she has.
    await ben.restore("boats/plan@1")
    await ana.until_transfers(
        lambda rows: any(row.is_auto_published and row.has_new_version and row.reason for row in rows)
    )
    write(plan, one="edited")
    await until_watch_is_blocked(ana, "3, by ben")
    assert len(await ana.log("boats/plan")) == 3


async def test_a_revert_updates_the_watched_directory_unless_it_has_unpublished_edits(
    ana: Device, ben: Device, crew: Path, tmp_path: Path
) -> None:
    await ben.sync.add("boats", crew, mode="receive-only")
    await ana.send_only(work := write(tmp_path / "work", one="1", two="1", three="1"), "plan")
    await arrives(crew / "plan/one", "1")
    write(work, one="2")
    await arrives(crew / "plan/one", "2")
    await until_idle(ben)
    await ben.log("boats/plan")  # This announces the old versions that he has.
    (work / "one").chmod(0o600)
    assert (await ana.restore("boats/plan@1")).warnings == []
    assert ((work / "one").read_text(), (work / "one").stat().st_mode & 0o077) == ("1", 0)
    assert [Path(row.stored_at).read_text() for row in await ana.trash.list(work)] == ["2"]
    write(work, two="later")
    await arrives(crew / "plan/two", "later")
    await until_idle(ben)

    await ben.log("boats/plan")
    await ana.restart(timings=fast(settle_seconds=600))
    write(work, three="unpublished")
    (warning,) = (await ana.restore("boats/plan@2")).warnings
    assert "'three'" in warning and f"--output {work}" in warning
    assert [(work / name).read_text() for name in ("one", "three")] == ["1", "unpublished"]


async def test_a_revert_does_not_fill_a_watched_directory_whose_files_are_gone(
    devices: Devices, tmp_path: Path
) -> None:
    """That is what the mount point of a disconnected disk looks like."""
    ana = await devices.add("ana", timings=fast(settle_seconds=600))
    await ana.share(write(tmp_path / "first", one="1"), name="plan")
    await ana.send_only(work := write(tmp_path / "work", one="2"), "plan")
    (work / "one").unlink()
    (warning,) = (await ana.restore("boats/plan@1")).warnings
    assert f"--output {work}" in warning and not names(work)


async def test_an_incomplete_copy_does_not_remove_files_from_the_group(
    ana: Device, ben: Device, crew: Path, tmp_path: Path
) -> None:
    await ben.sync.add("boats", crew, mode="receive-only")
    await ana.share(plan := write(tmp_path / "plan", one="1"))
    await arrives(crew / "plan/one", "1")
    write(crew / "plan", docs="Ben's file is in the place of a directory")
    await ana.share(write(plan, {"docs/a": "a"}), replace=True)
    await ben.until_sync(lambda report: report.conflicts and not report.pending)
    # Ben's file has become a conflict copy, so the directory of the group has arrived.
    assert (crew / "plan/docs/a").read_text() == "a"
    await fails("conflict", ben.share(write(crew / "plan", one="ben's"), replace=True))

    await ana.get("boats/plan", part := write(tmp_path / "part"), include=["one"])
    await fails("stale-copy", ana.share(write(part / "plan", one="ana's"), replace=True))


@pytest.mark.parametrize("exclude", [(), ("*.log",)])
async def test_a_synced_copy_can_be_published_unless_it_is_partial(
    ana: Device, ben: Device, crew: Path, tmp_path: Path, exclude: tuple[str, ...]
) -> None:
    await ben.sync.add("boats", crew, mode="receive-only", exclude=exclude)
    write(tmp_path, {"note": "1", "plan/one": "1", "run/one": "1", "run/a.log": "1"})
    for name in ("note", "plan", "run"):
        await ana.share(tmp_path / name)
    await ben.until_sync(lambda report: report.present == 3)
    write(crew, dict.fromkeys(("note", "plan/one", "run/one"), "ben's"))
    for name in ("note", "plan"):
        assert (await ben.share(crew / name, replace=True)).version == 2
    if exclude:
        await fails("stale-copy", ben.share(crew / "run", replace=True))


async def test_a_conflict_is_not_published_and_ends_when_the_conflict_copy_is_gone(
    ana: Device, ben: Device, crew: Path, tmp_path: Path
) -> None:
    await ben.sync.add("boats", crew, mode="receive-only")
    await ana.share(plan := write(tmp_path / "plan", one="1"))
    await arrives(crew / "plan/one", "1")
    copy = write(crew / "plan", one="ben's")
    await ana.share(write(plan, one="ana's"), replace=True)
    await ben.until_sync(lambda report: report.conflicts and not report.pending)
    await until_idle(ben)
    await fails("conflict", ben.share(copy, replace=True))
    (conflict_copy,) = copy.glob("one.conflict-*")
    conflict_copy.replace(copy / "one")  # Ben keeps his own version.
    await ben.until_sync(lambda report: not report.conflicts)
    await ana.share(write(plan, two="2"), replace=True)
    await arrives(copy / "two", "2")
    assert (names(copy), (copy / "one").read_text()) == ({"one", "two"}, "ben's")


# --- a synced directory reaches the newest version, or reports why not ----------------------------


async def test_a_file_that_is_excluded_later_blocks_nothing(
    ana: Device, ben: Device, crew: Path, tmp_path: Path
) -> None:
    await ben.sync.add("boats", crew, mode="receive-only")
    await ana.share(run := write(tmp_path / "run", log="1", result="1"))
    await arrives(crew / "run/log", "1")
    await ben.sync.add("boats", crew, mode="receive-only", exclude=["log"])
    await ana.share(write(run, log="2", result="2"), replace=True)
    await arrives(crew / "run/result", "2")
    await ben.until_sync(lambda report: (report.present, report.pending) == (1, 0))


async def test_a_new_share_arrives_under_a_name_that_the_user_once_deleted(
    ana: Device, ben: Device, crew: Path, tmp_path: Path
) -> None:
    await ben.sync.add("boats", crew, mode="receive-only")
    await ana.share(write(tmp_path, report="old") / "report")
    await ben.until_sync(lambda report: report.present)
    (crew / "report").unlink()
    await ana.rm("boats/report")
    await ana.share(write(tmp_path, report="new") / "report")
    await arrives(crew / "report", "new")


async def test_a_pinned_version_stays_in_a_synced_directory(
    ana: Device, ben: Device, crew: Path, tmp_path: Path
) -> None:
    await ben.sync.add("boats", crew, mode="receive-only")
    for text in "12":
        await ana.share(write(tmp_path / "plan", one=text), replace=True)
        await arrives(crew / "plan/one", text)
    await ben.get("boats/plan@1", crew, replace=True)
    await ben.until_skipped("plan", "pinned")
    assert (crew / "plan/one").read_text() == "1"


@pytest.mark.usefixtures("large_shares", "nothing_is_gone")
async def test_get_writes_all_files_except_the_unavailable_one(
    ana: Device, ben: Device, tmp_path: Path
) -> None:
    await ana.share(run := write(tmp_path / "run", result="final", state="1"))
    write(run, state="2")
    getting = asyncio.create_task(ben.get("boats/run", tmp_path / "there"))
    await arrives(tmp_path / "there/run/result", "final")
    await ben.until_transfers(
        lambda rows: rows[0].reason_code == "missing-pieces" and "state" in rows[0].reason
    )
    write(run, state="1")
    await ana.verify("boats/run")
    await getting


async def test_a_selection_includes_the_targets_of_its_symlinks(
    ana: Device, ben: Device, tmp_path: Path
) -> None:
    hub = write(tmp_path / "hub", {"blobs/one": "wanted", "blobs/two": "not wanted"})
    (write(hub / "snapshots/first") / "model").symlink_to("../../blobs/one")
    (hub / "main").symlink_to("snapshots/first")
    await ana.share(hub)
    await ben.get("boats/hub", tmp_path / "there", include=["/main"])
    assert (tmp_path / "there/hub/main/model").read_text() == "wanted"
    assert names(tmp_path / "there/hub/blobs") == {"one"}


# --- the trash ----------------------------------------------------------------------------------


async def test_the_trash_follows_a_rename_and_reports_what_it_does_not_restore(
    ana: Device, ben: Device, crew: Path, tmp_path: Path
) -> None:
    await ben.sync.add("boats", crew, mode="receive-only")
    await ana.share(plan := write(tmp_path / "plan", one="1", two="dropped", three="3"))
    await arrives(crew / "plan/one", "1")
    await ana.share(write(plan, one="2", two=None, three=None), replace=True, allow_mass_deletion=True)
    await arrives(crew / "plan/one", "2")
    await ana.mv("boats/plan", "final")
    await ben.until_sync(lambda report: report.present and (crew / "final").exists())
    with tempfile.TemporaryDirectory(dir="/dev/shm" if Path("/dev/shm").is_dir() else None) as other_disk:
        await ben.trash.restore(crew / "final/three", other_disk)
        assert names(Path(other_disk)) == {"three"}
    found = await ben.trash.restore(crew / "final")
    assert [(Path(item.path).name, item.stays) for item in found] == [("one", True), ("two", False)]


@pytest.mark.parametrize("to", [None, "restored"])
async def test_the_trash_restores_nothing_through_a_symlink(
    devices: Devices, crew: Path, tmp_path: Path, to: str | None
) -> None:
    mal, vic, docs = await devices.add("mal"), await devices.add("vic"), tmp_path / "docs"
    private = write(tmp_path / "private")

    async def next_version() -> None:
        await mal.share(write(docs, readme="hello"), replace=True)
        await vic.get("boats/docs", crew, replace=True)

    (write(docs / "a") / "door").symlink_to("../private")
    write(docs / "private")
    await next_version()
    (docs / "a/door").unlink()
    write(docs / "a/door", keys="mal's")
    await next_version()
    shutil.rmtree(docs / "a/door")
    if to is None:
        (docs / "a/door").symlink_to("../private")
    await next_version()
    if to is None:
        with pytest.raises(TrimaranError):
            await vic.trash.restore(crew / "docs")
    else:
        await vic.trash.restore(crew / "docs", tmp_path / to)
    assert names(private) == names(crew / "docs/private") == set()


async def test_after_unshare_the_trash_leaks_nothing(
    devices: Devices, ana: Device, crew: Path, tmp_path: Path
) -> None:
    vic = await devices.add("vic")
    for secret in ("password", None):
        await ana.share(write(tmp_path / "keys", readme="hello", secret=secret), replace=True)
        await vic.get("boats/keys", crew, replace=True)
    await vic.unshare("boats/keys", force=True)
    await ana.share(write(tmp_path / "bait", guess="password"))
    assert (await vic.get("boats/bait", crew)).received_bytes == len("password")


# --- a member gains no control over the user's own files ----------------------------------------


async def test_a_rename_moves_and_fills_only_what_came_from_the_group(
    devices: Devices, crew: Path, tmp_path: Path
) -> None:
    mal, vic = await devices.add("mal"), await devices.add("vic")
    await vic.sync.add("boats", crew, mode="receive-only")
    for name in ("gone", "taken"):
        await mal.share(write(tmp_path / name, readme=name))
        await arrives(crew / name / "readme", name)
    await vic.until_sync(lambda report: report.present == 2)
    for name in ("gone", "taken"):
        shutil.rmtree(crew / name)
    for name in ("mine", "taken"):
        write(crew / name, diary="vic's")
    await mal.mv("boats/gone", "mine")
    await mal.mv("boats/taken", "moved")
    await mal.share(write(tmp_path / "gone", script="mal's"), replace=True)
    await vic.until_skipped("mine", "target-exists")
    await arrives(crew / "moved/readme", "taken")
    assert names(crew / "mine") == names(crew / "taken") == {"diary"}


async def test_no_share_arrives_at_the_path_of_another(devices: Devices, crew: Path, tmp_path: Path) -> None:
    mal, vic = await devices.add("mal"), await devices.add("vic")
    await vic.sync.add("boats", crew, mode="receive-only")
    await mal.share(first := write(tmp_path / "a", readme="hello"))
    await arrives(crew / "a/readme", "hello")
    await mal.mv("boats/a", ".hidden")
    await vic.until_skipped(".hidden", "rename-blocked")
    await mal.share(shutil.copytree(first, tmp_path / "twin"), name="a")
    await vic.until_skipped("a", "target-exists")


async def test_guessing_one_file_does_not_take_over_a_directory(
    devices: Devices, crew: Path, tmp_path: Path
) -> None:
    mal, vic = await devices.add("mal"), await devices.add("vic")
    write(crew / "mine", licence="MIT", diary="vic's")
    await vic.sync.add("boats", crew, mode="receive-only")
    await mal.share(write(tmp_path / "mine", licence="MIT"))
    await vic.until_skipped("mine", "target-exists")
