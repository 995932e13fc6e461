"""Browser tests of the swarm view, the cluster view, the thumbnail grid, and next and previous in previews."""

from __future__ import annotations

import base64
import os
from pathlib import Path
from typing import Any

import pytest

from testkit.browser import WANTS_SCREENSHOTS, Browser, assert_accessible, take_screenshot
from testkit.browser_steps import open_advanced
from testkit.peers.devices import Devices
from testkit.trackers.in_memory import stop_node
from trimaran.hints import command_line

pytestmark = pytest.mark.slow

PHONE = {"width": 375, "height": 740}
DRAW = """(count) => Array.from({ length: count }, (_, index) => {
    const canvas = Object.assign(document.createElement("canvas"), { width: 900, height: 600 }), pen = canvas.getContext("2d");
    const fill = (lightness, path) => { pen.fillStyle = `hsl(${index * 47} 55% ${lightness}%)`; pen.fill(new Path2D(path)); };
    fill(75, "M0 0h900v600H0z");
    fill(45, "M0 420h900v180H0z");
    fill(20, `M${250 + (index * 67) % 300} 450h260l-40 30h-200zm125-10v-330l-115 330zm15 0v-280l110 280z`);
    return canvas.toDataURL("image/jpeg").split(",")[1];
})"""
CLEAN_MESSAGES = """async (messages) => {
    const { highlightCommands, withoutCommands } = await import("/components.js");
    const text = (part) => (typeof part === "string" ? part : `<${part.props.children}>`);
    return messages.map((message) => [highlightCommands(message).map(text).join(""), withoutCommands(message)]);
}"""


async def assert_fits_a_phone(page: Any) -> None:
    await page.set_viewport_size(PHONE)
    await assert_accessible(page)
    assert await page.locator("main").evaluate("(main) => main.scrollWidth <= main.clientWidth")


@pytest.mark.long
async def test_the_swarm_view_follows_the_loss_of_a_seeder(
    devices: Devices, browser: Browser, tmp_path: Path
) -> None:
    ana, ben, cho, dan = [await devices.add(user) for user in ("ana", "ben", "cho", "dan")]
    file = tmp_path / "regatta.bin"
    file.write_bytes(os.urandom(60 << 20))
    for seeder in (ana, ben):
        await seeder.share(file, "boats")
    page = await browser.open(await cho.ui())
    # dan slows down with a part of the file, so the other pieces stay rarer.
    await dan.limit(download=8 << 20, upload=100 << 10)
    await dan.sync.add("boats", tmp_path / "dans", mode="receive-only")
    await dan.until_transfers(lambda rows: rows and rows[0].done_bytes > 16 << 20)
    await dan.limit(download=64 << 10)

    await cho.limit(download=2 << 20)
    await page.get_by_role("button", name="Download regatta.bin").click()
    await page.get_by_role("link", name="Transfers").click()
    await open_advanced(page)
    pieces, peers = page.get_by_role("img", name="Piece map"), page.get_by_role("table", name="Peers")
    await pieces.locator(".missing", has_text="3").first.wait_for()
    await pieces.locator(".verified", has_text="2").nth(30 if WANTS_SCREENSHOTS else 4).wait_for()
    assert await pieces.locator(".piece").count() == 120
    assert await peers.locator("bdi").all_inner_texts() == ["ana", "ben", "dan"]
    await take_screenshot(page, "page-swarm")
    await cho.limit(download=64 << 10)  # The download must outlast the remaining checks.
    await assert_accessible(page)

    await ben.stop()
    await peers.get_by_role("row", name="ben").get_by_text("Disconnected").wait_for()
    await ana.stop()
    await pieces.locator(".unavailable").first.wait_for()
    await assert_fits_a_phone(page)
    await page.get_by_role("button", name="regatta.bin", exact=True).click()
    await open_advanced(page.get_by_role("dialog"))
    await page.get_by_role("dialog").get_by_role("img", name="Piece map").wait_for()
    await assert_accessible(page)


