"""A member manages a synced folder in the browser, without a terminal."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from testkit.browser import Browser, assert_accessible, take_screenshot
from testkit.browser_steps import click
from testkit.files import arrives, names, write
from testkit.peers.devices import Devices, fast
from testkit.trackers.in_memory import unreachable
from testkit.waiting import eventually, until

pytestmark = pytest.mark.slow

# A device waits for the other's manifest, so that a slow machine does not make their versions diverge.
PATIENT = fast(unavailable_seconds=60)


@pytest.fixture(autouse=True)
def prompt_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peer.web.transfers.SYNCED_SECONDS", 0.2)
    monkeypatch.setattr("peer.web.transfers.PAUSE_SECONDS_MAX", 0.2)


async def until_title(page: Any, title: str) -> None:
    await eventually(page.title, lambda found: found == title)


async def test_select_pause_and_resolve_conflicts(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana = await devices.add("Ana", machine="laptop", timings=PATIENT)
    ben = await devices.add("Ben", timings=PATIENT)
    edited = ("brief.md", "budget.csv", "notes.txt")
    anas = write(home_folder / "anas", dict.fromkeys(edited, "first"))
    write(
        anas,
        {"raw video/take1.mov": bytes(300_000), "raw video/take2.mov": "2", "photos/cover.jpg": bytes(9000)},
    )
    await ana.sync.add("boats/Campaign", anas)
    bens = home_folder / "Trimaran/boats/Campaign"

    # Ben syncs one share, with only one file of a subfolder.
    page = await browser.open(await ben.ui())
    await page.get_by_role("link", name="Campaign").click()
    await page.get_by_role("heading", name="Campaign").wait_for()
    await click(page, "Sync this folder", "Contents of raw video")
    dialog = page.get_by_role("dialog")
    await dialog.get_by_role("checkbox", name="raw video").uncheck()
    await dialog.get_by_role("checkbox", name="take2.mov").check()
    await assert_accessible(page)
    await take_screenshot(page, "selective-sync")
    await click(page, "Start syncing")
    await page.get_by_role("link", name="Up to date").click()
    assert names(bens / "raw video") == {"take2.mov"} and (bens / "photos").exists()

    await ana.until_sync(lambda report: report.only_copies)
    await click(page, "Choose files…")
    await dialog.get_by_role("checkbox", name="photos").uncheck()
    await dialog.get_by_role("checkbox", name="raw video").check()
    await click(page, "Apply")
    await dialog.wait_for(state="detached")
    assert not (bens / "photos").exists()
    await arrives(bens / "raw video/take1.mov", bytes(300_000))

    await click(page, "Pause")
    await page.get_by_text("Paused", exact=True).wait_for()
    write(bens, {"brief.md": "Ben's text", "budget.csv": "Ben's sums", "notes.txt": "Ben's notes"})
    await page.get_by_text("Paused: 3 changes wait").wait_for()
    (before,) = await ana.ls("boats")
    write(anas, dict.fromkeys(edited, "by Ana"))
    await eventually(lambda: ana.ls("boats"), lambda files: files[0].size_bytes == before.size_bytes + 3)
    await click(page, "Resume")

    await until_title(page, "(3) Trimaran")
    await page.get_by_text("Ana and Ben both changed it").nth(2).wait_for()
    await page.get_by_text("Needs an answer").wait_for()
    sides = page.get_by_role("group", name="brief.md").get_by_role("figure")
    await sides.filter(has_text="Ana's").filter(has_text="6 B").get_by_text("by Ana").wait_for()
    await sides.filter(has_text="10 B").get_by_text("Ben's text").wait_for()
    await assert_accessible(page)
    await take_screenshot(page, "synced-folders")
    for name, answer in zip(edited, ("Keep Ana's", "Keep Ben's", "Keep both"), strict=True):
        await click(page.get_by_role("group", name=name), answer)
        await page.get_by_role("group", name=name).wait_for(state="detached")
    await until_title(page, "Trimaran")
    await arrives(anas / "budget.csv", "Ben's sums")
    (kept,) = bens.glob("notes (Ben *).txt")
    await arrives(anas / kept.name, "Ben's notes")
    await until(lambda: names(anas) == {*edited, kept.name, "photos", "raw video"})
    assert (bens / "brief.md").read_text() == (bens / "notes.txt").read_text() == "by Ana"
    assert names(anas / "photos") == {"cover.jpg"}

    # The trash has each side that was discarded, once, and no side that was kept.
    await page.get_by_role("link", name="boats", exact=True).click()
    await page.get_by_role("link", name="Trash").click()
    trashed = page.get_by_role("region", name="Trash").get_by_role("listitem")
    await trashed.filter(has_text="brief.conflict").get_by_text("Deleted by Ben").wait_for()
    await trashed.filter(has_text="budget.csv").get_by_text("Replaced on this device").wait_for()
    assert await trashed.filter(has_text=".conflict").count() == 1
    await page.get_by_role("link", name="Synced folders").click()

    # Deselecting spares what only this device has, and says so.
    await click(page, "Pause")
    await page.get_by_text("Paused", exact=True).wait_for()
    write(bens, {"raw video/draft.mov": "unpublished"})
    await click(page, "Choose files…")
    await dialog.get_by_role("checkbox", name="raw video").uncheck()
    await click(page, "Apply")
    await page.get_by_text("Files that are not shared yet stay in").wait_for()
    assert (bens / "raw video/draft.mov").exists()

    # Selecting it again asks first.
    await click(page, "Resume", "Choose files…")
    await dialog.get_by_role("checkbox", name="raw video").check()
    await click(page, "Apply")
    await page.get_by_label("Files to share").get_by_text("draft.mov").wait_for()
    await click(page.get_by_role("dialog", name="Share your own files?"), "Share")
    await arrives(anas / "raw video/draft.mov", "unpublished")


async def test_answer_questions_and_change_files(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana = await devices.add("Ana", machine="laptop", timings=PATIENT)
    ben = await devices.add("Ben", timings=PATIENT)
    photos = {f"{number}.jpg": f"photo {number}" for number in range(20)}
    anas, bens = write(home_folder / "anas", brief="brief", draft="draft"), home_folder / "Campaign"
    write(anas / "photos", photos)
    await ana.sync.add("boats/Campaign", anas)
    await ben.sync.add("boats/Campaign", bens)
    page = await browser.open(await ben.ui())
    await ben.until_sync(lambda report: report.present and report.sync_state == "up-to-date")
    # The navigation moves until the groups have loaded.
    await page.get_by_role("link", name="Campaign").wait_for()
    await page.get_by_role("link", name="Synced folders").click()
    await page.get_by_role("heading", name="Synced folders").wait_for()

    # A rename removes all files at once, so that the question cannot change under the click.
    (bens / "photos").rename(home_folder / "by accident")
    write(bens, {".env": "PASSWORD=1"})
    await until_title(page, "(2) Trimaran")
    await page.get_by_text("Needs an answer").wait_for()
    await assert_accessible(page)
    await click(page, "Ignore")
    await until_title(page, "(1) Trimaran")
    await click(page, "Bring back")
    for name, content in photos.items():
        await arrives(bens / "photos" / name, content)
    await page.get_by_text("Up to date").wait_for()
    assert names(anas / "photos") == set(photos)

    (bens / "photos").rename(home_folder / "to free space")
    await click(page, "Remove them only from this device")
    await ben.until_sync(lambda report: report.exclude and "/photos" in report.exclude)
    await ben.sync.select("boats/Campaign", bens, add=["photos"])
    for name, content in photos.items():
        await arrives(bens / "photos" / name, content)
    await page.get_by_text("Up to date").wait_for()

    (bens / "photos").rename(home_folder / "on purpose")
    await click(page, "Delete for everyone")
    await until(lambda: names(anas) == {"brief", "draft"})

    await page.get_by_role("link", name="Campaign").click()
    await click(page, "Actions for brief")
    await page.get_by_role("menuitem", name="Rename").click()
    await page.get_by_label("New name").fill(".envrc")
    await click(page, "Rename")
    await page.get_by_text("Other programs act on").wait_for()
    await page.get_by_label("New name").fill("plan")
    await click(page, "Rename")
    await page.get_by_role("button", name="Actions for plan").wait_for()
    await page.get_by_role("button", name="Actions for brief").wait_for(state="detached")
    await click(page, "Actions for draft")
    await page.get_by_role("menuitem", name="Delete").click()
    await click(page, "Delete")
    await until(lambda: names(anas) == {"plan"})

    await ben.until_sync(lambda report: report.sync_state == "up-to-date")
    await unreachable(devices.trackers)
    write(bens, plan="written offline")
    await page.get_by_role("link", name="Offline: 1 change waits").click()
    await page.get_by_text("Not shared yet").wait_for()
    assert "https://" not in await page.get_by_role("main").inner_text()
    await assert_accessible(page)


async def test_a_conflict_between_divergent_versions_names_both_authors(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, ben = await devices.add("Ana"), await devices.add("Ben")
    anas, bens = write(home_folder / "anas", brief="first"), home_folder / "bens"
    await ana.sync.add("boats/Campaign", anas)
    await ben.sync.add("boats/Campaign", bens)
    await ben.until_sync(lambda report: report.present)
    await ben.stop()
    write(anas, brief="by Ana")
    await eventually(lambda: ana.ls("boats"), lambda files: files[0].size_bytes == len("by Ana"))
    await ana.stop()
    write(bens, brief="Ben's text")
    await ben.start()
    await eventually(lambda: ben.ls("boats"), lambda files: files[0].shared_by == "Ben")
    await ana.start()

    page = await browser.open(await ben.ui())
    await page.get_by_role("link", name="boats").first.wait_for()
    await page.get_by_role("link", name="Synced folders").click()
    await page.get_by_text("Ana and Ben both changed it").wait_for()


async def test_a_stalled_or_stopped_daemon_is_not_up_to_date(
    devices: Devices, browser: Browser, home_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("Ana")
    await ana.sync.add("boats/Campaign", anas := write(home_folder / "anas", brief="first"))
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Synced folders").click()
    up_to_date = page.get_by_text("Up to date", exact=True)
    await up_to_date.wait_for()

    with monkeypatch.context() as patch:
        patch.setattr("peer.sync.scan.comparison.Comparison.run", Mock(side_effect=KeyError))
        write(anas, brief="second")
        await page.get_by_text("Stalled", exact=True).wait_for()
        await page.get_by_text("has failed, and is being restarted").wait_for()
        await assert_accessible(page)
    await up_to_date.wait_for()

    await ana.stop()
    await page.get_by_text("Trimaran is not running on this device").wait_for()
    await page.get_by_text("Unknown", exact=True).wait_for()
    assert await up_to_date.count() == 0


async def test_a_renamed_folder_is_repaired_and_a_deselected_change_stays_listed(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, ben = await devices.add("Ana"), await devices.add("Ben")
    await ana.sync.add("boats/Campaign", write(home_folder / "anas", {"brief.md": "1", "raw/take": "1"}))
    bens = home_folder / "Trimaran/boats/Campaign"
    await ben.sync.add("boats/Campaign", bens, exclude=("/raw",))
    await arrives(bens / "brief.md", "1")
    page = await browser.open(await ben.ui())
    await page.get_by_role("link", name="Up to date").first.wait_for()

    renamed = bens.rename(bens.with_name("Campaign 2026"))
    await page.get_by_text("Campaign was moved or renamed").wait_for()
    await page.get_by_role("button", name="Add it").wait_for(state="detached")
    await click(page, "Sync it there")
    await page.get_by_role("link", name="Up to date").first.click()

    write(home_folder / "Work/2026/old")
    moved = renamed.rename(home_folder / "Work/2026/old/Final")
    await click(page, "I have moved it…", "Work", "2026", "old", "Final", "Sync Final")
    await ben.until_sync(lambda report: report.folder == str(moved))

    write(moved, {"raw/new take": "2"})
    await page.get_by_text("Some files not shared").wait_for()
    await page.get_by_text("raw/new take").wait_for()
    await assert_accessible(page)
    assert [share.name for share in await ana.ls("boats")] == ["Campaign"]
