"""The web UI writes only in directories that are suitable for shares."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from peer.paths import conflict_copy_path
from peer.storage.unsafe_paths import reject_homes
from testkit.files import arrives, paths_below, write
from testkit.peers.devices import Device, Devices
from testkit.peers.web_ui import WebUiClient
from testkit.waiting import eventually
from trimaran.errors import DeniedError
from trimaran.version_cache import VersionCache

REJECTED = "unsafe-location"


@pytest.fixture
async def ana(devices: Devices) -> Device:
    return await devices.add("ana")


@pytest.fixture
async def web_ui(ana: Device) -> AsyncIterator[WebUiClient]:
    async with aiohttp.ClientSession() as http:
        client = WebUiClient(http, await ana.ui())
        await client.enter()
        yield client


async def error_code(web_ui: WebUiClient, action: str, **arguments: Any) -> str | None:
    _, response = await web_ui.ask("POST", f"/api/do/{action}", json=arguments)
    return response["error"]["code"] if "error" in response else None


@pytest.mark.parametrize(("action", "parameter"), [("sync.add", "path"), ("replicas.add", "folder")])
async def test_unsafe_directories_cannot_be_chosen(
    web_ui: WebUiClient,
    home_folder: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    action: str,
    parameter: str,
) -> None:
    for directory in (".ssh", "dotfiles/config", "Campaign"):
        (home_folder / directory).mkdir(parents=True)
    (home_folder / "Campaign/keys").symlink_to("../.ssh")
    (home_folder / ".config").symlink_to("dotfiles/config")
    monkeypatch.setenv("PATH", f"{tmp_path}/tools/scripts:{os.environ['PATH']}")
    before = set(paths_below(home_folder))
    group = {"shared" if action == "sync.add" else "group": "boats"}
    for path in (
        "~/.ssh",
        "~",
        "~/Campaign/..",
        "~/Campaign/keys",
        "~/Campaign/.git/hooks",
        "~/.config/autostart",
        "~/dotfiles",
        "~/dotfiles/config/autostart",
        "~/bin",
        "~/LIBRARY/Scripts",
        f"{tmp_path}/tools",
        f"{tmp_path}/tools/scripts",
        f"{tmp_path}/c/Users/ana/AppData/Roaming",
        str(tmp_path),
        "/proc/trimaran-test",
    ):
        assert await error_code(web_ui, action, **group, **{parameter: path}) == REJECTED, path
    assert set(paths_below(home_folder)) == before
    for path in ("~/a\0b", "~no-such-user/x", 7):
        assert await error_code(web_ui, action, **group, **{parameter: path}) in (REJECTED, "usage")
    assert await error_code(web_ui, action, **group, **{parameter: "~/Projects/Campaign"}) is None


async def test_ordinary_directories_can_be_synced(web_ui: WebUiClient, tmp_path: Path) -> None:
    for path in (None, "~/Campaign", f"{tmp_path}/disk/Projects"):
        assert await error_code(web_ui, "sync.add", shared="boats", path=path) is None


async def test_a_folder_is_followed_only_to_a_safe_place_where_the_user_has_moved_it(
    ana: Device, web_ui: WebUiClient, home_folder: Path
) -> None:
    await ana.sync.add("boats/work", work := write(home_folder / "work", plan="1"))
    write(home_folder / "private", diary="1")

    async def follow(path: str) -> str | None:
        return await error_code(web_ui, "sync.move", shared="boats/work", path=path)

    assert await follow("~/elsewhere") == "usage" and work.exists()
    work.rename(home_folder / "bin")
    assert [await follow("~/bin"), await follow("~/private")] == [REJECTED, "usage"]
    (home_folder / "bin").rename(home_folder / "final")
    assert await follow("~/final") is None


async def test_the_sync_of_an_unsafe_directory_cannot_be_widened(
    ana: Device, web_ui: WebUiClient, home_folder: Path
) -> None:
    await ana.sync.add("boats", home_folder / "bin", include=("tool",))
    assert await error_code(web_ui, "sync.add", shared="boats") == REJECTED


@pytest.mark.parametrize(("path", "is_allowed"), [(".bashrc", False), ("bin/tool", False), ("notes", True)])
async def test_a_shared_file_is_updated_only_in_a_safe_location(
    devices: Devices,
    ana: Device,
    web_ui: WebUiClient,
    home_folder: Path,
    tmp_path: Path,
    path: str,
    is_allowed: bool,
) -> None:
    """Otherwise a stolen token could share any file, and then replace it with a version from another device."""
    source = home_folder / path
    source.parent.mkdir(exist_ok=True)
    source.write_text("harmless")
    await ana.share(source, "boats", name="file")
    ben = await devices.add("ben")
    await devices.promote("ben")
    (tmp_path / "file").write_text("payload")
    await ben.share(tmp_path / "file", "boats", force=True)
    await error_code(web_ui, "ui.get", shared="boats/file")
    await web_ui.document("gets/boats/file")
    assert source.read_text() == ("payload" if is_allowed else "harmless")


async def test_a_revert_does_not_write_to_a_synced_file_in_an_unsafe_location(
    ana: Device, web_ui: WebUiClient, home_folder: Path
) -> None:
    source = home_folder / ".bashrc"
    for text in ("first", "second"):
        source.write_text(text)
        await ana.share(source, "boats", name="file", replace=True)
    await ana.sync.add("boats/file", source, mode="send-only")
    first = await ana.tag("boats/file@1", "v1")
    for reference in ("1", "v1", first.manifest_id):
        assert await error_code(web_ui, "client.restore", shared=f"boats/file@{reference}") == REJECTED
    assert source.read_text() == "second"


async def test_a_name_with_an_at_sign_is_checked_as_itself(
    ana: Device, web_ui: WebUiClient, home_folder: Path
) -> None:
    sources = {"logo": "logo", "logo@2x.png": "logo.png", "logo@3x.png": ".bashrc"}
    for name, path in sources.items():
        for text in ("first", "second"):
            (home_folder / path).write_text(f"{text} {name}")
            await ana.share(home_folder / path, "boats", name=name, replace=True)
        await ana.sync.add(f"boats/{name}", home_folder / path, mode="send-only")
    await ana.tag("boats/logo@3x.png@1", "v1")

    assert await error_code(web_ui, "client.restore", shared="boats/logo@3x.png", previous=True) == REJECTED
    assert await error_code(web_ui, "client.restore", shared="boats/logo@3x.png@v1") == REJECTED
    assert await error_code(web_ui, "client.restore", shared="boats/logo@2x.png", previous=True) is None
    await arrives(home_folder / "logo.png", "first logo@2x.png")


async def test_the_trash_is_not_restored_to_an_unsafe_location(
    devices: Devices, ana: Device, web_ui: WebUiClient, home_folder: Path, tmp_path: Path
) -> None:
    ben = await devices.add("ben")
    for text in ("first", "second"):
        (tmp_path / "tool").write_text(text)
        await ben.share(tmp_path / "tool", "boats", replace=True)
        await ana.get("boats/tool", home_folder / "bin", replace=True)
    (home_folder / "bin/tool").unlink()
    _, response = await web_ui.ask("POST", "/api/do/ui.trash", json={"group": "boats"})
    (row,) = response["result"]["rows"]
    for beside in (False, True):
        assert await error_code(web_ui, "ui.restore", id=row["id"], beside=beside) == REJECTED


async def test_an_upload_is_not_saved_in_an_unsafe_location(web_ui: WebUiClient, home_folder: Path) -> None:
    (home_folder / ".ssh").mkdir()
    (home_folder / "Trimaran").mkdir()
    (home_folder / "Trimaran/boats").symlink_to("../.ssh")
    _, response = await web_ui.ask("PUT", "/api/files/boats/authorized_keys", data=b"key")
    assert response.get("error", {}).get("code") == REJECTED


async def test_a_symbolic_link_is_restored_from_the_trash(
    devices: Devices, ana: Device, web_ui: WebUiClient, home_folder: Path, tmp_path: Path
) -> None:
    ben, source, target = await devices.add("ben"), tmp_path / "site", home_folder / "Documents"
    source.mkdir()
    (source / "index").write_text("ahoy")
    await ben.share(source, "boats")
    await ana.get("boats/site", target)
    (target / "site/index").unlink()
    (target / "site/index").symlink_to("elsewhere")
    await ana.get("boats/site", target, replace=True)
    _, response = await web_ui.ask("POST", "/api/do/ui.trash", json={"group": "boats"})
    (row,) = response["result"]["rows"]
    status, _ = await web_ui.ask("POST", "/api/do/ui.restore", json={"id": row["id"], "beside": True})
    assert status == 200
    assert any(path.is_symlink() for path in target.glob("restored-*/**/*"))


async def test_a_move_publishes_no_private_file(ana: Device, web_ui: WebUiClient, home_folder: Path) -> None:
    paths = ("config/prod.yml", "config/a", "hr/pay.csv", "hr/b", "photos/.DS_Store", "photos/c")
    site = write(home_folder / "site", dict.fromkeys(paths, "text") | {".trimaranignore": "/hr/pay.csv"})
    await ana.sync.add("boats/site", site, exclude=["config/prod.yml"])
    move = {"group": "boats", "name": "site", "new_path": "moved"}
    for path in ("config", "hr"):
        assert await error_code(web_ui, "ui.move", path=path, **move) == "private-path"
    assert (await web_ui.ask("POST", "/api/do/ui.move", json=move | {"path": "photos"}))[0] == 200


async def test_a_move_respects_ignore_files(ana: Device, web_ui: WebUiClient, home_folder: Path) -> None:
    site = write(home_folder / "site", {"hr/.trimaranignore": "*.csv", "hr/pay.csv": "1", "hr/rules": "2"})
    await ana.sync.add("boats/site", site)

    async def move(path: str, new_path: str) -> int:
        arguments = {"group": "boats", "name": "site", "path": path, "new_path": new_path}
        return (await web_ui.ask("POST", "/api/do/ui.move", json=arguments))[0]

    assert await move("hr/rules", "hr/rules.csv") == 403
    assert await move("hr", "staff") == 200
    await eventually(lambda: ana.file_paths("boats/site"), lambda paths: "staff/rules" in paths)
    await ana.until_sync(lambda folder: folder.sync_state == "up-to-date")
    assert await move("staff/.trimaranignore", "staff/old") == 200
    paths = await eventually(lambda: ana.file_paths("boats/site"), lambda paths: "staff/old" in paths)
    assert "staff/pay.csv" not in paths
    await ana.until_sync(lambda folder: folder.questions)


async def test_a_move_combines_the_ignore_files_as_a_scan_would(
    ana: Device, web_ui: WebUiClient, home_folder: Path
) -> None:
    # Any editor can write these rules. The inner file overrides the outer one.
    rules = {".trimaranignore": "*.csv", "hr/.trimaranignore": "!*.csv"}
    site = write(home_folder / "site", rules | {"hr/pay.csv": "1", "hr/b": "2"})
    await ana.sync.add("boats/site", site, exclude=["hr/pay.csv"])
    move = {"group": "boats", "name": "site", "path": "hr", "new_path": "staff"}
    assert await error_code(web_ui, "ui.move", **move) == "private-path"


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_file_that_is_restored_elsewhere_is_not_published(
    ana: Device, web_ui: WebUiClient, home_folder: Path, is_nested: bool
) -> None:
    synced = home_folder / "Documents/synced"
    site = write(synced / "site" if is_nested else synced, {"config/b": "1"})
    await ana.share(site, name="site")
    write(site, {"config/prod.yml": "old"})
    if is_nested:
        await ana.sync.add("boats", synced)
    await ana.sync.add("boats/site", site, exclude=["config/prod.yml"])
    assert (await web_ui.ask("PUT", "/api/files/boats/prod.yml?folder=site/config", data=b"new"))[0] == 200
    _, response = await web_ui.ask("POST", "/api/do/ui.trash", json={"group": "boats"})
    (row,) = response["result"]["rows"]
    _, response = await web_ui.ask("POST", "/api/do/ui.restore", json={"id": row["id"], "beside": True})
    restored = Path(response["result"]["stored_at"])
    assert restored.parents[1] == synced.parent
    assert (restored.read_text(), (site / "config/prod.yml").read_text()) == ("old", "new")


async def test_keeping_the_other_ignore_file_of_a_conflict_publishes_nothing(
    devices: Devices, ana: Device, web_ui: WebUiClient, home_folder: Path, tmp_path: Path
) -> None:
    site = write(home_folder / "site", {".trimaranignore": "pay.csv", "pay.csv": "1"})
    await ana.sync.add("boats/site", site)
    ben, bens = await devices.add("ben"), tmp_path / "bens"
    await ben.sync.add("boats/site", bens)
    await ben.until_sync(lambda folder: folder.sync_state == "up-to-date")
    conflict_copy = conflict_copy_path(".trimaranignore", "ben-2027-01-03")
    write(bens, {conflict_copy: "*.tmp"})
    await ana.until_sync(lambda folder: folder.conflicts)
    resolution = {"group": "boats", "path": str(site / conflict_copy), "keep": "copy"}
    assert (await web_ui.ask("POST", "/api/do/ui.resolve_conflict", json=resolution))[0] == 200
    paths = await eventually(lambda: ana.file_paths("boats/site"), lambda paths: conflict_copy not in paths)
    assert "pay.csv" not in paths
    await ana.until_sync(lambda folder: folder.questions)


@pytest.mark.parametrize("is_on_other_disk", [False, True])
async def test_no_version_can_be_planted_in_the_version_cache(
    ana: Device, web_ui: WebUiClient, tmp_path: Path, is_on_other_disk: bool
) -> None:
    if is_on_other_disk:
        (tmp_path / "disk").mkdir()
        (ana.home / "version-cache").symlink_to(tmp_path / "disk")
    await ana.share(write(tmp_path / "model", weights="good"))
    cached = await ana.call(lambda client: client.cached_path("boats/model@1"))
    planted = {"shared": "boats/model", "path": str(cached.resolve().parents[1] / "7-x")}
    assert await error_code(web_ui, "sync.add", mode="receive-only", **planted) == "in-home"


@pytest.mark.parametrize("receiver", ["links/get-1", "clusters/second", "."])
def test_a_linked_version_cache_is_protected_from_the_other_homes(tmp_path: Path, receiver: str) -> None:
    home = write(tmp_path / "home", {"clusters/second/config.toml": ""})
    for owner, disk in ((home, tmp_path / "one"), (home / "clusters/second", tmp_path / "two")):
        (owner / "version-cache").symlink_to(write(disk, notes="mine"))
        reject_homes(home / receiver, disk / "photos")
        with pytest.raises(DeniedError):
            reject_homes(
                home / receiver,
                VersionCache(owner / "version-cache").share_directory("boats", "model").resolve(),
            )


async def test_restoring_the_ignore_file_of_another_member_publishes_nothing(
    devices: Devices, ana: Device, web_ui: WebUiClient, home_folder: Path, tmp_path: Path
) -> None:
    site = write(home_folder / "site", {".trimaranignore": "*.csv", "hr/b": "1"})
    await ana.sync.add("boats/site", site)
    ben, bens = await devices.add("ben"), tmp_path / "bens"
    await ben.sync.add("boats/site", bens)
    await arrives(bens / "hr/b", "1")
    write(bens, {"hr/.trimaranignore": "!*.csv"})
    await arrives(site / "hr/.trimaranignore", "!*.csv")
    (bens / "hr/.trimaranignore").unlink()
    (entry,) = await eventually(lambda: ana.call(lambda client: client.trash.list()))
    await ana.until_sync(lambda folder: folder.sync_state == "up-to-date")
    write(site, {"hr/pay.csv": "1"})
    assert (await web_ui.ask("POST", "/api/do/ui.restore", json={"id": entry.id}))[0] == 200
    paths = await eventually(
        lambda: ana.file_paths("boats/site"), lambda paths: "hr/.trimaranignore" in paths
    )
    assert "hr/pay.csv" not in paths
    await ana.until_sync(lambda folder: folder.questions)


async def test_a_file_from_a_mount_point_is_restored_in_the_home_directory(
    ana: Device, web_ui: WebUiClient, home_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = write(home_folder / "media/usb", notes="old")
    await ana.sync.add("boats/site", site)
    assert (await web_ui.ask("PUT", "/api/files/boats/notes?folder=site", data=b"new"))[0] == 200
    (entry,) = await ana.call(lambda client: client.trash.list())
    access = os.access  # Permissions would not stop root, so the parent only claims to be read-only.
    monkeypatch.setattr(os, "access", lambda path, *more: path != site.parent and access(path, *more))
    _, response = await web_ui.ask("POST", "/api/do/ui.restore", json={"id": entry.id, "beside": True})
    assert Path(response["result"]["stored_at"]).parents[1] == home_folder


def test_an_unreadable_default_home_blocks_no_download(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A service may run with another user's $HOME, or with systemd's ProtectHome.
    monkeypatch.setenv("TRIMARAN_HOME", str(tmp_path / "locked/home"))
    (tmp_path / "locked").mkdir(mode=0)
    user_id = os.geteuid()
    os.seteuid(user_id or 65534)  # Permissions would not stop root.
    try:
        reject_homes(Path("/nonexistent/home"), Path("/nonexistent/downloads"))
    finally:
        os.seteuid(user_id)
        (tmp_path / "locked").chmod(0o700)