async def test_the_cluster_view_follows_a_failover(devices: Devices, browser: Browser) -> None:
    ana, cluster = await devices.add("ana"), devices.trackers.cluster
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Trackers").click()
    await page.get_by_text(f"n1 leads term {cluster.term}.").wait_for()
    await page.get_by_role("row", name="n2").get_by_text("0 entries").wait_for()

    await stop_node(devices.trackers.nodes.pop(0))
    cluster.nodes["n1"].cut_off = True
    cluster.elect("n2")
    await page.get_by_text(f"n2 leads term {cluster.term}.").wait_for()
    await page.get_by_role("row", name="n1").get_by_text("Unreachable").wait_for()
    await page.get_by_role("row", name="n2").get_by_text("leader").wait_for()
    await assert_fits_a_phone(page)


@pytest.mark.long
async def test_pictures_have_thumbnails_and_previews_have_next_and_previous(
    devices: Devices, browser: Browser, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    page = await browser.open(await ben.ui())
    shoot = tmp_path / "Shoot"
    (shoot / "raw").mkdir(parents=True)
    (shoot / "broken.png").write_text("This is not a picture.")
    for number, picture in enumerate(await page.evaluate(DRAW, 120)):
        (shoot / f"IMG_{number:03}.jpg").write_bytes(base64.b64decode(picture))
    await ana.share(shoot, "boats")

    def tile(name: str) -> Any:
        return page.get_by_role("row").filter(has_text=name)

    await page.get_by_role("link", name="Shoot").click()
    for number in range(16):
        await tile(f"IMG_{number:03}").locator("canvas").wait_for()
    assert await page.locator("canvas").count() < 50, "only the tiles near the viewport exist"
    for name in ("raw", "broken.png"):
        assert await tile(name).locator(".thumbnail .icon").is_visible()
    assert await ben.transfers.list() == [], "thumbnails need no download"
    await take_screenshot(page, "page-grid")
    await assert_accessible(page)

    box = await tile("IMG_000").locator("canvas").bounding_box()
    await page.mouse.click(box["x"] + box["width"] / 2, box["y"] + box["height"] / 2)
    await page.get_by_alt_text("Preview of IMG_000.jpg").wait_for()
    await page.get_by_role("button", name="Next file").click()
    await page.get_by_alt_text("Preview of IMG_001.jpg").wait_for()
    await assert_accessible(page)
    # Going back skips the folder, and wraps around to a row that is not loaded yet.
    for name in ("IMG_000.jpg", "broken.png", "IMG_119.jpg"):
        await page.keyboard.press("ArrowLeft")
        await page.get_by_role("dialog", name=name).wait_for()
    await page.keyboard.press("Escape")

    await page.get_by_role("button", name="IMG_000.jpg", exact=True).press("End")
    await tile("IMG_119").locator("canvas").wait_for()
    await page.keyboard.press("ArrowLeft")
    await page.locator(".name:focus", has_text="IMG_118").wait_for()
    await assert_fits_a_phone(page)
    await page.get_by_role("button", name="List", exact=True).click()
    await page.reload()
    await tile("IMG_000").wait_for()
    assert await page.locator("canvas").count() == 0, "the choice is remembered"


async def test_messages_have_no_backticks_and_can_omit_commands(devices: Devices, browser: Browser) -> None:
    page = await browser.open(await (await devices.add("ana")).ui())
    get = command_line("get", "boats/my plan.txt", replace=True)
    messages = [
        f"Version 2 is newer. To download it: `{get}`. Or wait.",
        f"a.txt is pinned; to sync again: {get}",
    ]
    assert await page.evaluate(CLEAN_MESSAGES, messages) == [
        [f"Version 2 is newer. To download it: <{get}>. Or wait.", "Version 2 is newer"],
        [f"a.txt is pinned; to sync again: <{get}>", "a.txt is pinned"],
    ]
