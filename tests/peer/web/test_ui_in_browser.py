"""End-to-end tests of the web UI in Chromium, with real peers and trackers.

With `TRIMARAN_PICTURES=1`, these tests take the documentation's screenshots.
"""

from __future__ import annotations

import asyncio
import functools
import os
import re
from pathlib import Path
from typing import Any

import pytest

from peer.manifest import FileEntry, Manifest
from peer.rpc.admin.groups import list_groups
from peer.settings import notifications_enabled
from peer.sharing.publish import publish_manifest
from peer.storage.trash import TRASH
from peer.web import browsing
from testkit.browser import WANTS_SCREENSHOTS, Browser, assert_accessible, take_screenshot
from testkit.files import arrives, paths_below, read, write
from testkit.peers.devices import Device, Devices, fails
from testkit.trackers.in_memory import stop_node
from testkit.waiting import eventually, until
from trimaran.errors import UnavailableError
from trimaran.reports import Limits

PHONE = {"width": 375, "height": 740}
RECORD_LONGEST_TASK = """() => {
    window.longestMs = 0; // The browser reports only tasks over 50 ms.
    new PerformanceObserver((tasks) => { longestMs = Math.max(longestMs, ...tasks.getEntries().map((task) => task.duration)); })
        .observe({ type: "longtask" });
}"""
CALL_DURING_SLOW_REQUESTS = """async () => {
    const { callAction } = await import("/api.js"), stop = new AbortController(), question = { shared: "boats/many", search: "slow" };
    for (let count = 0; count < 8; count += 1) callAction("ui.browse", question, { signal: stop.signal }).catch(() => {});
    await new Promise((resolve) => setTimeout(resolve)); // Let the slow requests start first.
    await callAction("files.deleted", { group: "boats" });
    stop.abort();
}"""
COUNT_VISIBLE_ROWS = """() => {
    const { top, bottom } = document.querySelector(".scroller").getBoundingClientRect();
    const boxes = [...document.querySelectorAll("tbody [aria-rowindex]")].map((row) => row.getBoundingClientRect());
    return boxes.filter((box) => box.top >= top && box.bottom <= Math.min(bottom, innerHeight)).length;
}"""
FIND_HORIZONTAL_OVERFLOW = """() => [...document.querySelectorAll("html, main, nav, .scroller, dialog")]
    .filter((node) => node.scrollWidth > node.clientWidth).map((node) => node.className || node.tagName)"""
FIND_TRUNCATED_NAMES = (
    "(names) => names.filter((node) => node.scrollWidth > node.clientWidth).map((node) => node.textContent)"
)
# A realistic group: file sizes in bytes, by the user who shares the file.
STUDIO = {
    "ana": {
        "Contracts/boat hire.pdf": 730_000,
        "Graphics/title.png": 2_900_000,
        "Shoot/day 1/IMG_1007.jpg": 7_300_000,
        "budget 2027.xlsx": 88_000,
        "call sheet.pdf": 412_000,
        "crew list.ods": 21_000,
        "drone pass.mov": 9_400_000,
        "harbour at dawn.jpg": 3_100_000,
        "interview Mara.wav": 6_200_000,
        "logo.svg": 14_000,
        "poster.png": 2_400_000,
        "regatta.mkv": 40_000_000,
        "script.docx": 131_000,
        "theme.flac": 4_800_000,
    },
    "ben": {
        "credits.txt": 2_100,
        "fonts.zip": 1_700_000,
        "route.gpx": 48_000,
        "subtitles.srt": 36_000,
        "teaser.webm": 5_300_000,
        "wind.csv": 640_000,
    },
}


def make_file(folder: Path, name: str, size_bytes: int) -> Path:
    path = folder / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(os.urandom(size_bytes))
    return path


def files_in(folder: Path) -> set[str]:
    return {str(file.relative_to(folder)) for file in paths_below(folder) if file.is_file()}


def button(within: Any, name: str) -> Any:
    return within.get_by_role("button", name=name, exact=True)


async def choose(page: Any, name: str, action: str) -> None:
    await button(page, f"Actions for {name}").click()
    await page.get_by_role("menuitem", name=action).click()


async def wait_until_local(page: Any, name: str) -> None:
    await page.get_by_label(f"{name} is on this device", exact=True).wait_for()


async def wait_until_first_row(page: Any, name: str) -> None:
    await page.locator('[aria-rowindex="2"] .name', has_text=name).wait_for()


