"""The web UI shows and sets tags, and shows a folder as it was."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from peer.rpc.host import HANDLERS
from state_machine.state.rows import file_key
from testkit.browser import Browser, assert_accessible
from testkit.browser_steps import click
from testkit.files import arrives, write
from testkit.peers.devices import Device, Devices
from testkit.peers.web_ui import web_ui
from trimaran.reports import Progress, State


async def share_versions(device: Device, folder: Path) -> None:
    """Share three versions of the folder `plans`."""
    for number in (1, 2, 3):
        write(folder, {"legs/route.txt": f"route {number}", "crew.txt": "crew " * number})
        await device.share(folder, "boats", name="plans", replace=True)


async def enter_tag(page: Any, number: int, tag: str) -> Any:
    await click(page, f"Tag…: version {number}")
    dialog = page.get_by_role("dialog", name=f"Tag version {number}")
    await dialog.get_by_role("textbox").fill(tag)
    await click(dialog, "Tag")
    return dialog


async def test_actions_take_tags_and_hashes(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await share_versions(ana, tmp_path / "plans")
    await ana.share(write(tmp_path, logo="large") / "logo", "boats", name="plans@2x.png")
    first = await ana.tag("boats/plans@1", "stable")

    async with web_ui(ana) as tab:

        async def do(action: str, **arguments: Any) -> Any:
            return (await tab.ask("POST", f"/api/do/{action}", json=arguments))[1]

        for reference in ("stable", first.manifest_id):
            listing = await do("ui.browse", shared=f"boats/plans@{reference}/legs")
            assert [entry["version"] for entry in listing["result"]["entries"]] == [1]
            preview = await do("ui.preview", shared=f"boats/plans@{reference}/legs/route.txt")
            assert await tab.ask("GET", preview["result"]["address"]) == (200, "route 1")
        preview = await do("ui.preview", shared="boats/plans@2x.png")
        assert await tab.ask("GET", preview["result"]["address"]) == (200, "large")

        # The user has confirmed a move away from version 2, but the tag names version 1 by now.
        moved = await do("client.tag", shared="boats/plans@3", tag="stable", previous=2)
        assert moved["error"]["code"] == "conflict"
        restored = await do("client.restore", shared="boats/plans@stable/crew.txt")
        assert restored["result"]["source_version"] == 1


async def test_a_tab_cannot_change_a_mirror_that_follows_a_tag(
    devices: Devices, tmp_path: Path, home_folder: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await share_versions(ana, tmp_path / "plans")
    await ana.tag("boats/plans@1", "stable")
    await ben.sync.add("boats/plans", tmp_path / "mirror", mode="mirror", tag="stable")
    await arrives(tmp_path / "mirror/legs/route.txt", "route 1")
    async with web_ui(ben) as tab:
        await tab.ask("POST", "/api/do/ui.get", json={"shared": "boats/plans"})
        await tab.document("gets/boats/plans")
        await ben.sync.remove("boats/plans", tmp_path / "mirror")
        stopped = {"shared": "boats/plans@stable", "path": str(tmp_path / "mirror")}
        _, response = await tab.ask("POST", "/api/do/sync.add", json=stopped)
        assert "is a mirror" in response["error"]["message"]
    assert (tmp_path / "mirror/legs/route.txt").read_text() == "route 1"
    assert (home_folder / "Trimaran/boats/plans/legs/route.txt").read_text() == "route 3"


@pytest.mark.slow
async def test_tags_are_created_moved_and_deleted(
    devices: Devices, browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await share_versions(ana, tmp_path / "plans")
    page = await browser.open(await ana.ui() + "/group/boats/files/plans")
    await click(page, "Versions")

    dialog = await enter_tag(page, 1, "no spaces")
    await dialog.get_by_text("cannot be a tag").wait_for()
    await click(dialog, "Cancel")
    await enter_tag(page, 1, "stable")
    await page.get_by_role("button", name="Delete the tag stable").wait_for()
    dialog = await enter_tag(page, 2, "stable")
    await page.get_by_text("stable names version 1.").wait_for()
    assert (await ana.files.info("boats/plans")).tags == {"stable": 1}
    await click(page, "Move")
    second = page.get_by_role("listitem").filter(has=page.get_by_role("button", name="Tag…: version 2"))
    await second.get_by_text("stable").wait_for()
    await assert_accessible(page)

    bens_page = await browser.open(await ben.ui() + "/group/boats/files/plans")
    await click(bens_page, "Versions")
    await bens_page.get_by_text("stable").wait_for()
    assert not await bens_page.get_by_role("button", name="tag").count()
    await ana.call(lambda client: client.sync.editors("boats/plans", "all"))
    dialog = await enter_tag(bens_page, 3, "stable")
    await dialog.get_by_text("ana has set the tag stable").wait_for()
    assert not await bens_page.get_by_role("button", name="Delete the tag").count()

    cancelled = asyncio.Event()

    async def download(
        host: object,
        shared: str,
        tag: str,
        move: bool,
        timeout_seconds: None,
        on_progress: Callable[..., None],
    ) -> None:
        on_progress(
            Progress(group="boats", name="plans", state=State.DOWNLOADING, done_bytes=1024, size_bytes=4096)
        )
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    monkeypatch.setitem(HANDLERS, "client.tag", download)
    dialog = await enter_tag(page, 3, "v3")
    await dialog.get_by_text("1.0 KiB of 4.0 KiB").wait_for()
    await click(dialog, "Cancel")
    await cancelled.wait()

    await click(page, "Delete the tag stable", "Delete")
    await second.get_by_text("stable").wait_for(state="detached")
    assert (await ana.files.info("boats/plans")).tags == {}


@pytest.mark.slow
async def test_a_folder_is_shown_as_it_was(
    devices: Devices, browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    await share_versions(ana, tmp_path / "plans")
    first_at = datetime.now(UTC) - timedelta(days=3)
    for node in devices.trackers.nodes:
        table, key = node.machine.state.versions, file_key("boats", "plans")
        first = table.get(key, "1")
        assert first is not None
        table.put(key, "1", replace(first, shared_ms=int(first_at.timestamp() * 1000)))
    page = await browser.open(await ana.ui() + "/group/boats/files/plans", timezone_id="Asia/Tokyo")
    banner = page.get_by_role("region", name="Earlier version")

    async def go_to(button: str, moment: datetime) -> None:
        await click(page, button)
        await page.get_by_label("Date and time").fill(f"{moment + timedelta(hours=9):%Y-%m-%dT%H:%M}")
        await click(page, "Show")

    await go_to("Go to a date", first_at - timedelta(minutes=1))
    await page.get_by_text("has no version of that time").wait_for()
    await go_to("Another date", first_at)
    await page.get_by_role("link", name="legs").click()
    await page.reload()
    await banner.get_by_text("Version 1,").wait_for()
    assert not await page.get_by_role("button", name="Add").count()
    await banner.get_by_role("button", name="Restore this folder").wait_for()
    await assert_accessible(page)

    await click(page, "route.txt")
    await page.get_by_text("route 1").wait_for()
    async with page.expect_download() as started:
        await click(page, "Download")
    download = await started.value
    assert download.suggested_filename == "route.txt"
    assert await asyncio.to_thread(Path(await download.path()).read_text) == "route 1"
    await click(page, "Close", "Restore this folder", "Restore")
    await page.get_by_role("button", name="Go to a date").wait_for()
    changes = await ana.diff("boats/plans@3")
    assert [change.path for change in changes] == ["legs/route.txt"]

    log = HANDLERS["client.log"]

    async def log_of_gone_versions(
        host: object, shared: str, count: int | None, since: None, on_note: Any
    ) -> Any:
        history = to_builtins(await log(host, shared, count, since, on_note))
        for change in history["changes"]:
            change |= {"is_gone": True, "available": "no"}
        return history

    monkeypatch.setitem(HANDLERS, "client.log", log_of_gone_versions)
    await click(page, "Versions", "Browse: version 2")
    await banner.get_by_text("Gone").wait_for()
    assert not await page.get_by_role("button", name="Restore").count()
    await click(page, "Back to the current version")
    await banner.wait_for(state="detached")
