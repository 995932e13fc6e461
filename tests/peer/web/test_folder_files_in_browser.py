"""A member moves, links, deletes, restores and previews single files of a synced folder in the browser."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

import pytest
from matplotlib.backends.backend_pdf import PdfPages
from matplotlib.figure import Figure

from peer.settings import PublicLinkAddress
from testkit.browser import ROOT, Browser, assert_accessible, take_screenshot
from testkit.browser_steps import click
from testkit.files import arrives, names, write
from testkit.peers.devices import Devices
from testkit.waiting import until

pytestmark = pytest.mark.slow


async def choose(page: Any, row: str, item: str) -> Any:
    """Choose an item of a row's menu, and return the dialog that it opens."""
    await click(page, f"Actions for {row}")
    await page.get_by_role("menuitem", name=item, exact=True).click()
    return page.get_by_role("dialog")


async def test_move_link_delete_and_restore(devices: Devices, browser: Browser, home_folder: Path) -> None:
    ana = await devices.add("Ana", public_links=PublicLinkAddress(listen="127.0.0.1:0"))
    ben = await devices.add("Ben")
    await ana.configure_group(public_links=True)
    files = {
        "brief.md": "brief",
        "notes.txt": "notes",
        "Logo/a.svg": "a",
        "Drafts/1.txt": "1",
        "Drafts/2.txt": "2",
    }
    anas, bens = write(home_folder / "anas", files), home_folder / "bens"
    await ana.sync.add("boats/Campaign", anas)
    await ben.sync.add("boats/Campaign", bens)
    await arrives(bens / "notes.txt", "notes")
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Campaign").click()

    await click(await choose(page, "notes.txt", "Create a public link"), "Create link")
    url = await page.get_by_label("Link", exact=True).input_value()
    assert await (await page.request.get(url)).text() == "notes"
    await click(page, "Done")
    for item in ("Move…", "Rename", "Delete"):
        dialog = await choose(page, "notes.txt", item)
        await dialog.get_by_text("This ends the public link to notes.txt.").wait_for()
        await click(dialog, "Cancel")

    await click(page, "New folder")
    await page.get_by_role("dialog").wait_for()
    await page.keyboard.type("Logo\n")
    await page.get_by_role("dialog").get_by_text("Logo exists already.").wait_for()
    await page.get_by_label("Name of the new folder").fill("Final")
    await page.keyboard.press("Enter")
    await page.get_by_role("row", name="Final").wait_for()
    for name, moved in (("brief.md", "brief.md"), ("Logo", "Logo/a.svg")):
        dialog = await choose(page, name, "Move…")
        await dialog.get_by_role("button", name="Final").wait_for()
        await assert_accessible(page)
        await click(dialog, "Final", "Move here")
        await arrives(bens / "Final" / moved, files[moved])
        # The target's row also names the entry until the move is published.
        await page.get_by_role("button", name=f"Actions for {name}", exact=True).wait_for(state="detached")
    await click(await choose(page, "Drafts", "Delete"), "Delete")
    await until(lambda: "Drafts" not in names(bens))
    (bens / "notes.txt").unlink()
    await until(lambda: names(anas) == {"Final"})

    await page.get_by_role("link", name="Trash").click()
    trashed = page.get_by_role("region", name="Trash").get_by_role("listitem")
    await trashed.filter(has_text="notes.txt").get_by_text("Deleted by Ben").wait_for()
    await trashed.filter(has_text="Drafts").get_by_text("Deleted by Ana").wait_for()
    assert await trashed.count() == 2
    await assert_accessible(page)
    await click(page, "Restore Campaign/notes.txt")
    await arrives(bens / "notes.txt", "notes")

    await page.get_by_role("link", name="Changes").click()
    for change in (
        "Ana restored notes.txt",
        "Ben deleted notes.txt",
        "Ana deleted Drafts (2 files)",
        "Ana renamed Logo to Final/Logo",
    ):
        await page.get_by_text(change, exact=True).wait_for()
    await assert_accessible(page)
    await take_screenshot(page, "changes")


async def test_move_and_delete_several_files(devices: Devices, browser: Browser, home_folder: Path) -> None:
    ana, ben = await devices.add("Ana"), await devices.add("Ben")
    files = dict.fromkeys(("a.txt", "b.txt", "c.txt", "Drafts/1.txt", "Final/b.txt", "Logo/a.svg"), "text")
    anas, bens = write(home_folder / "anas", files | {"b.txt": "mine"}), home_folder / "bens"
    await ana.sync.add("boats/Campaign", anas)
    await ben.sync.add("boats/Campaign", bens)
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Campaign").click()
    dialog = page.get_by_role("dialog")

    # One file's name is taken in the target. It stays, and the others move.
    for name in ("a.txt", "b.txt", "Logo"):
        await page.get_by_role("row", name=name).get_by_role("checkbox").check()
    await assert_accessible(page)
    await click(page, "Move…")
    await click(dialog, "Final", "Move here")
    await page.get_by_text("Moved 2 of 3 items.").wait_for()
    await page.get_by_text("Final/b.txt exists already.").wait_for()
    await click(page, "OK")
    await arrives(bens / "Final/a.txt", "text")
    await arrives(bens / "Final/Logo/a.svg", "text")
    assert (anas / "b.txt").read_text() == "mine" and (anas / "Final/b.txt").read_text() == "text"

    await page.get_by_text("4 items").wait_for()
    await page.get_by_label("Drafts is synced").wait_for()
    await page.locator("thead").get_by_role("checkbox").check()
    await page.get_by_role("row", name="Final").get_by_role("checkbox").uncheck()
    await click(page, "Delete")
    await dialog.get_by_text("Drafts, b.txt and c.txt are deleted for everyone.").wait_for()
    await click(dialog, "Delete")
    await until(lambda: names(bens) == names(anas) == {"Final"})


