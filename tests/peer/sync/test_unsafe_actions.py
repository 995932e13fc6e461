"""No action of the user gives received content a path that an update would refuse."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from peer.paths import conflict_copy_path
from testkit.files import arrives, write
from testkit.peers.devices import Device, Devices, fails
from testkit.peers.web_ui import web_ui
from testkit.waiting import until

LABEL = "eve-2027-01-02"
HEAD = "ref: refs/heads/main"


@pytest.fixture(autouse=True)
def home_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The web UI writes only below the user's home directory."""
    monkeypatch.setenv("HOME", str(tmp_path))


async def receive(
    devices: Devices, tmp_path: Path, files: dict[str, str], **options: Any
) -> tuple[Device, Device]:
    """Let Ana sync the directory `anas`, which Eve publishes from `eves`. Return both devices."""
    ana, eve = await devices.add("ana"), await devices.add("eve")
    await eve.share(write(tmp_path / "eves", files | {"readme": "hello"}), "boats", name="work")
    await ana.sync.add("boats/work", tmp_path / "anas", **options)
    await arrives(tmp_path / "anas/readme", "hello")
    return ana, eve


async def keep_copy(device: Device, path: Path) -> str:
    """Click "Keep the conflict copy", and return the code of the error, or ""."""
    await device.until_sync(lambda folder: str(path) in [conflict.path for conflict in folder.conflicts])
    async with web_ui(device) as page:
        arguments = {"group": "boats", "path": str(path), "keep": "copy"}
        status, body = await page.ask("POST", "/api/do/ui.resolve_conflict", json=arguments)
    return "" if status == 200 else str(body["error"]["code"])


@pytest.mark.parametrize("disguised", ["HEAD", "refs"])
async def test_a_repository_with_a_part_that_is_named_like_a_conflict_copy_is_skipped(
    devices: Devices, tmp_path: Path, disguised: str
) -> None:
    names = {
        name: conflict_copy_path(name, LABEL) if name == disguised else name for name in ("HEAD", "refs")
    }
    ana, _ = await receive(
        devices, tmp_path, {f"tools/{names['HEAD']}": HEAD, f"tools/{names['refs']}/x": "x"}
    )
    await ana.until_left_out("unsafe-path")
    assert not (tmp_path / "anas/tools" / names["HEAD"]).exists()


async def test_keeping_a_conflict_copy_does_not_complete_a_repository(
    devices: Devices, tmp_path: Path
) -> None:
    conflict_copy = conflict_copy_path("tools/HEAD", LABEL)
    ana, _ = await receive(devices, tmp_path, {conflict_copy: HEAD})
    await arrives(tmp_path / "anas" / conflict_copy, HEAD)
    # Release 1.0 has accepted both parts from the group.
    write(tmp_path / "anas", {"tools/refs/x": "x"})
    assert await keep_copy(ana, tmp_path / "anas" / conflict_copy) == "unsafe-path"
    assert not (tmp_path / "anas/tools/HEAD").exists()


async def test_keeping_a_conflict_copy_does_not_plant_the_log_of_a_database(
    devices: Devices, tmp_path: Path
) -> None:
    # Only the name without the marker is that of a database's log.
    conflict_copy = f"notes.db-wal.conflict-{LABEL}"
    ana, _ = await receive(devices, tmp_path, {conflict_copy: "forged"})
    with closing(sqlite3.connect(tmp_path / "anas/notes.db")) as database:
        database.execute("CREATE TABLE notes (text)")
    assert await keep_copy(ana, tmp_path / "anas" / conflict_copy) == "side-file"


async def test_a_conflict_at_an_accepted_unsafe_path_can_be_resolved(
    devices: Devices, tmp_path: Path
) -> None:
    conflict_copy = conflict_copy_path(".vscode/settings.json", LABEL)
    ana, _ = await receive(devices, tmp_path, {conflict_copy: "{}"}, allow_unsafe=[".vscode"])
    assert await keep_copy(ana, tmp_path / "anas" / conflict_copy) == ""
    assert (tmp_path / "anas/.vscode/settings.json").read_text() == "{}"


async def test_the_trash_does_not_bring_back_a_link_that_has_become_unsafe(
    devices: Devices, tmp_path: Path
) -> None:
    write(tmp_path / "eves", {"public/page": "page"}).joinpath("drafts").symlink_to("public")
    ana, eve = await receive(devices, tmp_path, {})
    await until((link := tmp_path / "anas/drafts").is_symlink)
    (tmp_path / "eves/drafts").unlink()
    await eve.share(tmp_path / "eves", "boats", name="work", replace=True)
    await until(lambda: not link.is_symlink())
    await ana.sync.add("boats/work", tmp_path / "anas", exclude=["/drafts/*.txt"])
    await fails("unsafe-link", ana.trash.restore(link))


async def test_the_trash_does_not_complete_a_repository(devices: Devices, tmp_path: Path) -> None:
    ana, eve = await receive(
        devices,
        tmp_path,
        {"tools/HEAD": HEAD, "tools/config": "x", ".vscode/a": "a"},
        allow_unsafe=[".vscode"],
    )
    anas = tmp_path / "anas"
    await arrives(anas / "tools/HEAD", HEAD)
    write(tmp_path / "eves", {"tools/HEAD": None, ".vscode/a": None})
    await eve.share(tmp_path / "eves", "boats", name="work", replace=True)
    await until(lambda: not (anas / "tools/HEAD").exists() and not (anas / ".vscode/a").exists())
    await eve.share(write(tmp_path / "eves", {"tools/refs/x": "x"}), "boats", name="work", replace=True)
    await arrives(anas / "tools/refs/x", "x")

    await fails("unsafe-path", ana.trash.restore(anas / "tools/HEAD"))
    assert not (anas / "tools/HEAD").exists()
    await ana.trash.restore(anas / "tools/HEAD", tmp_path / "empty")
    await ana.trash.restore(anas / ".vscode/a")
