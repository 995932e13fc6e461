"""A received symbolic link never resolves to a path outside the folder that receives it, wherever the peer moves it."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from testkit.files import paths_below
from testkit.peers.devices import Device, Devices
from testkit.peers.manifests import Content, read_content, write_content
from testkit.peers.web_ui import web_ui
from testkit.waiting import until
from trimaran.system.posix import entries

LINK = "a/b/c/d/notes"
TARGET = "../../../../.ssh"  # This is `docs/.ssh` only while the link is four folders deep.


def escaping_links(folder: Path) -> list[Path]:
    links = (path for path in paths_below(folder) if path.is_symlink())
    return [link for link in links if not link.resolve().is_relative_to(folder.resolve())]


async def publish(device: Device, source: Path, content: Content) -> None:
    shutil.rmtree(source, ignore_errors=True)
    await device.share(write_content(source, {"readme": b"text", **content}), "boats", replace=True)


@pytest.mark.parametrize(
    "successor",
    [{}, {LINK: b"a file"}, {LINK: "other"}, {LINK: None}, {"a": b"a file"}],
    ids=["nothing", "file", "link", "folder", "file-above"],
)
@pytest.mark.ci_cases("nothing", "link")
async def test_a_replaced_link_stays_inside_in_the_trash_and_can_be_restored(
    devices: Devices, tmp_path: Path, successor: Content
) -> None:
    mal, ana, folder = await devices.add("mal"), await devices.add("ana"), tmp_path / "crew"
    for content in ({LINK: TARGET}, successor):
        await publish(mal, tmp_path / "docs", content)
        await ana.get("boats/docs", folder, replace=True)
    assert escaping_links(folder) == []

    await ana.trash.restore(folder / "docs", tmp_path / "restored")
    assert read_content(tmp_path / "restored") == {f"docs/{LINK}": TARGET}
    assert list((folder / ".trimaran/trash").iterdir()) == []


async def test_a_new_link_stays_inside_at_every_step_of_an_update(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer can be killed at any step, and then the link stays where it is."""
    mal, ana, folder = await devices.add("mal"), await devices.add("ana"), tmp_path / "crew"
    await publish(mal, tmp_path / "docs", {LINK: b"a file"})
    await ana.get("boats/docs", folder)
    await publish(mal, tmp_path / "docs", {LINK: TARGET})
    escaped: list[Path] = []
    rename = entries._rename

    def check_and_rename(*arguments: Any) -> bool:
        escaped.extend(escaping_links(folder))
        return rename(*arguments)

    monkeypatch.setattr(entries, "_rename", check_and_rename)
    await ana.get("boats/docs", folder, replace=True)
    assert (folder / "docs" / LINK).is_symlink()
    assert escaped == []


async def test_the_losing_side_of_a_conflict_stays_inside(devices: Devices, tmp_path: Path) -> None:
    mal, ana, folder = await devices.add("mal"), await devices.add("ana"), tmp_path / "crew"
    await publish(mal, tmp_path / "docs", {LINK: b"a file"})
    await ana.sync.add("boats", folder, mode="receive-only", allow_unsafe=[".ssh"])
    await until((folder / "docs" / LINK).exists)
    (folder / "docs" / LINK).write_text("edited by ana")
    await publish(mal, tmp_path / "docs", {LINK: TARGET})
    await until((folder / "docs" / LINK).is_symlink)
    (conflict,) = (await ana.until_sync(lambda report: report.conflicts)).conflicts

    async with web_ui(ana) as ui:
        arguments = {"group": "boats", "path": conflict.path, "keep": "copy"}
        assert (await ui.ask("POST", "/api/do/ui.resolve_conflict", json=arguments))[0] == 200
    assert escaping_links(folder) == []
    (trashed,) = await ana.trash.list()
    await ana.trash.restore(trashed.id, tmp_path / "restored")
    assert escaping_links(tmp_path / "restored") == []
    await ana.trash.empty()
    assert list((folder / ".trimaran/trash").iterdir()) == []
