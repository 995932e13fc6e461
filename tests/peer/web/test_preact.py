"""The vendored Preact, and the components that must stop acting as soon as they unmount."""

from __future__ import annotations

import base64
import hashlib
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from testkit import video
from testkit.browser import ROOT, Browser
from testkit.files import write
from testkit.peers.devices import Devices

SEARCH_DEBOUNCE_MS = 200  # As in group.js.
DRAW_FRAME = """() => {
    const canvas = Object.assign(document.createElement("canvas"), { width: 320, height: 180 });
    canvas.getContext("2d", { alpha: false });
    return canvas.toDataURL("image/webp", 0.8).split(",")[1];
}"""
HAS_DURATION = "(seconds) => document.querySelector('video')?.duration === seconds"
# Preact runs effects in a task after the next frame.
AFTER_EFFECTS = "async () => { for (const _ of [1, 2, 3]) await new Promise(requestAnimationFrame); }"


def test_the_vendored_files_are_those_that_the_update_script_wrote() -> None:
    directory = ROOT / "peer/web/preact"
    assert (directory / "SHA256SUMS").read_text().splitlines() == [
        f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}"
        for file in sorted(directory.glob("*.mjs"))
    ]


@pytest.mark.slow
async def test_a_pending_search_does_not_apply_to_the_next_folder(
    devices: Devices, browser: Browser, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    await ana.share(write(tmp_path / "plans", {"hull.txt": "hull"}), "boats")
    page = await browser.open(await ana.ui())
    folder = page.get_by_role("link", name="plans", exact=True)
    await folder.wait_for()
    await page.evaluate(AFTER_EFFECTS)
    await page.clock.pause_at(datetime.now(UTC) + timedelta(minutes=1))

    await page.get_by_label("Search", exact=True).fill("keel")
    await page.clock.run_for(SEARCH_DEBOUNCE_MS - 1)
    await folder.click()
    await page.get_by_placeholder("Search plans").wait_for()
    await page.clock.run_for(SEARCH_DEBOUNCE_MS)
    assert await page.evaluate("location.hash") == "#/group/boats/files/plans"


@pytest.mark.slow
async def test_a_new_version_of_a_playing_video_starts_at_the_beginning(
    devices: Devices, browser: Browser, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    page = await browser.open(await ana.ui())
    frame = video.key_frame(base64.b64decode(await page.evaluate(DRAW_FRAME)))

    async def publish(seconds: int) -> None:
        (tmp_path / "regatta.webm").write_bytes(video.webm([frame] * seconds, 1000))
        await ana.share(tmp_path / "regatta.webm", "boats", replace=True)

    await publish(200)
    await page.get_by_role("button", name="regatta.webm", exact=True).click()
    await page.wait_for_function(HAS_DURATION, arg=200)
    await page.locator("video").evaluate("(video) => { video.currentTime = 50; return video.play(); }")
    await page.wait_for_function("() => document.querySelector('video').currentTime > 50")
    await publish(300)
    await page.wait_for_function(HAS_DURATION, arg=300)
    await page.evaluate(AFTER_EFFECTS)
    assert await page.locator("video").evaluate("(video) => video.currentTime") == 0
