"""A change from the group cannot make a secret, ignored or excluded local entry publishable."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from peer.chunks import blake3_digest
from peer.manifest import FileEntry, LinkEntry, Manifest
from peer.sync.steps.update import _Updating
from testkit.case_insensitive import ignore_case
from testkit.files import arrives, names, read, write
from testkit.peers.devices import Device, Devices
from testkit.peers.fake_seeder import fake_seeder
from testkit.waiting import eventually, until
from trimaran.reports import SyncState

SHARE = "boats/project"
PRIVATE = dict.fromkeys((".netrc", ".aws/credentials", "config/prod.yml", "private/diary"), b"private")
EXCLUDE = ("/config/prod.yml", "private/", "__pycache__")


async def start_victim(devices: Devices, project: Path) -> Device:
    """Return a device that has published `project` from a two-way folder."""
    vic = await devices.add("vic")
    await vic.sync.add(SHARE, write(project, readme=""), exclude=EXCLUDE)
    await vic.until_sync(lambda report: report.sync_state in ("blocked", "up-to-date"))
    return vic


async def receive(
    devices: Devices, project: Path, files: Sequence[str] = (), links: Sequence[LinkEntry] = ()
) -> None:
    """Have another member publish these empty files and links, and wait until an update has applied them."""
    paths = sorted(["readme", "zz-last", *files])
    manifest = Manifest.of("folder", [FileEntry(path, 0, blake3_digest(b"")) for path in paths], [], links)
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish("project", manifest)
        await until((project / "zz-last").exists, what="the version is applied")


async def published_paths(vic: Device, project: Path) -> set[str]:
    """Return the files of the share, once a new local file has been published."""
    write(project, later="1")
    return set(await eventually(lambda: vic.file_paths(SHARE), lambda paths: "later" in paths))


async def issues_of(vic: Device, code: str) -> set[str]:
    report = await vic.until_sync(lambda report: any(each.code == code for each in report.conflicts))
    return {Path(each.path).name for each in report.conflicts if each.code == code}


@pytest.mark.parametrize("is_other_case", [False, True])
async def test_a_private_entry_does_not_become_a_conflict_copy(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_other_case: bool
) -> None:
    project, taken = write(tmp_path / "project", PRIVATE), [".netrc", ".aws", "config", "private"]
    if is_other_case:
        ignore_case(monkeypatch, project)
        taken = [name.upper() for name in taken]
    vic = await start_victim(devices, project)
    await receive(devices, project, taken)
    assert read(project).items() >= PRIVATE.items()
    assert await issues_of(vic, "name-clash") == set(taken)
    assert await published_paths(vic, project) == {*taken, "readme", "zz-last", "later"}


async def test_an_entry_that_appears_during_the_download_is_not_moved(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project, stage = write(tmp_path / "project", {"config/.DS_Store": "icons"}), _Updating._stage
    vic = await start_victim(devices, project)

    async def write_and_stage(*arguments: Any) -> bool:
        write(project, {"config/prod.yml": "private"})
        return await stage(*arguments)

    monkeypatch.setattr(_Updating, "_stage", write_and_stage)
    await receive(devices, project, ["config"])
    assert read(project)["config/prod.yml"] == b"private"
    assert await issues_of(vic, "name-clash") == {"config"}


async def test_a_directory_is_set_aside_if_its_entries_are_private_under_any_name(
    devices: Devices, tmp_path: Path
) -> None:
    leftovers = {".DS_Store": b"icons", "__pycache__/tool.pyc": b"code", ".env.local": b"private"}
    project = write(tmp_path / "project/tool", leftovers, main="").parent
    vic = await start_victim(devices, project)
    await receive(devices, project, ["tool"])
    await arrives(project / "tool", "")
    (conflict_copy,) = project.glob("tool.conflict-*")
    assert read(conflict_copy) == leftovers
    assert await published_paths(vic, project) == {"tool", "readme", "zz-last", "later"}


async def test_a_link_cannot_capture_later_writes_to_a_private_path(devices: Devices, tmp_path: Path) -> None:
    project = tmp_path / "project"
    vic = await start_victim(devices, project)
    rejected = {".env.local": "readme", ".NETRC": "readme", "private": "docs", "config": "docs"}
    links = [LinkEntry(path, target) for path, target in sorted((rejected | {"manual": "docs"}).items())]
    await receive(devices, project, ["docs/index"], links)
    assert names(project) == {"readme", "zz-last", "docs", "manual"}
    assert await issues_of(vic, "unsafe-path") == rejected.keys()


@pytest.mark.parametrize("ignores_case", [False, True])
async def test_another_spelling_cannot_capture_later_writes_to_a_private_path(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ignores_case: bool
) -> None:
    project = tmp_path / "project"
    if ignores_case:
        ignore_case(monkeypatch, project)
    vic = await start_victim(devices, project)
    await receive(devices, project, [".AWS/bait", "CONFIG/bait", "PRIVATE/bait"])
    # On a disk that ignores case, this is where writes to the lowercase paths end up.
    written = dict.fromkeys((".AWS/credentials", "CONFIG/prod.yml", "PRIVATE/diary"), "private")
    write(project, written)
    published = await published_paths(vic, project)
    assert published & written.keys() == (set() if ignores_case else written.keys())


@pytest.mark.parametrize("name", ["Private", "taxes.tmp", "Photos"])
async def test_a_share_cannot_adopt_a_directory_with_another_spelling(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    vic, mal = await devices.add("vic"), await devices.add("mal")
    own = write(tmp_path / "vics" / name, diary="private")
    ignore_case(monkeypatch, own.parent)
    await mal.share(write(tmp_path / "bait", bait="1"), name=name.upper())
    await vic.sync.add("boats", own.parent, exclude=["Private", "Photos/diary"])
    report = await vic.until_sync(
        lambda report: report.sync_state is SyncState.BLOCKED or report.skipped or (own / "bait").exists()
    )
    assert names(own) == {"diary"}
    assert [(skipped.name, skipped.code) for skipped in report.skipped] == [(name.upper(), "unsafe-path")]
