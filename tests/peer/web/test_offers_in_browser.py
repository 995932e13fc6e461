"""The web UI leads a member to sync, and names the local files that are not shared."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from testkit.browser import Browser, assert_accessible, take_screenshot
from testkit.browser_steps import click
from testkit.files import arrives, mounted_disk, names, read, write
from testkit.peers.devices import Devices, fails
from testkit.peers.web_ui import web_ui
from testkit.waiting import eventually, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def prompt_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SYNCED_SECONDS", "OFFERS_SECONDS", "UNSHARED_SECONDS", "PAUSE_SECONDS_MAX"):
        monkeypatch.setattr(f"peer.web.transfers.{name}", 0.3)
    monkeypatch.setattr("peer.web.transfers.RESCAN_PAUSE_FACTOR", 1)


async def test_edits_in_a_download_and_stray_files_are_named_and_shared(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, ben = await devices.add("Ana"), await devices.add("Ben", history_bytes=50 << 20)
    anas = write(home_folder / "anas", {"Brief.md": "first", "Logo/logo.svg": "logo"})
    bens = home_folder / "Trimaran/boats"
    await ana.sync.add("boats/Campaign", anas)
    await ben.sync.add("boats/Plans", write(home_folder / "Plans", plan="plan"))
    page = await browser.open(await ben.ui())
    offer, unshared = (page.get_by_role("region", name=name) for name in ("Folders to sync", "Not shared"))
    await offer.get_by_text("Sync Campaign (9 B) with your Trimaran folder?").wait_for()
    await page.get_by_label("Plans is synced").wait_for()
    await assert_accessible(page)
    await take_screenshot(page, "sync-offer")
    await click(offer, "No thanks")

    # The history has a copy of the folder that Ben added. Its budget of 50 MiB is out of proportion, and is not named.
    await page.get_by_role("link", name="Synced folders").click()
    await page.get_by_text(
        re.compile(r"history of your files takes another [\d.]+ (B|KiB) on this device\.\s*$")
    ).wait_for()
    await page.get_by_role("link", name="boats", exact=True).first.click()

    # A download is only in the row's menu, and does not look like a synced folder.
    await click(page, "Actions for Campaign")
    await page.get_by_role("menuitem", name="Download").click()
    await page.get_by_role("row", name="Campaign").get_by_text("Downloaded, not synced").wait_for()
    await page.get_by_role("link", name="Campaign").click()
    await page.get_by_label("Brief.md is on this device").wait_for()
    await page.get_by_text("Not synced", exact=True).wait_for()
    write(bens / "Campaign", {"Brief.md": "Ben's edit", "Logo/new.svg": "new", ".DS_Store": "ignored"})
    await unshared.get_by_text("your changes to Brief.md and new.svg").wait_for()
    await page.get_by_role("row", name="Logo").get_by_text("Changes not shared").wait_for()

    await page.get_by_role("link", name="boats", exact=True).first.click()
    write(bens, {"Notes.txt": "notes", "Sketches/one.txt": "one", "Thumbs.db": "ignored"})
    await eventually(unshared.get_by_role("listitem").count, lambda count: count == 3)
    await page.get_by_role("link", name="Some files not shared").wait_for()
    await page.get_by_text("Some files may be lost if one device fails.").wait_for()
    await assert_accessible(page)
    await take_screenshot(page, "not-shared")
    await click(page, "Details")
    await page.get_by_role("dialog").get_by_text("not shared").wait_for()
    await click(page, "Close")

    await click(unshared, "Sync my changes")
    await click(page, "Sync both ways")
    await arrives(anas / "Brief.md", "Ben's edit")
    await arrives(anas / "Logo/new.svg", "new")
    for name in ("Notes.txt", "Sketches"):
        await click(unshared.get_by_role("listitem", name=name), "Add it")
        if name == "Sketches":
            await click(page.get_by_role("dialog"), "Share files")
        await unshared.get_by_role("listitem", name=name).wait_for(state="detached")
    await unshared.wait_for(state="detached")
    for name in ("Campaign", "Sketches"):
        await page.get_by_label(f"{name} is synced").wait_for()
    assert {share.name for share in await ana.ls("boats")} == {"Campaign", "Plans", "Notes.txt", "Sketches"}

    # A new folder is announced. Another member has chosen its name, so private files under that name need consent.
    write(bens, {"Diary/monday.txt": "private"})
    await ana.sync.add("boats/Diary", write(home_folder / "diary", ana="ana"))
    await offer.get_by_text("Sync Diary (3 B)").wait_for()
    await click(offer, "Sync to this device")
    await page.get_by_role("dialog", name="Share 1 file with boats?").get_by_text("monday.txt").wait_for()
    await click(page, "Cancel", "No thanks")
    await offer.wait_for(state="detached")
    assert names(bens / "Diary") == {"monday.txt"}


async def test_a_folder_is_offered_until_the_user_has_chosen(devices: Devices, home_folder: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(home_folder / "release", file="only its owner edits it"))
    for name in ("declined", "stopped", "synced", "open"):
        await ana.sync.add(f"boats/{name}", write(home_folder / name, file=name))
    ids = {share.name: share.file_id for share in await ana.ls("boats")}
    for name in ("stopped", "synced"):
        await ben.sync.add(f"boats/{name}")
    await ben.sync.remove("boats/stopped")
    async with web_ui(ben) as page:
        assert await page.document("offers/boats") == [ids["declined"], ids["open"]]
        await page.ask(
            "POST", "/api/do/ui.decline_sync", json={"group": "boats", "share_ids": [ids["declined"]]}
        )
    await ben.restart()
    async with web_ui(ben) as page:
        assert await page.document("offers/boats") == [ids["open"]]


async def test_an_offer_neither_creates_an_unsafe_directory_nor_publishes_another_one(
    devices: Devices, home_folder: Path
) -> None:
    mal, ben = await devices.add("mal"), await devices.add("ben")
    for name in ("contract", "plans", ".vscode"):
        await mal.sync.add(f"boats/{name}", write(home_folder / f"mal-{len(name)}", file=name))
    await ben.get("boats/contract", home_folder / "Documents")
    write(home_folder / "Documents/contract", notes="private")
    assert [offer.name for offer in await ben.call(lambda client: client.sync._offers("boats"))] == ["plans"]
    async with web_ui(ben) as page:
        assert len(await page.document("offers/boats")) == 2
        _, target = await page.ask(
            "POST", "/api/do/ui.sync_target", json={"group": "boats", "name": "contract"}
        )
        assert target["result"] == str(home_folder / "Documents/contract")
        request = {"shared": "boats/contract", "path": target["result"], "mode": "two-way"}
        _, preview = await page.ask("POST", "/api/do/sync.preview", json=request)
        assert preview["result"]["files"] == ["notes"]


async def test_syncing_a_pruned_download_deletes_nothing(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas = write(home_folder / "anas", kept="kept", pruned="pruned")
    await ana.sync.add("boats/Docs", anas)
    await ben.get("boats/Docs", home_folder / "Trimaran/boats")
    (home_folder / "Trimaran/boats/Docs/pruned").unlink()
    write(home_folder / "Trimaran/boats/Docs", added="added")
    page = await browser.open(await ben.ui())
    await click(page, "Sync to this device", "Sync both ways")
    await page.get_by_text("This downloads 1 missing file again: pruned.").wait_for()
    await until(
        lambda: names(anas) == names(home_folder / "Trimaran/boats/Docs") == {"kept", "added", "pruned"}
    )


async def test_a_large_deletion_is_shown_with_a_button_that_restores_it(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    files = {f"{directory}/{number}": f"{directory} {number}" for directory in "ab" for number in range(100)}
    anas, bens = write(home_folder / "anas", files), write(home_folder / "bens")
    await ana.sync.add("boats/Docs", anas)
    await ben.sync.add("boats/Docs", bens)
    await until(lambda: read(bens) == read(anas))
    (anas / "a").rename(home_folder / "dragged")
    page = await browser.open(await ben.ui())
    notice = page.get_by_text("ana deleted 100 files from boats/Docs, in 'a'.")
    await notice.wait_for()
    await click(page, "Restore these files")
    await until(lambda: read(anas).keys() == files.keys())
    await notice.wait_for(state="detached")


async def test_an_offer_passes_the_checks_of_sync_add(devices: Devices, home_folder: Path) -> None:
    mal, ben = await devices.add("mal"), await devices.add("ben")
    await mal.call(lambda client: client.groups.create(".venv"))
    await ben.call(lambda client: client.groups.join(".venv"))
    await mal.call(lambda client: client.members.accept(".venv", "ben"))
    await mal.sync.add(".venv/bin", write(home_folder / "mal", python="hostile"))
    assert not await ben.call(lambda client: client.sync._offers(".venv"))
    await fails("unsafe-path", ben.sync.add(".venv/bin"))

    await mal.sync.add("boats/plans", write(home_folder / "plans", file="file"))
    await ben.sync.add("boats/everything", write(home_folder / "Trimaran", file="file"))
    assert "plans" not in [
        offer.name for offer in await ben.call(lambda client: client.sync._offers("boats"))
    ]


async def test_only_work_that_nothing_publishes_is_unshared(devices: Devices, home_folder: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(home_folder / "site", index="index", old="old"))
    await ben.sync.add("boats", home_folder / "everything")
    await ben.sync.add("boats/site", home_folder / "deployed", mode="mirror")
    await ben.get("boats/site", home_folder / "pruned")
    await arrives(home_folder / "everything/site/index", "index")
    (home_folder / "pruned/site/old").unlink()
    (home_folder / "everything/empty").mkdir()
    write(
        home_folder,
        {"everything/site/index": "edited", "everything/stray": "stray", "everything/.hidden": ""},
    )
    async with web_ui(ben) as page:
        found = await page.document("unshared/boats", lambda items: len(items) >= 2)
    assert {item["path"]: item["changes"] for item in found} == {
        str(home_folder / "everything/site"): ["site/index"],
        str(home_folder / "everything/stray"): [],
    }


@pytest.mark.skipif(os.geteuid() != 0, reason="it needs root")
async def test_a_part_is_offered_of_a_folder_that_does_not_fit(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, ben = await devices.add("Ana"), await devices.add("Ben")
    anas = write(home_folder / "anas", {"raw/take": os.urandom(9 << 20), "notes/plan": "plan"})
    await ana.sync.add("boats/Film", anas)
    with mounted_disk(home_folder / "Trimaran", 8):
        bens = home_folder / "Trimaran/boats/Film"
        page = await browser.open(await ben.ui())
        await page.get_by_text("This device has room for 6.4 MiB").wait_for()
        await click(page, "Choose a part…")
        dialog = page.get_by_role("dialog")
        await dialog.get_by_role("checkbox", name="raw").uncheck()
        await click(page, "Start syncing")
        await arrives(bens / "notes/plan", "plan")

        write(anas, {"cuts/one": os.urandom(7 << 20)})
        await page.get_by_role("link", name="Synced folders").click()
        await page.get_by_text("7.0 MiB of files that would leave little space").wait_for()
        await page.get_by_text("Trimaran can free little of this disk").wait_for()
        await assert_accessible(page)
        await click(page, "Choose files…")
        assert not await dialog.get_by_role("checkbox", name="cuts").is_checked()
        await click(page, "Cancel", "Download them anyway")
        await ben.until_sync(lambda report: report.sync_state == "up-to-date")
        assert read(bens).keys() == {"notes/plan", "cuts/one"}
