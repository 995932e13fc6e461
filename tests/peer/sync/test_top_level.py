"""The top level of a two-way group folder behaves like any other directory."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from cluster.client.client import TrackerClient
from peer.sync.receive import moved_files
from testkit.files import arrives, paths_below, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.waiting import eventually, until
from trimaran.reports import SyncState

ARCHIVE = {f"archive/{number}": f"old {number}" for number in range(3)}
TRIP = {"trip/plan": "plan", "trip/map": "map"}
FILES = {**ARCHIVE, **TRIP, "offer": "offer"}


class Team:
    """Ana and Ben, two ordinary members who sync the whole group. Ana has created every share."""

    def __init__(self, ana: Device, ben: Device, directory: Path) -> None:
        self.ana, self.ben = ana, ben
        self.anas, self.bens = directory / "anas", directory / "bens"

    async def converge_on(self, files: dict[str, str]) -> None:
        await until(lambda: visible(self.anas) == visible(self.bens) == files)
        await self.until_shares(*{path.partition("/")[0] for path in files})
        for device in (self.ana, self.ben):
            await device.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)

    async def until_shares(self, *names: str) -> None:
        device = self.ana if self.ana.is_running else self.ben
        await eventually(
            lambda: device.ls("boats"), lambda rows: {without_label(row.name) for row in rows} == set(names)
        )


def without_label(path: str) -> str:
    return re.sub(r"\W+conflict[^/]*", ".conflict", path)


def shell(folder: Path, command: str) -> None:
    subprocess.run(["/bin/sh", "-ec", command], cwd=folder, check=True)


def visible(folder: Path) -> dict[str, str] | None:
    """Return the files that are not hidden, or None if one moved while they were read. Conflict labels are shortened."""
    try:
        paths = (str(path.relative_to(folder)) for path in paths_below(folder) if path.is_file())
        return {without_label(path): (folder / path).read_text() for path in paths if "/." not in f"/{path}"}
    except FileNotFoundError:
        return None


@pytest.fixture
async def team(devices: Devices, tmp_path: Path) -> Team:
    await devices.register("owner")
    team = Team(await devices.add("ana"), await devices.add("ben"), tmp_path)
    await team.ana.sync.add("boats", write(team.anas, FILES))
    await team.ben.sync.add("boats", team.bens)
    await team.converge_on(FILES)
    return team


async def test_any_member_deletes_restores_and_renames_an_entry(team: Team) -> None:
    write(team.anas, {"trip/.DS_Store": "ignored"})
    shutil.rmtree(team.bens / "trip")
    (team.bens / "offer").unlink()
    await team.converge_on(ARCHIVE)
    assert (team.anas / "trip/.DS_Store").exists()

    await team.ben.restore("boats/trip")
    await team.ben.restore("boats/offer")
    await team.converge_on(FILES)

    (team.bens / "offer").rename(team.bens / "bid")
    await team.converge_on({**ARCHIVE, **TRIP, "bid": "offer"})


async def test_any_member_replaces_a_file_with_a_directory_and_the_reverse(team: Team) -> None:
    shell(team.bens, "rm -r offer trip; mkdir offer; printf draft > offer/draft; printf over > trip")
    await team.converge_on({**ARCHIVE, "offer/draft": "draft", "trip": "over"})

    # Ben owns the new shares, so his next replacement keeps their history.
    shell(team.bens, "rm -r offer; printf final > offer")
    await team.converge_on({**ARCHIVE, "offer": "final", "trip": "over"})
    assert [version.kind for version in await team.ben.log("boats/offer")][-2:] == ["folder", "file"]


@pytest.mark.parametrize("first", ["edit", "deletion"])
@pytest.mark.ci_cases("edit")
async def test_an_edit_beats_the_deletion_of_its_share(team: Team, first: str) -> None:
    late, edits = team.ben if first == "edit" else team.ana, {"offer": "edited", "trip/plan": "edited too"}
    await late.stop()
    write(team.anas, edits)
    shutil.rmtree(team.bens / "trip")
    (team.bens / "offer").unlink()
    if first == "edit":
        await eventually(lambda: team.ana.ls("boats"), lambda rows: sum(row.version for row in rows) == 5)
    else:
        await team.until_shares("archive")
    await late.start()
    await team.converge_on(ARCHIVE | edits)


@pytest.mark.parametrize(
    ("published", "offline", "expected"),
    [
        (
            "mv offer web",
            "mv trip web",
            {"web": "offer", "web.conflict/plan": "plan", "web.conflict/map": "map"},
        ),
        (
            "printf edited > offer",
            "rm offer; mkdir offer; printf new > offer/new",
            {**TRIP, "offer": "edited", "offer.conflict/new": "new"},
        ),
        (
            "printf file > new",
            "mkdir new; printf inner > new/inner",
            {**FILES, "new": "file", "new.conflict/inner": "inner"},
        ),
        ("mv trip tour", "rm -r trip", {"offer": "offer", "tour/plan": "plan", "tour/map": "map"}),
    ],
    ids=["same-new-name", "file-becomes-directory", "new-file-and-directory", "rename-beats-deletion"],
)
async def test_concurrent_changes_need_no_repair(
    team: Team, published: str, offline: str, expected: dict[str, str]
) -> None:
    await team.ben.stop()
    before = {(row.name, row.version) for row in await team.ana.ls("boats")}
    shell(team.anas, published)
    await eventually(
        lambda: team.ana.ls("boats"), lambda rows: {(row.name, row.version) for row in rows} != before
    )
    shell(team.bens, offline)
    await team.ben.start()
    await team.converge_on(ARCHIVE | expected)


async def test_a_rename_that_another_one_overtakes_is_repeated_at_once(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    await team.ben.restart(timings=fast(rescan_seconds=3600))
    rename = TrackerClient.rename_file

    async def let_ana_go_first(*arguments: Any) -> Any:
        monkeypatch.setattr(TrackerClient, "rename_file", rename)
        await team.ana.mv("boats/offer", "tender")
        return await rename(*arguments)

    monkeypatch.setattr(TrackerClient, "rename_file", let_ana_go_first)
    shell(team.bens, "mv offer bid")
    await team.converge_on({**ARCHIVE, **TRIP, "bid": "offer"})


async def test_the_conflict_copy_of_a_directory_keeps_its_exclusions(team: Team) -> None:
    await team.ben.sync.add("boats", team.bens, exclude=["trip/diary"])
    await team.ben.share(team.bens / "trip", exclude=["/budget"])
    await team.ben.stop()
    write(team.bens / "trip", diary="private", budget="private", id_rsa="private", new="new")
    shell(team.anas, "rm -r trip; printf file > trip")
    await eventually(lambda: team.ana.ls("boats"), lambda rows: sum(row.kind == "file" for row in rows) == 2)
    await team.ben.start()
    await team.until_shares("archive", "offer", "trip", "trip.conflict")
    await until(
        lambda: (
            visible(team.anas) == {**ARCHIVE, "offer": "offer", "trip": "file", "trip.conflict/new": "new"}
        )
    )
    assert sum(row.size_bytes for row in await team.ben.ls("boats") if "conflict" in row.name) == len("new")


async def test_moves_between_shares_transfer_no_content(team: Team) -> None:
    film = os.urandom(1 << 20).hex()
    write(team.anas, film=film)
    await team.converge_on({**FILES, "film": film})
    await team.ana.stop()
    (team.bens / "film").rename(team.bens / "archive/film")
    for name in ("plan", "map"):
        (team.bens / "trip" / name).rename(team.bens / name)
    await team.until_shares("archive", "trip", "offer", "plan", "map")
    await team.ben.limit(upload=4096)  # The film would take minutes.
    await team.ana.start()
    moved = {**ARCHIVE, "archive/film": film, "offer": "offer", "plan": "plan", "map": "map"}
    await until(lambda: visible(team.anas) == moved)


async def test_moves_between_shares_need_no_space(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moved_files, "TRASH_WAIT_SECONDS", 20)  # The result must not depend on the load.
    film, path = os.urandom(1 << 19).hex(), "trip/film"
    write(team.anas, {path: film})
    await team.converge_on({**FILES, path: film})
    inode = (team.anas / path).stat().st_ino
    almost_full = shutil.disk_usage(team.anas)._replace(total=500_000, free=500_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: almost_full)
    for destination in ("archive/new/film", "film", "trip/film"):
        os.renames(team.bens / path, team.bens / destination)
        path = destination
        await team.converge_on({**FILES, path: film})
        assert (team.anas / path).stat().st_ino == inode


async def test_a_move_waits_for_the_deletion_of_its_source_to_begin(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(moved_files, "TRASH_WAIT_SECONDS", 60)
    film = os.urandom(1 << 19).hex()
    write(team.anas, {"film": film})
    await team.converge_on({**FILES, "film": film})
    inode, copies = (team.anas / "film").stat().st_ino, team.ana.internals.engine.sync.copies
    (source,), (destination,) = copies.by_name("boats", "film"), copies.by_name("boats", "trip")
    async with copies.suspended(source):
        async with copies.suspended(destination):
            (team.bens / "film").rename(team.bens / "trip/film")
            await until(lambda: source.head is None)
        # This round trip gives the destination time to download the film, if it does not wait.
        write(team.bens, {"offer": "new"})
        await until(lambda: (team.anas / "offer").read_text() == "new")
    await team.converge_on({**FILES, "offer": "new", "trip/film": film})
    assert (team.anas / "trip/film").stat().st_ino == inode


async def test_deleted_entries_are_counted_together_and_can_be_restored(team: Team) -> None:
    files = FILES | {f"trip/{number}": "new" for number in range(4)}
    write(team.bens, files)
    await team.converge_on(files)
    await team.ben.stop()
    shell(team.bens, "rm -r offer archive trip/*")
    await team.ben.start()
    await team.ben.until_asked("mass-deletion", len(files) + 1)
    await team.ben.sync.answer("boats", "restore")
    await team.converge_on(files)


async def test_an_unmounted_disk_deletes_nothing(team: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(os.path, "ismount", lambda path: path == str(team.bens / "disk"))
        write(team.bens, {"disk/file": "file"})
        await team.converge_on({**FILES, "disk/file": "file"})
    (team.bens / "disk/file").unlink()
    await team.ben.until_skipped("disk", "mass-deletion")
    (team.bens / "disk").rmdir()
    await team.ben.until_skipped("disk", "deleted-locally")

    await team.ana.sync.add("boats", team.anas, allow_mass_deletion=True)
    team.anas.rename(team.anas.with_name("away"))
    team.anas.mkdir()
    await team.ana.restart()
    await team.ana.until_sync(lambda report: report.reason_code == "directory-missing")
    await team.until_shares("archive", "trip", "offer", "disk")


async def test_a_restricted_share_stays_and_the_status_says_so(team: Team, tmp_path: Path) -> None:
    await team.ana.share(write(tmp_path / "source", model="model") / "model")
    await team.converge_on({**FILES, "model": "model"})
    (team.bens / "model").rename(team.bens / "mine")
    (skipped,) = (await team.ben.until_skipped("model", "rename-blocked")).skipped
    assert "mine" in skipped.reason
    (team.bens / "mine").unlink()
    await team.ben.until_skipped("model", "deleted-locally")

    # Opening the share does not turn the earlier deletion into one for everybody.
    await team.ana.call(lambda client: client.sync.editors("boats/model", "all"))
    (team.bens / "offer").unlink()
    await eventually(lambda: team.ana.ls("boats"), lambda rows: "offer" not in {row.name for row in rows})
    assert len(await team.ana.ls("boats")) == 3


async def test_rm_leaves_the_files_and_no_editor_undoes_it(team: Team) -> None:
    await team.ana.rm("boats/offer")
    write(team.bens, offer="edited", later="later")
    await arrives(team.anas / "later", "later")
    await fails("denied", team.ben.restore("boats/offer"))
    await team.until_shares("archive", "trip", "later")
    assert (team.anas / "offer").read_text() == "offer"


async def test_an_editor_cannot_rename_a_share_into_a_deployment(
    team: Team, devices: Devices, tmp_path: Path
) -> None:
    server = await devices.add("server")
    await team.ana.share(write(tmp_path / "model", weights="trusted"))
    await server.sync.add("boats/model", tmp_path / "srv", mode="mirror")
    await arrives(tmp_path / "srv/weights", "trusted")
    await team.ana.rm("boats/model")
    await team.ben.mv("boats/trip", "model")
    await server.until_sync(lambda report: report.reason_code == "owner-changed")
