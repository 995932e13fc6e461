"""The sync engine under the rules of NTFS that Wine cannot show. Ben's disk is the strict one."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest

from testkit.files import arrives, names, paths_below, read, write
from testkit.hostile_names import hostile_names
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.strict_windows import CLOUD_FILE_UNAVAILABLE, SHARING_VIOLATION, VIRUS_INFECTED, StrictDisk
from testkit.waiting import eventually, until
from trimaran.system import file_systems
from trimaran.system.windows import rules


@dataclass
class Team:
    ana: Device
    ben: Device
    anas: Path
    bens: Path
    disk: StrictDisk

    async def round_trip(self, marker: str) -> None:
        """Wait until each side has published, and has received what the other had changed before."""
        write(self.bens, {f"{marker}.ben": marker})
        await arrives(self.anas / f"{marker}.ben", marker)
        write(self.anas, {f"{marker}.ana": marker})
        await arrives(self.bens / f"{marker}.ana", marker)

    async def until_reported(self, text: str) -> None:
        await eventually(
            lambda: self.ben.call(lambda client: client.sync.list()), lambda found: text in str(found)
        )


@pytest.fixture
async def team(devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Team:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(rescan_seconds=0.5))
    anas = write(tmp_path / "linux/work", {"Drafts/plan.txt": "plan", "setup.exe": "program", "what?/x": "x"})
    (anas / "link").symlink_to("what?/x")
    await ana.sync.add("boats/work", anas)
    disk = StrictDisk(monkeypatch, write(tmp_path / "windows"))
    await ben.sync.add("boats/work", bens := tmp_path / "windows/work")
    await arrives(bens / "Drafts/plan.txt", "plan")
    await arrives(bens / "setup.exe", "program")  # An edit before that would be a conflict.
    return Team(ana, ben, anas, bens, disk)


async def test_what_cannot_be_stored_is_named_and_stays_for_the_others(team: Team) -> None:
    await team.until_reported("does not allow '?'")
    await team.until_reported("links and junctions")
    await team.round_trip("one")
    assert {"what?", "link"} <= names(team.anas) - names(team.bens)
    assert await team.ana.call(lambda client: client.files.stat("boats/work/what?/x"))


async def test_a_change_of_case_deletes_nothing(team: Team) -> None:
    (team.anas / "Drafts/plan.txt").rename(team.anas / "Drafts/PLAN.txt")
    (team.anas / "Drafts").rename(team.anas / "drafts")
    await until(lambda: read(team.bens).get("drafts/PLAN.txt") == b"plan")
    (team.bens / "setup.exe").rename(team.bens / "Setup.exe")
    await team.round_trip("one")
    assert read(team.anas)["drafts/PLAN.txt"] == b"plan" and "Setup.exe" in names(team.anas)
    assert not team.disk.blocked_renames


@pytest.mark.parametrize("error", [SHARING_VIOLATION, VIRUS_INFECTED, CLOUD_FILE_UNAVAILABLE])
async def test_a_file_that_cannot_be_opened_is_no_deletion_and_is_retried(team: Team, error: int) -> None:
    if error == SHARING_VIOLATION:  # A lock often ends soon, so its retry must not need the periodic scan.
        await team.ben.restart(timings=fast(rescan_seconds=3600))
    team.disk.errors["setup.exe"] = error
    write(team.bens, {"setup.exe": "Ben's build"})
    await team.round_trip("one")
    await team.until_reported("setup.exe")
    assert read(team.anas)["setup.exe"] == b"program"
    team.disk.errors.clear()
    await arrives(team.anas / "setup.exe", "Ben's build")

    team.disk.errors["plan.txt"] = error
    write(team.anas, {"Drafts/plan.txt": "Ana's plan"})
    await team.round_trip("two")
    team.disk.errors.clear()
    await arrives(team.bens / "Drafts/plan.txt", "Ana's plan")
    assert not [path for path in read(team.anas) if "conflict" in path]


async def test_a_junction_is_neither_published_nor_written_through(team: Team, tmp_path: Path) -> None:
    outside = write(tmp_path / "windows/outside", {"secret.txt": "secret"})
    (team.bens / "shared").symlink_to(outside)
    (team.bens / "inner").symlink_to("Drafts")
    write(team.anas, {"shared/secret.txt": "planted"})
    await team.round_trip("one")
    assert read(outside) == {"secret.txt": b"secret"} and "inner" not in names(team.anas)
    assert read(team.anas)["shared/secret.txt"] == b"planted"


async def test_an_idle_device_keeps_no_entry_open_and_a_directory_can_move(team: Team) -> None:
    (team.anas / "Drafts").rename(team.anas / "Final")
    await arrives(team.bens / "Final/plan.txt", "plan")
    await team.round_trip("one")
    await until(lambda: not list(team.disk.open_paths()))
    assert not team.disk.blocked_renames


async def test_no_operation_joins_a_received_name_to_a_path(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Linux stores such a name as it is, so each place that would leave its folder on Windows leaves a trace."""
    ana, ben, group = await devices.add("ana"), await devices.add("ben"), "..\\..\\group"
    await ana.call(lambda client: client.groups.create(group))
    await ben.call(lambda client: client.groups.join(group))
    await ana.call(lambda client: client.members.accept(group, "ben"))
    hostile = {name: f"text {number}" for number, name in enumerate(hostile_names(Random(1), 40))}
    files = hostile | {"..\\directory/inner": "inner", "junk.txt": "junk", "kept.txt": "text 0"}
    await ana.sync.add(f"{group}/work", anas := write(tmp_path / "linux/work", files))
    await eventually(lambda: ana.call(lambda client: client.ls(group)), bool)
    await ana.call(lambda client: client.share(write(tmp_path / "linux/manual", files), group))
    await ana.call(
        lambda client: [client.sync.editors(f"{group}/{name}", "all") for name in ("work", "manual")]
    )
    StrictDisk(monkeypatch, disk := write(tmp_path / "windows"))

    def assert_no_trace() -> None:
        stored = (path for root in (disk, ben.settings.home) for path in paths_below(root))
        assert [path for path in stored if rules.name_problem(path.name)] == []

    # A device without the files fetches them into its trash before it publishes a version that needs them.
    await ben.call(lambda client: client.rm(f"{group}/manual/junk.txt"))
    assert_no_trace()
    await ben.call(lambda client: client.restore(f"{group}/manual@1"))
    await ben.sync.add(f"{group}/work", disk / "work")
    await ben.sync.add(f"{group}/work", disk / "mirror", mode="mirror")
    await arrives(disk / "mirror/kept.txt", "text 0")
    await arrives(disk / "work/kept.txt", "text 0")
    write(disk / "work", {"kept.txt": "Ben's edit"})
    await arrives(anas / "kept.txt", "Ben's edit")
    await until(lambda: paths_below(ben.settings.home / "history"))
    await fails("not-all-written", ben.call(lambda client: client.get(f"{group}/work", disk / "download")))
    assert_no_trace()


