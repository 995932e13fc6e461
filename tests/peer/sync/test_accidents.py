"""A missing or old file is not always an edit, so an accident on one device does not spread."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices
from testkit.waiting import until
from trimaran.reports import SyncMode, SyncState

SHARE = "boats/work"
RULES = ".trimaranignore"


def documents(directory: str, text: str = "text") -> dict[str, str]:
    return {f"{directory}/{number}": f"{text} {directory} {number}" for number in range(6)}


FILES = documents("clients/a") | documents("clients/b") | documents("clients/c") | documents("other")


@dataclass
class Team:
    ana: Device
    ben: Device
    anas: Path
    bens: Path

    async def agree_on(self, files: Mapping[str, str]) -> None:
        expected = {path: text.encode() for path, text in files.items()}
        await until(lambda: read(self.anas) == read(self.bens) == expected)
        for device in (self.ana, self.ben):
            await device.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)

    async def ben_deletes(self, directory: str) -> None:
        (self.bens / directory).rename(self.bens.with_name(directory.replace("/", "-")))
        await until(lambda: not (self.anas / directory).exists())


@pytest.fixture
async def team(devices: Devices, tmp_path: Path) -> Team:
    team = Team(await devices.add("ana"), await devices.add("ben"), tmp_path / "anas", tmp_path / "bens")
    await team.ana.sync.add(SHARE, write(team.anas, FILES))
    await team.ben.sync.add(SHARE, team.bens)
    await team.agree_on(FILES)
    return team


@pytest.mark.parametrize("rule", [pytest.param("other", marks=pytest.mark.smoke), "/other/*"])
@pytest.mark.parametrize("remover", ["ana", "ben"])
async def test_a_path_that_was_deleted_while_ignored_is_downloaded_again(
    team: Team, rule: str, remover: str
) -> None:
    write(team.anas, {RULES: rule})
    await team.agree_on(FILES | {RULES: rule})
    await team.ben.stop()
    shutil.rmtree(team.bens / "other")
    write(team.anas if remover == "ana" else team.bens, {RULES: "*.log"})
    await team.ben.start()
    await until(lambda: (team.bens / "other/5").exists() or not (team.anas / "other").exists())
    await until(lambda: read(team.bens) == read(team.anas))
    assert read(team.anas).keys() == {*FILES, RULES}


async def test_a_deleted_directory_stays_deleted_when_its_lock_file_goes(team: Team) -> None:
    write(team.bens, {"other/.~lock.0#": "lock"})
    (team.anas / "other").rename(team.anas.with_name("bin"))
    await until(lambda: len(read(team.bens / "other")) == 1)
    await team.ben.stop()
    write(team.bens, {"other/.~lock.0#": None, "later": "later"})
    await team.ben.start()
    await arrives(team.anas / "later", "later")
    assert not (team.anas / "other").exists()
    await until(lambda: not (team.bens / "other").exists())


@pytest.mark.parametrize("mode", ["two-way", "receive-only"])
@pytest.mark.parametrize("how", ["restored", "added"])
async def test_an_old_copy_of_the_folder_catches_up(
    team: Team, devices: Devices, mode: SyncMode, how: str
) -> None:
    await team.ben.sync.add(SHARE, mode=mode)
    backup = shutil.copytree(team.bens, team.bens.with_name("backup"))
    shutil.rmtree(team.anas / "other")
    newer = documents("clients/a", "newer") | documents("clients/b") | documents("clients/c") | {"new": "new"}
    write(team.anas, documents("clients/a", "newer"), new="new")
    await team.agree_on(newer)
    await team.ben.stop()
    shutil.rmtree(team.bens)
    own = {"own": "own"} if mode == "two-way" else {}
    write(backup, own).rename(team.bens)
    if how == "restored":
        await team.ben.start()
    else:
        team.ben = await devices.add("cy")
        await team.ben.sync.add(SHARE, team.bens, mode=mode)
    await team.agree_on(newer | own)
    assert not (team.anas / "other").exists() and not (team.bens / "other").exists()