async def drop(page: Any, path: Path) -> None:
    """Drag a local file onto the file table, as the operating system does."""
    browser = await page.context.new_cdp_session(page)
    data = {"items": [], "files": [str(path)], "dragOperationsMask": 1}
    for step in ("dragEnter", "dragOver", "drop"):
        await browser.send("Input.dispatchDragEvent", {"type": step, "x": 700, "y": 500, "data": data})


async def until_shared_from(device: Device, path: Path) -> None:
    await device.until_transfers(
        lambda rows: [row.path for row in rows if row.name == path.name] == [str(path)]
    )


async def add_two_replicas(devices: Devices, owner: Device) -> None:
    """Make the group redundant, so that the screenshots show no warning."""
    for user in ("cho", "dee"):
        replica = await devices.add(user)
        await replica.replicas.add("boats", devices.directory / f"{user}-kept")
        await owner.replicas.approve("boats", f"{user}/{user}")

    async def is_replicated() -> bool:
        return all(file.copies and file.copies.replicas == 2 for file in await owner.ls("boats"))

    await until(is_replicated)


@pytest.mark.slow
async def test_file_table_supports_download_rename_and_removal(
    devices: Devices, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    members = []
    for user, sizes in STUDIO.items():
        members.append(await devices.add(user))
        for name, size_bytes in sizes.items():
            make_file(tmp_path, name, size_bytes)
            await members[-1].share(tmp_path / name.partition("/")[0], "boats")
    ana, ben = members
    if WANTS_SCREENSHOTS:
        await add_two_replicas(devices, ana)
        for name in ("Graphics", "call sheet.pdf", "crew list.ods", "logo.svg"):
            await ben.get(f"boats/{name}", tmp_path / "ben's")
    await ben.limit(download=2_000_000 if WANTS_SCREENSHOTS else 200_000)

    page = await browser.open(await ben.ui())
    await page.get_by_text("20 items").wait_for()
    await (
        page.get_by_role("group", name="Whether the files are safe")
        .get_by_role("button", name="Details")
        .wait_for()
    )
    assert await page.evaluate(COUNT_VISIBLE_ROWS) >= 14
    await wait_until_first_row(page, "Contracts")
    await button(page, "Download regatta.mkv").click()
    await page.get_by_text(re.compile(r"\d % · ")).wait_for()
    if WANTS_SCREENSHOTS:
        await page.get_by_text(re.compile(r"[2-9]\d % · ")).wait_for()
        await page.mouse.move(0, 0)
        await take_screenshot(page, "page")
    await choose(page, "regatta.mkv", "Pause")
    await page.get_by_text("Paused at").wait_for()
    await button(page, "Actions for call sheet.pdf").click()
    await page.get_by_role("menuitem", name="Versions").wait_for()
    assert "Rename" not in await page.get_by_role("menuitem").all_inner_texts(), "it is Ana's"
    await assert_accessible(page)
    await page.emulate_media(color_scheme="dark")
    await take_screenshot(page, "page-dark")
    await page.keyboard.press("Escape")
    await ben.limit(download=0)
    await choose(page, "regatta.mkv", "Resume")
    await wait_until_local(page, "regatta.mkv")
    assert (home_folder / "Trimaran/boats/regatta.mkv").read_bytes() == (
        tmp_path / "regatta.mkv"
    ).read_bytes()

    await page.locator("input[type=file]").set_input_files(tmp_path / "logo.svg")
    await page.get_by_text("only ana or an admin may replace it").wait_for()  # No prompt appears.
    await page.get_by_text("Ask ana to let all members edit it").wait_for()
    await button(page, "OK").click()
    await button(page, "Size").click()
    await page.locator('[aria-rowindex="5"]', has_text="regatta.mkv").wait_for()  # Folders sort first.
    await button(page, "Name").click()
    await choose(page, "credits.txt", "Rename")
    await page.get_by_label("New name").fill("poster.png")
    await page.keyboard.press("Enter")
    await page.get_by_role("dialog").get_by_text("already exists").wait_for()
    await page.get_by_label("New name").fill("credits@2x")
    await page.keyboard.press("Enter")
    await choose(page, "credits@2x", "Rename")
    await page.get_by_label("New name").fill("credits@1x")
    await page.keyboard.press("Enter")
    await (
        page.get_by_role("row").filter(has_text="credits@1x").get_by_title("online").wait_for()
    )  # The tooltip of the Devices column.

    await page.get_by_text("20 items").wait_for()
    await button(page, "credits@1x").focus()
    await page.keyboard.press("Space")
    await page.keyboard.press("End")
    await page.locator(".name:focus", has_text="wind.csv").press("Space")
    await page.get_by_text("2 selected").wait_for()
    await button(page, "Remove").click()
    await page.get_by_text("for 30 days" if WANTS_SCREENSHOTS else "You may not be able to get").wait_for()
    await assert_accessible(page)
    await button(page.get_by_role("dialog"), "Remove").click()
    await page.get_by_text("18 items").wait_for()

    await page.set_viewport_size(PHONE)
    await page.locator(".scroller").evaluate("(list) => { list.scrollTop = 0; }")
    await wait_until_first_row(page, "Contracts")
    await take_screenshot(page, "page-phone")
    for view in ("boats", "Transfers", "Trackers", "Settings", "New group"):
        await page.get_by_role("link", name=view).click()
        await page.get_by_role("heading", name=view, level=1).wait_for()
        assert await page.evaluate(FIND_HORIZONTAL_OVERFLOW) == []
        await assert_accessible(page)


@pytest.mark.usefixtures("large_shares")
@pytest.mark.usefixtures("nothing_is_gone")
async def test_uploads_are_shared_and_an_existing_name_gets_a_new_version(
    devices: Devices, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana = await devices.add("ana")
    page = await browser.open(await ana.ui())
    await page.get_by_text("There are no files here yet").wait_for()
    await assert_accessible(page)
    dropped = await page.evaluate_handle(
        """() => {
            const data = new DataTransfer();
            for (const name of ["route.gpx", "a.txt", "b.txt"]) data.items.add(new File(["ahoy"], name));
            return data;
        }"""
    )
    held = []
    await page.route("**/api/files/boats/a.txt", lambda route: held.append(route))
    await page.get_by_text("There are no files here yet").dispatch_event("drop", {"dataTransfer": dropped})
    await page.get_by_text("2 of 3").wait_for()
    await until(lambda: held)
    await held[0].continue_()
    await page.get_by_text("3 items").wait_for()

    folder = home_folder / "Trimaran" / "boats"
    for name in ("b.txt", "route.gpx"):
        await until_shared_from(ana, folder / name)
        (folder / name).write_text("my edit")
        await fails("integrity", ana.verify(f"boats/{name}"))  # Do not wait for the periodic check.
        await page.get_by_role("row", name=name).get_by_text("Changes not shared", exact=True).wait_for()
    await choose(page, "b.txt", "Share my changes")
    await button(page, "Replace").click()
    await page.get_by_role("row", name="b.txt").get_by_text("7 B").wait_for()
    await button(page, "route.gpx").click()
    await page.get_by_role("dialog").get_by_text("route.gpx changed").wait_for()
    await button(page.get_by_role("dialog"), "Share my changes").wait_for()
    await page.keyboard.press("Escape")

    await drop(page, make_file(tmp_path, "route.gpx", 5_000_000))
    await page.get_by_text("Your changes to route.gpx go to the trash").wait_for()
    await button(page, "Replace").click()
    await page.get_by_text("4.8 MiB").wait_for()
    # The trackers list the version just before the upload gets its final name.
    await until(lambda: [file.name for file in folder.glob("*.gpx")] == ["route.gpx"])
    assert [file.stat().st_size for file in folder.glob("*.gpx")] == [5_000_000], "one name, one content"
    assert [file.stat().st_size for file in (folder / TRASH).iterdir()] == [7]

    await choose(page, "a.txt", "Stop sending from this device")
    await page.get_by_role("dialog").get_by_text("the last copy of a.txt").wait_for()
    await button(page, "Stop sending").click()
    await button(page, "Download a.txt").click()
    await ana.until_transfers(lambda rows: any("share it again" in row.reason for row in rows))
    await page.get_by_text(re.compile("Waiting at 0 %.*cancel the download and share it again")).wait_for()


@pytest.mark.slow
async def test_consent_covers_only_the_secrets_that_the_dialog_lists(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, project = await devices.add("ana"), home_folder / "project"
    make_file(project, ".env", 10)
    page = await browser.open(await ana.ui())
    await button(page, "Add").click()
    await page.get_by_role("menuitem", name="A folder").click()
    await button(page.get_by_role("dialog"), "project").click()
    await button(page, "Add project").click()
    await page.get_by_role("listitem").get_by_text(".env", exact=True).wait_for()

    make_file(project, ".netrc", 10)
    await button(page, "Let everyone in boats see them").click()
    await page.get_by_role("listitem").get_by_text(".netrc", exact=True).wait_for()
    await button(page, "Exclude").click()
    await page.get_by_label("project is synced").wait_for()
    assert await ana.file_paths("boats/project") == [".env"]


@pytest.mark.slow
async def test_share_a_folder_then_search_and_download_parts_of_it(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    shoot, odd = home_folder / "Pictures" / "Shoot@1x", "day #2 100%?"
    for name in (
        "a.jpg",
        "b.jpg",
        "c.jpg",
        "d.jpg",
        f"{odd}/[a] IMG_2042.jpg",
        f"{odd}/z.jpg",
        "raw/r.dng",
        ".env",
    ):
        make_file(shoot, name, 20_000)
    anas = await browser.open(await ana.ui())

    async def open_in_file_picker() -> None:
        await button(anas, "Add").click()
        await anas.get_by_role("menuitem", name="A folder").click()
        for name in ("Pictures", "Shoot@1x"):
            await button(anas.get_by_role("dialog"), name).click()
        await button(anas, "a.jpg").wait_for()
        assert await button(anas, ".env").count() == 0

    await open_in_file_picker()
    await assert_accessible(anas)
    await button(anas, "Add Shoot@1x").click()
    await button(anas.get_by_role("dialog"), "Share files").click()
    await button(anas, "Exclude").click()
    await anas.get_by_label("Shoot@1x is synced").wait_for()

    page, here = await browser.open(await ben.ui()), home_folder / "Trimaran/boats/Shoot@1x"
    await page.get_by_label("Search", exact=True).fill("img_2042")
    await button(page, "Download [a] IMG_2042.jpg").click()
    await wait_until_local(page, "[a] IMG_2042.jpg")
    assert files_in(here) == {f"{odd}/[a] IMG_2042.jpg"}
    await page.get_by_label("Search", exact=True).fill("")
    await page.get_by_text("Partly downloaded").wait_for()
    for name in ("Shoot@1x", odd):
        await page.get_by_role("link", name=name).click()
    await page.reload()
    await button(page, "Download z.jpg").wait_for()
    await page.go_back()

    await page.get_by_label("Select a.jpg").click()
    await page.get_by_label("Select c.jpg").click(modifiers=["Shift"])
    await page.get_by_text("3 selected").wait_for()
    await assert_accessible(page)
    await button(page, "Download").click()
    await button(page, "Download raw").click()  # The first download may still be running.
    for name in ("c.jpg", "raw"):
        await wait_until_local(page, name)
    await page.get_by_label("Select all").click()
    await page.get_by_label("Select d.jpg").click()
    await button(page, "Download").click()
    await wait_until_local(page, odd)
    assert files_in(here) == read(shoot).keys() - {"d.jpg", ".env"}

    # The open folder updates to a new version, and a local edit is replaced only after confirmation.
    (here / "a.jpg").write_text("my edit")
    make_file(shoot, "a.jpg", 30_000)
    make_file(shoot, "e.jpg", 100)
    await open_in_file_picker()
    await button(anas, "Add Shoot@1x").click()
    await button(anas, "Replace").click()
    await button(page, "Download e.jpg").wait_for()
    await page.get_by_label("Select all").click()
    await button(page, "Download").click()
    await button(page, "Accept this version").wait_for()
    assert (here / "a.jpg").read_text() == "my edit"
    await button(page, "Accept this version").click()
    await page.get_by_text("Moved your version of").wait_for()
    assert (here / "a.jpg").read_bytes() == (shoot / "a.jpg").read_bytes()
    await button(page, "Versions").click()
    await page.get_by_role("dialog").get_by_role("region", name="Versions").wait_for()


@pytest.mark.parametrize("files", [10_000, pytest.param(100_000, marks=pytest.mark.long)])
async def test_a_large_folder_is_scrolled_and_searched_a_page_at_a_time(
    devices: Devices, browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: int
) -> None:
    ana = await devices.add("ana")
    await ana.share(make_file(tmp_path, "route.gpx", 100), "boats")
    engine = ana.internals.engine
    key = engine.agent.credentials.require_group("boats")
    manifest = Manifest.of("folder", (FileEntry(f"f{n:06}.jpg", 1, bytes(32)) for n in range(files)))
    await publish_manifest(engine.agent, engine.store, engine.offers, key, "many", manifest, parent_id=0)
    engine.store.fetched.append((key, manifest.id))  # The manifest is local, but no peer has the files.
    page = await browser.open(await ana.ui())
    await page.evaluate(RECORD_LONGEST_TASK)
    responses: list[Any] = []
    page.on("response", lambda response: responses.append(response) if "ui.browse" in response.url else None)

    await page.get_by_label("Search", exact=True).fill("f0")
    await page.get_by_text("Could not search: many").wait_for()
    await page.get_by_label("Search", exact=True).fill("")
    await button(page, "route.gpx").wait_for()
    await page.get_by_role("link", name="many").click()
    await button(page, "List").click()
    await button(page, "f000000.jpg").press("End")
    await page.locator(".name:focus", has_text=f"f{files - 1:06}.jpg").wait_for()
    await page.locator(".scroller").evaluate("(list, row) => { list.scrollTop = row * 36; }", files // 2)
    middle = f"f{files // 2 + 5:06}.jpg"
    await button(page, middle).wait_for()
    assert await page.evaluate(COUNT_VISIBLE_ROWS) >= 14
    assert await page.get_by_role("row").count() < 50
    await page.get_by_label("Select all").click()
    await page.get_by_label(f"Select {middle}").click()
    await page.get_by_text(f"{files - 1:,} selected").wait_for()
    await page.route("**/ui.get", lambda route: route.fulfill(json={"result": None}))
    async with page.expect_request("**/ui.get") as sent:
        await button(page, "Download").click()
    assert (await sent.value).post_data_json["only"] == ["/**", f"!/{middle}"]

    # The UI stays responsive even with more stalled searches than the browser has connections.
    held, ended, real = [], [], browsing.list_shared

    @functools.wraps(real)
    async def delayed_listing(host: Any, search: str = "", **arguments: Any) -> object:
        if search.startswith("slow"):
            held.append(search)
            await may_respond.wait()
        elif search == "F00777" and not may_respond.is_set():
            raise UnavailableError("It is still on its way.", code="still-fetching")
        return await real(host, search=search, **arguments)

    may_respond = asyncio.Event()
    monkeypatch.setattr(browsing, "list_shared", delayed_listing)
    page.on("requestfailed", lambda request: ended.append(request))
    for number in range(6):
        await page.get_by_label("Search", exact=True).fill(f"slow{number}")
        await until(lambda: f"slow{number}" in held, 30)  # noqa: B023
    await page.evaluate(CALL_DURING_SLOW_REQUESTS)
    await page.get_by_label("Search", exact=True).fill("F00777")
    await page.get_by_text("Fetching the list…").wait_for()
    await until(lambda: len(ended) >= 6)
    may_respond.set()
    await page.get_by_text("10 found").wait_for()
    await button(page, "Name").click()
    await wait_until_first_row(page, "f007779.jpg")
    print(f"The longest task of the page took {await page.evaluate('longestMs'):.0f} ms.")
    assert len([response for response in responses if response.ok]) < 15
    assert max(int(response.headers["content-length"]) for response in responses) < 50_000


async def test_rows_show_working_copies_and_ignore_the_local_replica(
    devices: Devices, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana, ben, work = (
        await devices.add("ana"),
        await devices.add("ben"),
        make_file(home_folder, "N/f", 1).parent,
    )
    members = "/v1/groups/boats/members"
    await ben.replicas.add("boats", tmp_path / "kept")
    await ana.replicas.approve("boats", ben.peer_id)
    await ben.share(work, "boats")
    await ana.share(make_file(tmp_path, "poster", 10), "boats")

    async def is_replicated() -> bool:
        return all(file.copies and file.copies.replicas for file in await ana.ls("boats"))

    await until(is_replicated)
    await ben.mv("boats/N", "N2")
    page = await browser.open(await ben.ui())
    await wait_until_local(page, "N2")
    make_file(work, "f", 2)
    await button(page, "Add").click()
    await page.get_by_role("menuitem", name="A folder").click()
    await page.locator(".chooser li").first.wait_for()  # The listing moves the check box when it arrives.
    await page.get_by_label("Keep the folder in sync").uncheck()
    for name in ("N", "Add N", "Replace"):
        await button(page.get_by_role("dialog"), name).click()
    await page.get_by_text("N2 was added to boats.").wait_for()

    await ben.sync.add("boats/N2", work, mode="send-only")
    await ana.share(make_file(tmp_path, "N2/f", 3).parent, "boats", force=True)
    await page.get_by_text("not shared until you update").wait_for()
    await button(page, "Update N2").click()
    await page.get_by_label("N2 is synced").wait_for()
    assert (work / "f").stat().st_size == 3
    await button(page, "Download poster").click()
    await wait_until_local(page, "poster")
    assert files_in(home_folder / "Trimaran/boats") == {"poster"}

    await page.get_by_role("link", name="Transfers").click()
    await devices.trackers.call("DELETE", f"{members}/ben", login=devices.owner_login)
    await page.get_by_role("row").filter(has_text="poster").get_by_text("no longer in this group").wait_for()
    await choose(page, "poster", "Clear the transfers of boats")
    await button(page.get_by_role("dialog"), "Clear transfers").click()
    await page.get_by_text("No transfers yet").wait_for()
    assert (work / "f").exists()


async def test_create_join_and_leave_groups(devices: Devices, browser: Browser) -> None:
    ana = await devices.add("ana")
    await devices.trackers.user("eva")
    eva = await devices.sign_in("eva")
    page = await browser.open(await eva.ui())
    await page.get_by_text("You have not joined a group yet").wait_for()
    await page.get_by_label("Link, or name of the group to join").fill("no-such-group")
    await page.get_by_role("button", name="Join", exact=True).click()
    await page.get_by_role("alert").wait_for()
    await page.get_by_label("Name of the new group").fill("family")
    await page.get_by_role("button", name="Create").click()
    await page.get_by_role("heading", name="family", exact=True).wait_for()
    await page.get_by_text("There are no files here yet").wait_for()

    await page.get_by_role("link", name="New group").click()
    await page.get_by_label("Name of the new group").fill("boats")
    await page.get_by_role("button", name="Create").click()
    await page.get_by_text("Choose another name, or ask below to join that group.").wait_for()
    await page.get_by_label("Link, or name of the group to join").fill("boats")
    await button(page, "Join").click()
    await page.get_by_text("Join request sent").wait_for()
    await devices.trackers.user("finn")
    await (await devices.sign_in("finn")).call(lambda client: client.groups.join("boats"))
    anas = await browser.open(await ana.ui())
    await anas.get_by_role("link", name="People").click()
    await button(anas, "Reject finn").click()
    await anas.get_by_text("finn asks to join").wait_for(state="detached")
    await button(anas, "Accept eva").click()
    await page.get_by_role("link", name="People").click()
    await page.get_by_role("row", name="eva (you)").wait_for()
    assert await page.get_by_role("row", name="finn").count() == 0
    await choose(page, "eva", "Leave the group")
    await button(page, "Leave").click()
    await page.get_by_text("You are no longer in boats").wait_for()


async def test_start_and_stop_syncing_a_group(
    devices: Devices, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(make_file(tmp_path, "route.gpx", 48_000), "boats")
    folder = home_folder / "Trimaran" / "boats"
    folder.mkdir(parents=True)
    (folder / "notes.txt").write_text("mine")
    page = await browser.open(await ben.ui())
    await button(page, "Choose what to sync").click()
    await button(page, "Download everything…").click()
    await button(page, "Another folder…").click()
    for name in ("Trimaran", "boats", "Sync to boats", "Start syncing"):
        await button(page.get_by_role("dialog"), name).click()
    await until((folder / "route.gpx").exists)
    await ana.share(make_file(tmp_path, "notes.txt", 100), "boats")
    await page.get_by_role("link", name="Some files not synced").click()
    await page.get_by_role("group", name="notes.txt").get_by_text("exists with different content").wait_for()
    await assert_accessible(page)
    await button(page, "Stop").click()
    await button(page, "Stop syncing").click()
    await page.get_by_text("This device syncs no folders").wait_for()
    await page.get_by_role("link", name="boats").click()
    await button(page, "Choose what to sync").wait_for()
    assert (folder / "notes.txt").read_text() == "mine"
    await ben.sync.add("boats", folder, mode="receive-only", command="exit 3")
    for _ in ("the group", "the transfers"):
        await page.get_by_text("Downloaded, but the command failed with exit code 3").wait_for()
        assert await page.locator(".name bdi").evaluate_all(FIND_TRUNCATED_NAMES) == []
        await page.set_viewport_size({"width": 800, "height": 800})
        await page.get_by_role("link", name="Transfers").click()
        await page.get_by_role("heading", name="Transfers").wait_for()


async def test_every_synced_folder_is_listed_and_can_be_stopped(
    devices: Devices, browser: Browser, home_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.web.transfers.SYNCED_SECONDS", 0.1)
    ana = await devices.add("ana")
    for name in ("site", "plans"):
        make_file(home_folder, f"{name}/index.html", 10)
        await ana.sync.add(f"boats/{name}", home_folder / name)
    await ana.sync.add("boats/site", home_folder / "deployed", mode="mirror")
    page = await browser.open(await ana.ui())
    await button(page, "Choose what to sync").click()
    await button(page, "Download everything…").click()
    await button(page, "Start syncing").click()

    def row(path: str) -> Any:
        return page.get_by_role("region", name=str(home_folder / path))

    await page.get_by_role("dialog").wait_for(state="detached")
    await page.get_by_role("link", name="Synced folders").click()
    for path in ("Trimaran/boats", "site", "plans", "deployed"):
        await row(path).get_by_text("Up to date").wait_for()
    await row("deployed").get_by_text(f"sync remove boats/site {home_folder / 'deployed'}").wait_for()
    await assert_accessible(page)
    await page.set_viewport_size(PHONE)
    assert await page.evaluate(FIND_HORIZONTAL_OVERFLOW) == []
    for path in ("site", "Trimaran/boats"):
        await button(row(path), "Stop").click()
        await button(page, "Stop syncing").click()
        await row(path).wait_for(state="detached")
    assert {Path(folder.folder).name for folder in await ana.sync.list()} == {"plans", "deployed"}

    async def sizes() -> dict[str, int]:
        return {file.name: file.size_bytes for file in await ana.ls("boats")}

    # The folder that still syncs publishes two later edits, and the stopped one publishes nothing.
    make_file(home_folder, "site/index.html", 20)
    make_file(home_folder, "plans/index.html", 20)
    await eventually(sizes, lambda found: found["plans"] == 20)
    make_file(home_folder, "plans/index.html", 30)
    await eventually(sizes, lambda found: found == {"site": 10, "plans": 30})


async def test_working_together_and_downloading_everything_at_the_default_paths(
    devices: Devices, browser: Browser, home_folder: Path, tmp_path: Path
) -> None:
    ana, ben, crew = await devices.add("ana"), await devices.add("ben"), home_folder / "Trimaran/boats"
    await ben.sync.add("boats/plans", write(tmp_path / "bens", plan="first"))
    write(home_folder / "site", index="index")
    page = await browser.open(await ana.ui())
    dialog = page.get_by_role("dialog")

    async def start(*names: str) -> None:
        await dialog.wait_for(state="detached")
        await button(page, "Choose what to sync").click()
        for name in names:
            await button(dialog, name).click()

    await start()
    await button(dialog, "plans").wait_for()
    await assert_accessible(page)
    await button(dialog, "plans").click()
    await button(dialog, "Start syncing").click()
    await start("Download everything…", "Start syncing")
    await start("A folder on this device…", "site", "Add site", "Share files")
    await page.get_by_text("site was added to boats.").wait_for()
    await start("New folder…")
    await page.get_by_label("Name of the new folder").fill("work")
    await button(dialog, "Create").click()
    await page.get_by_text("work was added to boats.").wait_for()
    await choose(page, "site", "Stop letting all members edit")

    await arrives(crew / "plans/plan", "first")
    for folder in (crew / "plans", crew / "work", home_folder / "site"):
        write(folder, added="123")
    expected = {("plans", "all", 8), ("work", "all", 3), ("site", "owner", 8)}
    await eventually(
        lambda: ana.ls("boats"),
        lambda files: {(file.name, file.editors, file.size_bytes) for file in files} == expected,
    )


async def test_what_is_dropped_or_created_in_a_folder_stays_in_its_share(
    devices: Devices, browser: Browser, home_folder: Path, tmp_path: Path
) -> None:
    ana, work = await devices.add("ana"), write(home_folder / "work", {"logo/old": "old"})
    await ana.sync.add("boats/work", work)
    dropped = write(tmp_path / "dropped", {"deep/new": "new"})
    (dropped / "empty").mkdir()
    page = await browser.open(await ana.ui())
    for name in ("work", "logo"):
        await page.get_by_role("link", name=name).click()
    box = await button(page, "old").bounding_box()
    assert box is not None
    session = await page.context.new_cdp_session(page)
    data = {"items": [], "files": [str(dropped)], "dragOperationsMask": 1}
    for kind in ("dragEnter", "dragOver", "drop"):
        await session.send(
            "Input.dispatchDragEvent", {"type": kind, "x": box["x"], "y": box["y"], "data": data}
        )
    await page.locator("input[webkitdirectory]").set_input_files(write(tmp_path / "picked", one="one"))
    await button(page, "New folder").click()
    await page.get_by_label("Name of the new folder").fill("created")
    await button(page, "Create").click()

    await page.get_by_role("link", name="created").wait_for()
    await until((work / "logo/dropped/empty").is_dir)
    expected = {"logo/old", "logo/dropped/deep/new", "logo/picked/one"}
    await eventually(lambda: ana.file_paths("boats/work"), lambda paths: set(paths) == expected)
    assert len(await ana.ls("boats")) == 1


async def test_turn_notifications_off(devices: Devices, browser: Browser) -> None:
    ana = await devices.add("ana")
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Settings").click()
    assert notifications_enabled(ana.options)
    await page.get_by_label("Notify me of conflicts").uncheck()
    await until(lambda: not notifications_enabled(ana.options))


async def test_set_bandwidth_limits(devices: Devices, browser: Browser) -> None:
    ana = await devices.add("ana")
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Settings").click()
    await page.get_by_label("Upload limit").fill("2.5")
    await page.get_by_role("button", name="Save").click()
    await page.get_by_text("Saved").wait_for()
    assert (await ana.call(lambda client: client.limits())).up_bytes_per_second == 5 << 19
    await page.get_by_label("Download limit").press_sequentially("25.125", delay=30)
    await page.get_by_role("button", name="Save").click()
    # The confirmation of the first change may still be visible.
    expected = Limits(up_bytes_per_second=5 << 19, down_bytes_per_second=201 << 17)
    await eventually(lambda: ana.call(lambda client: client.limits()), lambda limits: limits == expected)
    await page.get_by_text("Saved").wait_for()


async def test_removal_and_outages_are_displayed(devices: Devices, browser: Browser, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(make_file(tmp_path, "route.gpx", 48_000), "boats")
    page = await browser.open(await ben.ui())
    await page.get_by_text("route.gpx").wait_for()

    await devices.promote("ben")
    reply = await devices.trackers.call("DELETE", "/v1/groups/boats/members/ben", login=devices.owner_login)
    assert reply.status == 200
    await page.get_by_text("You are no longer in boats").wait_for()

    await ben.stop()
    await page.get_by_text("Trimaran is not running on this device").wait_for()
    await ben.start()
    address = await ben.ui()
    await page.get_by_text("To open the web UI").wait_for()  # The restart invalidated the token.
    page = await browser.open(address)

    await page.get_by_role("link", name="Trackers").click()
    await page.get_by_text("3 of 3 online").wait_for()
    while devices.trackers.nodes:
        await stop_node(devices.trackers.nodes.pop())
    await page.get_by_text("n1, n2 and n3 cannot be reached").wait_for()
    await assert_accessible(page)


@pytest.mark.parametrize("devices", [1], indirect=True)
async def test_a_rollback_of_the_tracker_is_announced(devices: Devices, browser: Browser) -> None:
    ana = await devices.add("ana")
    snapshot = devices.trackers.snapshot()
    await ana.call(lambda client: client.groups.create("hulls"))
    await ana.stop()  # Unlike a real restart, the rollback below would let a running request finish.
    devices.trackers.roll_back(snapshot, home_of="ana")
    await ana.start()
    page = await browser.open(await ana.ui())
    await (
        page.get_by_role("status")
        .get_by_text("removed members, devices and access keys may be back")
        .wait_for()
    )


async def test_cached_files_are_listed_while_the_trackers_are_down(
    devices: Devices, browser: Browser, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(make_file(tmp_path, "route.gpx", 48_000), "boats")
    agent = ben.internals.engine.agent
    agent.watch_groups(await list_groups(ben.internals.host, own=True))
    await until(lambda: agent.credentials.token("boats") and agent.cache.peers("boats", ""))
    while devices.trackers.nodes:
        await stop_node(devices.trackers.nodes.pop())
    await ben.until_offline()
    page = await browser.open(await ben.ui())
    await page.get_by_text("cannot be reached, so sync has stopped").wait_for()
    await page.get_by_role("button", name="Download route.gpx").click()
    await wait_until_local(page, "route.gpx")


async def test_a_login_link_works_only_once(devices: Devices, browser: Browser) -> None:
    ana = await devices.add("ana")
    address = await ana.ui()
    first = await browser.open(address)
    await first.get_by_role("heading", name="boats").wait_for()
    assert "#" not in first.url, "the code leaves the address bar"
    await first.reload()
    await first.get_by_role("heading", name="boats").wait_for()
    second = await browser.open(address)
    await second.get_by_text("expired or was already used").wait_for()
    await assert_accessible(second)