async def unstorable_elsewhere(device: Device) -> dict[str, str]:
    """Return the reasons by name of the paths that a device is asked to change for another member's sake."""
    (folder,) = await device.call(lambda client: client.sync.list())
    return {
        Path(issue.path).name: issue.reason
        for issue in folder.conflicts
        if issue.code == "unstorable-elsewhere"
    }


async def test_the_author_learns_of_a_name_that_a_member_cannot_store(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben, cho = [await devices.add(name) for name in ("ana", "ben", "cho")]
    anas = write(tmp_path / "linux/work", {"Nov: budget/a?.txt": "a", "plan.txt": "plan"})
    (anas / "link").symlink_to("plan.txt")
    await ana.sync.add("boats/work", anas)
    await cho.sync.add("boats/work", tmp_path / "linux/chos")
    await cho.call(lambda client: client.rollout("boats/work", wait=True, expect=2))
    assert not await unstorable_elsewhere(ana), "no member has Windows yet"
    await cho.stop()

    StrictDisk(monkeypatch, write(tmp_path / "windows"))
    await ben.sync.add("boats/work", bens := tmp_path / "windows/work")
    reasons = await eventually(lambda: unstorable_elsewhere(ana), bool)
    assert reasons.keys() == {"Nov: budget", "link"}
    assert "ben's " in reasons["Nov: budget"] and "does not allow ':'" in reasons["Nov: budget"]
    await eventually(
        lambda: ana.call(lambda client: client.status()),
        lambda status: reasons["link"] in str(status.synced_folders),
    )
    assert not await unstorable_elsewhere(ben), "Ben's device names these paths itself"
    await eventually(
        lambda: ana.call(lambda client: client.rollout("boats/work")),
        lambda rollout: any("Windows cannot store" in device.reason for device in rollout.devices),
    )

    (anas / "Nov: budget/a?.txt").rename(anas / "Nov: budget/a.txt")
    (anas / "Nov: budget").rename(anas / "Nov budget")
    await arrives(bens / "Nov budget/a.txt", "a")
    await eventually(lambda: unstorable_elsewhere(ana), lambda found: found.keys() == {"link"})
    (anas / "link").unlink()
    await eventually(lambda: unstorable_elsewhere(ana), lambda found: not found)


async def test_the_hint_for_a_folder_in_onedrive_says_which_folders_are_in_it(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    monkeypatch.setattr(file_systems, "sync_problem", lambda folder: "OneDrive manages it")
    error = await fails("folder-unusable", ana.sync.add("boats/work", write(tmp_path / "work", plan="plan")))
    assert "Documents" in error.hint