async def test_moving_and_deleting_most_files_raises_no_question(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, ben = await devices.add("Ana"), await devices.add("Ben")
    photos = {f"{number}.txt": f"photo {number}" for number in range(150)}
    anas, bens = write(home_folder / "anas", photos | {"Old/keep": "kept"}), home_folder / "bens"
    await ana.sync.add("boats/Campaign", anas)
    await ben.sync.add("boats/Campaign", bens)
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Campaign").click()
    await page.get_by_label("Old is synced").wait_for()
    await page.locator("thead").get_by_role("checkbox").check()
    await page.get_by_role("row", name="Old").get_by_role("checkbox").uncheck()
    await click(page, "Move…")
    await click(page.get_by_role("dialog"), "Old", "Move here")
    await until(lambda: names(bens) == {"Old"} and len(names(bens / "Old")) == 151)

    await page.get_by_role("link", name="Old", exact=True).click()
    await page.get_by_text("151 items").wait_for()
    await page.get_by_label("0.txt is synced", exact=True).wait_for()
    await page.locator("thead").get_by_role("checkbox").check()
    await click(page, "Delete")
    await click(page.get_by_role("dialog"), "Delete")
    await until(lambda: not names(bens / "Old") and not names(anas / "Old"))


async def test_search_the_trash(devices: Devices, browser: Browser, home_folder: Path) -> None:
    ana = await devices.add("ana")
    drafts = {f"draft-{number}": "text" for number in range(9)}
    await ana.share(site := write(home_folder / "site", drafts | {"index": "text"}))
    for name in drafts:
        (site / name).unlink()
    await ana.share(site, replace=True, allow_mass_deletion=True)
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Trash").click()
    await page.get_by_label("Search the trash").press_sequentially("draft-7")
    trashed = page.get_by_role("region", name="Trash").get_by_role("listitem")
    await trashed.filter(has_text="draft-1").wait_for(state="detached")
    await trashed.filter(has_text="draft-7").wait_for()
    assert await trashed.count() == 1


async def test_a_pdf_is_drawn_in_a_sandbox(devices: Devices, browser: Browser, home_folder: Path) -> None:
    folder = write(home_folder / "Print", {"broken.pdf": "<script>alert(1)</script>"})
    with PdfPages(folder / "brochure.pdf") as pdf:
        for title, colour in (("Spring", "#ff0000"), ("Summer", "#0000ff")):
            figure = Figure(facecolor=colour)
            figure.text(0.1, 0.8, title, size=40, color="white")
            pdf.savefig(figure)
    ana = await devices.add("ana")
    await ana.share(folder)
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Print").click()
    await click(page, "brochure.pdf")
    canvas = page.frame_locator("iframe").locator("canvas")
    pixel = "canvas => [...canvas.getContext('2d').getImageData(5, 5, 1, 1).data]"
    assert await canvas.filter(has_text="Spring").evaluate(pixel) == [255, 0, 0, 255]
    await click(page, "Next page")
    assert await canvas.filter(has_text="Summer").evaluate(pixel) == [0, 0, 255, 255]
    await page.get_by_text("Page 2 of 2").wait_for()
    await assert_accessible(page)
    assert not browser.faults

    # This is what a script could do if a hostile file exploited pdf.js.
    for attempt in (
        "sessionStorage.length",
        "parent.document.title",
        "fetch('/api/enter', {mode: 'no-cors'})",
    ):
        assert await canvas.evaluate(
            f"async () => {{ try {{ await {attempt} }} catch {{ return true }} }}"
        ), attempt
    await click(page, "Close", "broken.pdf")
    await page.get_by_text("This PDF is damaged").wait_for()
    browser.faults[:] = [fault for fault in browser.faults if "/api/enter" not in fault]


def test_the_vendored_pdfjs_is_unmodified() -> None:
    directory = ROOT / "peer/web/pdfjs"
    for line in (directory / "SHA256SUMS").read_text().splitlines():
        digest, name = line.split()
        assert hashlib.sha256((directory / name).read_bytes()).hexdigest() == digest, name


async def test_delete_from_all_versions(devices: Devices, browser: Browser, home_folder: Path) -> None:
    ana = await devices.add("Ana")
    files = {"brief.md": "brief", "copy.txt": "hunter2", "old.txt": "hunter1", "passwords.txt": "hunter2"}
    await ana.sync.add("boats/Campaign", anas := write(home_folder / "anas", files))
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Campaign").click()

    dialog = await choose(page, "passwords.txt", "Delete from all versions")
    await assert_accessible(page)
    await click(dialog, "Delete permanently")
    await page.get_by_text("The current version has the same content as copy.txt").wait_for()
    await page.keyboard.press("Escape")
    await click(await choose(page, "copy.txt", "Delete from all versions"), "Delete permanently")
    await until(lambda: names(anas) == {"brief.md", "old.txt"})

    (anas / "old.txt").unlink()
    await page.get_by_role("link", name="Trash").click()
    await click(await choose(page, "Campaign/old.txt", "Delete from all versions"), "Delete permanently")
    await page.get_by_text("Deleted old.txt from all versions.").wait_for()
    await page.get_by_role("listitem").filter(has_text="old.txt").wait_for(state="detached")
    assert await ana.file_paths("boats/Campaign@1") == ["brief.md"]
