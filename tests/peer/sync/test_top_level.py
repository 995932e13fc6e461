"""The top level of a two-way group folder behaves like any other directory."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from testkit.files import arrives, write
from testkit.peers.devices import Device, Devices, fails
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
        await eventually(lambda: device.ls("boats"), lambda rows: {row.name for row in rows} == set(names))


def visible(folder: Path) -> dict[str, str] | None:
    """Return the files that are not hidden, or None if one moved while they were read."""
    try:
        paths = (str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())
        return {path: (folder / path).read_text() for path in paths if "/." not in f"/{path}"}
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


@pytest.mark.parametrize("first", ["edit", "deletion"])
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


async def test_deleting_every_entry_is_blocked_and_can_be_undone(team: Team) -> None:
    (team.bens / "offer").unlink()
    for name in ("archive", "trip"):
        shutil.rmtree(team.bens / name)
    await team.ben.until_sync(lambda report: [row.code for row in report.skipped] == ["mass-deletion"] * 3)
    await team.ben.sync.remove("boats")
    await team.ben.sync.add("boats", team.bens)
    await team.converge_on(FILES)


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
