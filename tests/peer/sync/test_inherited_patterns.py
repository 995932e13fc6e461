"""However a directory is reached again, its exclusions apply, and another directory's permissions do not."""

from __future__ import annotations

from pathlib import Path

import pytest

from testkit.files import arrives, write
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import eventually, until


async def published(device: Device, directory: Path, name: str = "") -> list[str]:
    """Add a file to a synced directory, and return the other files of the version that has it."""
    name = name or directory.name
    write(directory, last="last")
    await device.until_cached(name)
    paths = await eventually(lambda: device.file_paths(f"boats/{name}"), lambda paths: "last" in paths)
    return [path for path in paths if path != "last"]


@pytest.fixture
def docs(tmp_path: Path) -> Path:
    return write(tmp_path / "work/docs", brief="brief", diary="private")


async def test_repeating_an_old_command_does_not_override_a_newer_pattern(
    devices: Devices, docs: Path
) -> None:
    ana = await devices.add("ana")
    await ana.sync.add("boats/docs", docs, exclude=["!d*", "diary"])
    await ana.sync.add("boats/docs", exclude=["!d*"])
    assert await published(ana, docs) == ["brief"]
    await ana.sync.add("boats/docs", exclude=["!diary"])
    assert (await ana.sync.add("boats/docs", exclude=["diary"])).exclude == ("!d*", "diary")


async def test_share_after_a_stopped_folder_has_moved(devices: Devices, docs: Path, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await ana.sync.add("boats/docs", docs, exclude=["diary"], include=["brief", "diary"])
    await ana.sync.remove("boats/docs")
    moved = write(docs.rename(tmp_path / "docs"), other="other")
    assert (await ana.share(moved, force=True)).files == 1
    assert (await ana.share(moved, force=True, reset=["include"])).files == 2


async def test_a_group_folder_that_replaces_another(devices: Devices, docs: Path, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await ana.sync.add("boats/docs", docs, exclude=["diary"])
    await ana.sync.remove("boats/docs")
    await ana.sync.add("boats", tmp_path / "first", exclude=["!d*"], quota_bytes=1 << 30)
    write(docs, {".env": "secret"})
    assert (await ana.sync.add("boats", docs.parent)).quota_bytes == 1 << 30
    await ana.sync.add("boats/docs", docs, mode="two-way")
    assert await published(ana, docs) == ["brief"]


@pytest.mark.ci_cases("docs/diary")
@pytest.mark.parametrize("pattern", ["docs/diary", "*/diary", "**/docs/diary", "docs/**/diary"])
async def test_a_subdirectory_of_a_stopped_folder(devices: Devices, docs: Path, pattern: str) -> None:
    ana = await devices.add("ana")
    await ana.sync.add("boats/work", docs.parent, exclude=[pattern])
    await ana.sync.remove("boats/work")
    await ana.sync.add("boats/papers", docs)
    assert await published(ana, docs, "papers") == ["brief"]


async def test_the_parent_of_a_stopped_folder(devices: Devices, docs: Path) -> None:
    ana = await devices.add("ana")
    await ana.sync.add("boats/papers", docs, exclude=["/diary"])
    await ana.sync.remove("boats/papers")
    await ana.sync.add("boats/work", docs.parent)
    assert await published(ana, docs.parent) == ["docs/brief"]


async def test_the_new_target_of_a_link(devices: Devices, docs: Path, tmp_path: Path) -> None:
    ana, latest = await devices.add("ana"), tmp_path / "latest"
    await ana.share(docs, exclude=["diary"])
    await ana.unshare("boats/docs", force=True)
    latest.symlink_to(write(tmp_path / "first", brief="first"))
    await ana.send_only(latest)
    latest.unlink()
    latest.symlink_to(docs)
    assert await published(ana, latest) == ["brief"]


async def test_a_member_cannot_redirect_a_followed_link(devices: Devices, docs: Path, tmp_path: Path) -> None:
    ana, mal = await devices.add("ana"), await devices.add("mal")
    anas, mals = tmp_path / "anas", write(tmp_path / "runs", {"first/brief": "first"})
    (mals / "latest").symlink_to("first")
    await mal.share(mals)
    await ana.sync.add("boats/runs", anas, mode="receive-only")
    await arrives(anas / "latest/brief", "first")
    (anas / "data").symlink_to(docs.parent)
    await ana.send_only(anas / "latest")
    (write(mals, latest=None) / "latest").symlink_to("data/docs")
    await mal.share(mals, replace=True)
    await until((anas / "latest/diary").exists)
    await fails("unsafe-link", ana.sync.add("boats/latest"))
    assert await ana.file_paths("boats/latest") == ["brief"]


async def test_a_shared_link_keeps_its_name_and_exclusions(
    devices: Devices, docs: Path, tmp_path: Path
) -> None:
    ana, latest = await devices.add("ana"), tmp_path / "latest"
    latest.symlink_to(write(tmp_path / "first", brief="first"))
    await ana.share(latest, exclude=["diary"])
    latest.unlink()
    latest.symlink_to(docs)
    result = await ana.share(latest, replace=True)
    assert (result.name, result.version, result.files) == ("latest", 2, 1)


async def test_a_suggested_command_repeats_the_exclusions(
    devices: Devices, docs: Path, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ben.share(write(tmp_path / "papers", dict.fromkeys("abcdefgh", "first")))
    error = await fails("stale-copy", ana.share(docs, name="papers", replace=True, exclude=["diary"]))
    assert "--name papers --force --exclude=diary" in error.hint


async def test_nested_shares_have_each_others_exclusions(devices: Devices, docs: Path) -> None:
    ana, raw = await devices.add("ana"), write(docs.parent / "raw", scan="scan", notes="private")
    await ana.share(docs, exclude=["/diary"])
    assert (await ana.share(docs.parent, exclude=["/raw", "raw/notes"])).files == 1
    await ana.share(raw)
    assert await ana.file_paths("boats/raw") == ["scan"]


async def test_a_repeated_exclusion_overrides_a_negation(devices: Devices, docs: Path) -> None:
    ana = await devices.add("ana")
    await ana.share(write(docs, more="more text"), exclude=["diary", "!d*"])
    assert (await ana.share(docs, replace=True, exclude=["diary"])).files == 2


async def test_a_share_that_was_renamed_inside_a_stopped_folder(devices: Devices, docs: Path) -> None:
    ana = await devices.add("ana")
    (docs / "diary").unlink()
    await ana.share(docs)
    await ana.sync.add("boats", docs.parent, exclude=["docs/diary"])
    write(docs, diary="private")
    await ana.sync.remove("boats")
    await ana.sync.add("boats/docs", docs.rename(docs.with_name("papers")))
    assert await published(ana, docs.with_name("papers"), "docs") == ["brief"]
