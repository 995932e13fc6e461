"""Ignore files, the directories that are skipped by default, and what other members can do with both."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from testkit.files import arrives, write
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import until
from trimaran.reports import SyncFolder, SyncState

RULES = ".trimaranignore"


async def up_to_date(device: Device) -> SyncFolder:
    return await device.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)


async def test_a_project_is_up_to_date_after_one_question(devices: Devices, tmp_path: Path) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    skipped = (".git/config", "env/pyvenv.cfg", "target/CACHEDIR.TAG", "app/debug.log")
    others = (".env", "node_modules/tool/.npmrc", ".vscode/tasks", "node_modules/tool/main")
    anas = write(tmp_path / "anas", {path: path for path in skipped + others})
    write(anas, {RULES: "#include .gitignore", "app/.gitignore": "*.log"})
    await ana.sync.add("boats/work", anas)
    await ben.sync.add("boats/work", bens)
    await ana.until_asked("secrets", 2)
    await ana.sync.answer("boats/work", "ignore")
    await arrives(bens / "node_modules/tool/main", "node_modules/tool/main")
    listed = {Path(ignored.path).name for ignored in (await up_to_date(ana)).ignored}
    assert listed == {".git", "env", "target", "debug.log", ".env", ".npmrc"}
    assert [ignored.path for ignored in (await up_to_date(ben)).ignored] == [str(bens / ".vscode")]
    assert set(await ana.file_paths("boats/work")) == {RULES, "app/.gitignore", *others[2:]}


@pytest.mark.parametrize(
    ("rules", "change"),
    [
        ({RULES: "diary"}, {RULES: "other"}),
        ({RULES: "diary"}, {f"docs/{RULES}": "!diary"}),
        ({RULES: "#include .gitignore", ".gitignore": "diary"}, {".gitignore": None}),
        ({RULES: "/docs/diary"}, {RULES: None}),
    ],
)
@pytest.mark.ci_cases("rules0-change0", "rules3-change3")
async def test_another_member_cannot_publish_an_ignored_file(
    devices: Devices,
    tmp_path: Path,
    rules: dict[str, str],
    change: Mapping[str, str | None],
) -> None:
    vic, mal, mals = await devices.add("vic"), await devices.add("mal"), tmp_path / "mals"
    files = rules | {"docs/readme": "1"}
    vics = write(tmp_path / "vics", files | {"docs/diary": "private"})
    await vic.sync.add("boats/work", vics)
    await mal.sync.add("boats/work", mals)
    for path, content in files.items():
        await arrives(mals / path, content)
    await up_to_date(mal)
    write(mals, change)
    assert (await vic.until_asked("secrets", 1)).paths == [str(vics / "docs" / "diary")]
    await vic.restart()
    write(vics / "docs", later="1")
    await arrives(mals / "docs" / "later", "1")
    assert not (mals / "docs" / "diary").exists()
    await vic.sync.answer("boats/work", "share")
    await arrives(mals / "docs" / "diary", "private")


async def test_ignoring_deletes_nothing(devices: Devices, tmp_path: Path) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    files = dict.fromkeys(("video", "docs/raw/video", "docs/readme", RULES), "draft")
    anas = write(tmp_path / "anas", files, draft="1")
    await ana.sync.add("boats/work", anas)
    await ben.sync.add("boats/work", bens)
    for path in files:
        await arrives(bens / path, "draft")
    await up_to_date(ben)
    write(bens, {RULES: "draft\nvideo"})
    await arrives(anas / RULES, "draft\nvideo")
    await up_to_date(ana)
    assert not (bens / "draft").exists()

    write(anas, {RULES: "video"})
    write(anas, {"video": None, "docs/raw/video": None, "docs/last": "last"})
    await arrives(bens / "docs/last", "last")
    await ana.until_asked("secrets", 1)
    await ana.sync.answer("boats/work", "share")
    await arrives(bens / "draft", "1")
    await up_to_date(ana)
    assert (bens / "video").exists() and (bens / "docs/raw/video").exists()


async def test_an_ignored_file_does_not_become_a_conflict_copy(devices: Devices, tmp_path: Path) -> None:
    vic, mal = await devices.add("vic"), await devices.add("mal")
    vics = write(tmp_path / "vics", {RULES: "/diary", "diary": "private"})
    await vic.sync.add("boats/work", vics)
    mals = write(tmp_path / "work", {RULES: "/diary", "diary": "bait", "last": "1"})
    await mal.share(mals, replace=True, force=True, exclude=["!diary"])
    await arrives(vics / "last", "1")
    await up_to_date(vic)
    assert [path.read_text() for path in vics.glob("diary*")] == ["private"]


async def test_share_obeys_the_ignore_file(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas = write(tmp_path / "work", {RULES: "diary"}, diary="private", video="1")
    assert (await ana.share(anas)).ignored == ("diary",)
    await ben.get("boats/work", tmp_path / "bens")
    bens = write(tmp_path / "bens/work", diary="private")

    await fails("deletes-excluded", ana.share(write(anas, {RULES: "video"}, diary=None), replace=True))
    await ana.share(anas, replace=True, force=True)
    await ben.get("boats/work", bens.parent, replace=True)
    await fails("secrets", ben.share(bens, replace=True))


async def test_a_shared_password_database_syncs_like_any_file(devices: Devices, tmp_path: Path) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    anas = write(tmp_path / "anas", {"team.kdbx": "1", ".netrc": "bait", "doc": "1"})
    await ana.sync.add("boats/work", anas, allow_secrets=["*.kdbx", ".netrc"], exclude=["/raw/old"])
    await ben.sync.add("boats/work", bens)
    await arrives(bens / "team.kdbx", "1")
    await up_to_date(ben)
    write(bens, {"team.kdbx": "edited", "own.kdbx": "private", ".netrc": "private"})
    (bens / "latest").symlink_to("doc")
    await arrives(anas / "team.kdbx", "edited")
    await until((anas / "latest").is_symlink)
    assert (await ben.until_asked("secrets", 2)).paths == [str(bens / ".netrc"), str(bens / "own.kdbx")]


async def test_files_stay_private_in_a_directory_that_this_device_includes_again(
    devices: Devices, tmp_path: Path
) -> None:
    vic, mal = await devices.add("vic"), await devices.add("mal")
    vics = write(tmp_path / "vics", {RULES: "out\ndiary", "out/diary": "private"})
    await vic.sync.add("boats/work", vics, exclude=["!out"])
    await mal.share(write(tmp_path / "work", {RULES: "out"}), replace=True, force=True)
    await arrives(vics / RULES, "out")
    assert (await vic.until_asked("secrets", 1)).paths == [str(vics / "out/diary")]
