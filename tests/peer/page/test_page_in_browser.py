"""The page in a real browser, over real peers and trackers.

With `TRIMARAN_PICTURES=1`, these tests take the documentation's screenshots.
"""

from __future__ import annotations

import asyncio
import os
import re
from pathlib import Path
from typing import Any

import pytest

from peer.home.records import GroupKey
from peer.manifest import FileEntry, Manifest
from peer.page import browsing
from peer.storage.trash import TRASH
from peer.verbs.groups import list_groups
from testkit.browser import WANTS_PICTURES, Browser, assert_accessible, take_picture
from testkit.peers.devices import Device, Devices, fails
from testkit.trackers.in_memory import stop_node
from testkit.waiting import until
from trimaran.errors import UnavailableError
from trimaran.reports import Limits

PHONE = {"width": 375, "height": 740}
NOTE_LONGEST_TASK = """() => {
    window.longestMs = 0; // a browser tells only of tasks over 50 ms
    new PerformanceObserver((tasks) => { longestMs = Math.max(longestMs, ...tasks.getEntries().map((each) => each.duration)); })
        .observe({ type: "longtask" });
}"""
ACT_BESIDE_SLOW_ONES = """async () => {
    const { act } = await import("/peer.js"), stop = new AbortController(), question = { shared: "boats/many", search: "slow" };
    for (let count = 0; count < 8; count += 1) act("page.browse", question, { signal: stop.signal }).catch(() => {});
    await new Promise((resolve) => setTimeout(resolve)); // they go first
    await act("files.deleted", { group: "boats" });
    stop.abort();
}"""
ROWS_IN_SIGHT = """() => {
    const { top, bottom } = document.querySelector(".scroller").getBoundingClientRect();
    const boxes = [...document.querySelectorAll("tbody [aria-rowindex]")].map((row) => row.getBoundingClientRect());
    return boxes.filter((box) => box.top >= top && box.bottom <= Math.min(bottom, innerHeight)).length;
}"""
SCROLLS_SIDEWAYS = """() => [...document.querySelectorAll("html, main, nav, .scroller, dialog")]
    .filter((each) => each.scrollWidth > each.clientWidth).map((each) => each.className || each.tagName)"""
CUT_NAMES = (
    "(names) => names.filter((each) => each.scrollWidth > each.clientWidth).map((each) => each.textContent)"
)
# The sizes of the files of a group that looks real, by who shares them.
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


def made(folder: Path, name: str, size_bytes: int) -> Path:
    path = folder / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(os.urandom(size_bytes))
    return path


def files_in(folder: Path) -> set[str]:
    return {str(each.relative_to(folder)) for each in folder.rglob("*") if each.is_file()}


def button(within: Any, name: str) -> Any:
    return within.get_by_role("button", name=name, exact=True)


async def choose(page: Any, name: str, action: str) -> None:
    await button(page, f"Actions for {name}").click()
    await page.get_by_role("menuitem", name=action).click()


async def is_here(page: Any, name: str) -> None:
    await page.get_by_label(f"{name} is on this computer", exact=True).wait_for()


async def is_at_top(page: Any, name: str) -> None:
    await page.locator('[aria-rowindex="2"] .name', has_text=name).wait_for()


async def drop(page: Any, path: Path) -> None:
    """Drag a file of the disk onto the list, as the system does."""
    browser = await page.context.new_cdp_session(page)
    data = {"items": [], "files": [str(path)], "dragOperationsMask": 1}
    for step in ("dragEnter", "dragOver", "drop"):
        await browser.send("Input.dispatchDragEvent", {"type": step, "x": 700, "y": 500, "data": data})


async def until_shared_from(device: Device, path: Path) -> None:
    await device.until_transfers(
        lambda rows: [row.path for row in rows if row.name == path.name] == [str(path)]
    )


async def keep_on_two_computers(devices: Devices, owner: Device) -> None:
    """Only for the pictures, which should show a group that is well."""
    for user in ("cho", "dee"):
        keeper = await devices.add(user)
        await keeper.replicas.add("boats", devices.directory / f"{user}-kept")
        await owner.replicas.approve("boats", f"{user}/{user}")

    async def is_kept() -> bool:
        return all(each.copies and each.copies.kept == 2 for each in await owner.ls("boats"))

    await until(is_kept)


@pytest.mark.slow
async def test_a_group_is_a_list_of_files_with_menus(
    devices: Devices, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    members = []
    for user, sizes in STUDIO.items():
        members.append(await devices.add(user))
        for name, size_bytes in sizes.items():
            made(tmp_path, name, size_bytes)
            await members[-1].share(tmp_path / name.partition("/")[0], "boats")
    ana, ben = members
    if WANTS_PICTURES:
        await keep_on_two_computers(devices, ana)
        for name in ("Graphics", "call sheet.pdf", "crew list.ods", "logo.svg"):
            await ben.get(f"boats/{name}", tmp_path / "ben's")
    await ben.limit(download=2_000_000 if WANTS_PICTURES else 200_000)

    page = await browser.open(await ben.ui())
    await page.get_by_text("20 items").wait_for()
    await page.get_by_role("group", name="Safety").get_by_text("lose").wait_for()
    assert await page.evaluate(ROWS_IN_SIGHT) >= 14
    await is_at_top(page, "Contracts")
    await button(page, "Get regatta.mkv").click()
    await page.get_by_text(re.compile(r"\d % · ")).wait_for()
    if WANTS_PICTURES:
        await page.get_by_text(re.compile(r"[2-9]\d % · ")).wait_for()
        await page.mouse.move(0, 0)
        await take_picture(page, "page")
    await choose(page, "regatta.mkv", "Pause")
    await page.get_by_text("Paused at").wait_for()
    await button(page, "Actions for call sheet.pdf").click()
    await page.get_by_role("menuitem", name="Versions").wait_for()
    assert "Rename" not in await page.get_by_role("menuitem").all_inner_texts(), "it is Ana's"
    await assert_accessible(page)
    await page.emulate_media(color_scheme="dark")
    await take_picture(page, "page-dark")
    await page.keyboard.press("Escape")
    await ben.limit(download=0)
    await choose(page, "regatta.mkv", "Continue")
    await is_here(page, "regatta.mkv")
    assert (home_folder / "Trimaran/boats/regatta.mkv").read_bytes() == (
        tmp_path / "regatta.mkv"
    ).read_bytes()

    await page.locator("input[type=file]").set_input_files(tmp_path / "logo.svg")
    await page.get_by_text("only ana or an admin may replace it").wait_for()  # without a question
    await page.get_by_text("Ask ana to let all members replace files").wait_for()
    await button(page, "OK").click()
    await button(page, "Size").click()
    await page.locator('[aria-rowindex="5"]', has_text="regatta.mkv").wait_for()  # after the folders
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
    )  # its copies

    await page.get_by_text("20 items").wait_for()
    await button(page, "credits@1x").focus()
    await page.keyboard.press("Space")
    await page.keyboard.press("End")
    await page.locator(".name:focus", has_text="wind.csv").press("Space")
    await page.get_by_text("2 chosen").wait_for()
    await button(page, "Remove").click()
    await page.get_by_text("for 30 days" if WANTS_PICTURES else "there is no undo").wait_for()
    await assert_accessible(page)
    await button(page.get_by_role("dialog"), "Remove").click()
    await page.get_by_text("18 items").wait_for()

    await page.set_viewport_size(PHONE)
    await page.locator(".scroller").evaluate("(list) => { list.scrollTop = 0; }")
    await is_at_top(page, "Contracts")
    await take_picture(page, "page-phone")
    for view in ("boats", "Transfers", "Trackers", "Settings", "New group"):
        await page.get_by_role("link", name=view).click()
        await page.get_by_role("heading", name=view, level=1).wait_for()
        assert await page.evaluate(SCROLLS_SIDEWAYS) == []
        await assert_accessible(page)


async def test_picked_and_dropped_files_are_shared_and_a_second_one_becomes_a_new_version(
    devices: Devices, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana = await devices.add("ana")
    page = await browser.open(await ana.ui())
    await page.get_by_text("Nothing is shared here yet").wait_for()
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
    await page.get_by_text("Nothing is shared here yet").dispatch_event("drop", {"dataTransfer": dropped})
    await page.get_by_text("2 of 3").wait_for()
    await until(lambda: held)
    await held[0].continue_()
    await page.get_by_text("3 items").wait_for()

    folder = home_folder / "Trimaran" / "boats"
    for name in ("b.txt", "route.gpx"):
        await until_shared_from(ana, folder / name)
        (folder / name).write_text("my edit")
        await fails("integrity", ana.verify(f"boats/{name}"))  # the peer itself looks only now and then
        await page.get_by_role("row", name=name).get_by_text("Changed here", exact=True).wait_for()
    await choose(page, "b.txt", "Share my changes")
    await button(page, "Share the new version").click()
    await page.get_by_role("row", name="b.txt").get_by_text("7 B").wait_for()
    await button(page, "route.gpx").click()
    await page.get_by_role("dialog").get_by_text("route.gpx changed").wait_for()
    await button(page, "Share my changes").wait_for()
    await page.keyboard.press("Escape")

    await drop(page, made(tmp_path, "route.gpx", 5_000_000))
    await page.get_by_text("Your changes to route.gpx go to the trash").wait_for()
    await button(page, "Share the new version").click()
    await page.get_by_text("4.8 MiB").wait_for()
    # The trackers list the version a moment before its file gets the name.
    await until(lambda: [each.name for each in folder.glob("*.gpx")] == ["route.gpx"])
    assert [each.stat().st_size for each in folder.glob("*.gpx")] == [5_000_000], "one name, one content"
    assert [each.stat().st_size for each in (folder / TRASH).iterdir()] == [7]

    await choose(page, "a.txt", "Stop sharing from here")
    await page.get_by_role("dialog").get_by_text("the last copy of a.txt").wait_for()
    await button(page, "Stop sharing").click()
    await button(page, "Get a.txt").click()
    await page.get_by_text("cancel the download and share it again").wait_for()


@pytest.mark.slow
async def test_consent_covers_only_the_secrets_that_the_dialog_lists(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, project = await devices.add("ana"), home_folder / "project"
    made(project, ".env", 10)
    page = await browser.open(await ana.ui())
    await button(page, "Share").click()
    await page.get_by_role("menuitem", name="A folder").click()
    await button(page.get_by_role("dialog"), "project").click()
    await button(page, "Share project").click()
    await page.get_by_text("/.env: ").wait_for()

    made(project, ".netrc", 10)
    await button(page, "Share it with all of boats").click()
    await page.get_by_text("/.netrc: ").wait_for()
    await button(page, "Leave it out").click()
    await is_here(page, "project")
    assert await ana.file_paths("boats/project") == [".env"]


@pytest.mark.slow
async def test_a_folder_is_shared_by_the_chooser_and_its_files_are_found_and_got(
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
        made(shoot, name, 20_000)
    anas = await browser.open(await ana.ui())

    async def share_by_the_chooser() -> None:
        await button(anas, "Share").click()
        await anas.get_by_role("menuitem", name="A folder").click()
        for name in ("Pictures", "Shoot@1x"):
            await button(anas.get_by_role("dialog"), name).click()
        await button(anas, "a.jpg").wait_for()
        assert await button(anas, ".env").count() == 0

    await share_by_the_chooser()
    await assert_accessible(anas)
    await button(anas, "Share Shoot@1x").click()
    await button(anas, "Leave it out").click()
    await is_here(anas, "Shoot@1x")

    page, here = await browser.open(await ben.ui()), home_folder / "Trimaran/boats/Shoot@1x"
    await page.get_by_label("Search", exact=True).fill("img_2042")
    await button(page, "Get [a] IMG_2042.jpg").click()
    await is_here(page, "[a] IMG_2042.jpg")
    assert files_in(here) == {f"{odd}/[a] IMG_2042.jpg"}
    await page.get_by_label("Search", exact=True).fill("")
    await page.get_by_text("Some files are here").wait_for()
    for name in ("Shoot@1x", odd):
        await page.get_by_role("link", name=name).click()
    await page.reload()
    await button(page, "Get z.jpg").wait_for()
    await page.go_back()

    await page.get_by_label("Choose a.jpg").click()
    await page.get_by_label("Choose c.jpg").click(modifiers=["Shift"])
    await page.get_by_text("3 chosen").wait_for()
    await assert_accessible(page)
    await button(page, "Get").click()
    await button(page, "Get raw").click()  # while the first may still run
    for name in ("c.jpg", "raw"):
        await is_here(page, name)
    await page.get_by_label("Choose all").click()
    await page.get_by_label("Choose d.jpg").click()
    await button(page, "Get").click()
    await is_here(page, odd)
    assert files_in(here) == files_in(shoot) - {"d.jpg", ".env"}

    # The open folder follows a new version, and an edit is replaced only when the user says so.
    (here / "a.jpg").write_text("my edit")
    made(shoot, "a.jpg", 30_000)
    made(shoot, "e.jpg", 100)
    await share_by_the_chooser()
    await button(anas, "Share Shoot@1x").click()
    await button(anas, "Share the new version").click()
    await button(page, "Get e.jpg").wait_for()
    await page.get_by_label("Choose all").click()
    await button(page, "Get").click()
    await button(page, "Take this version").wait_for()
    assert (here / "a.jpg").read_text() == "my edit"
    await button(page, "Take this version").click()
    await page.get_by_text("is in the trash now").wait_for()
    assert (here / "a.jpg").read_bytes() == (shoot / "a.jpg").read_bytes()
    await button(page, "Versions").click()
    await page.get_by_role("dialog").get_by_role("region", name="Versions").wait_for()


async def test_a_folder_of_100_000_files_is_scrolled_and_searched_a_page_at_a_time(
    devices: Devices, browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    await ana.share(made(tmp_path, "route.gpx", 100), "boats")
    engine = ana.internals.engine
    key = GroupKey("boats", engine.agent.credentials.require_group_id("boats"))
    manifest = Manifest.of("folder", (FileEntry(f"f{n:06}.jpg", 1, bytes(32)) for n in range(100_000)))
    copy = engine.catalog.copy_at(key, "many", tmp_path / "many")
    await engine.publisher.publish(copy, manifest, replaces=None)
    engine.store.fetched.append((key, manifest.id))  # so the peer has the list, and nobody has the files
    page = await browser.open(await ana.ui())
    await page.evaluate(NOTE_LONGEST_TASK)
    answers: list[Any] = []
    page.on("response", lambda answer: answers.append(answer) if "page.browse" in answer.url else None)

    await page.get_by_label("Search", exact=True).fill("f0")
    await page.get_by_text("Could not be searched now: many").wait_for()
    await page.get_by_label("Search", exact=True).fill("")
    await button(page, "route.gpx").wait_for()
    await page.get_by_role("link", name="many").click()
    await button(page, "f000000.jpg").press("End")
    await page.locator(".name:focus", has_text="f099999.jpg").wait_for()
    await page.locator(".scroller").evaluate("(list) => { list.scrollTop = 50_000 * 36; }")
    await button(page, "f050005.jpg").wait_for()
    assert await page.evaluate(ROWS_IN_SIGHT) >= 14
    assert await page.get_by_role("row").count() < 50
    await page.get_by_label("Choose all").click()
    await page.get_by_label("Choose f050005.jpg").click()
    await page.get_by_text("99,999 chosen").wait_for()
    await page.route("**/page.get", lambda route: route.fulfill(json={"result": None}))
    async with page.expect_request("**/page.get") as sent:
        await button(page, "Get").click()
    assert (await sent.value).post_data_json["only"] == ["/**", "!/f050005.jpg"]

    # Nothing freezes while answers are held back: there are more such searches than a browser has connections.
    held, ended, real = [], [], browsing.list_shared

    async def slowly(host: Any, asked: browsing.BrowseArguments) -> object:
        if asked.search.startswith("slow"):
            held.append(asked.search)
            await may_answer.wait()
        elif asked.search == "F07777" and not may_answer.is_set():
            raise UnavailableError("It is still on its way.", code="still-fetching")
        return await real(host, asked)

    may_answer = asyncio.Event()
    monkeypatch.setattr(browsing, "list_shared", slowly)
    page.on("requestfailed", lambda request: ended.append(request))
    for number in range(6):
        await page.get_by_label("Search", exact=True).fill(f"slow{number}")
        await until(lambda: f"slow{number}" in held, 30)  # noqa: B023
    await page.evaluate(ACT_BESIDE_SLOW_ONES)
    await page.get_by_label("Search", exact=True).fill("F07777")
    await page.get_by_text("Fetching the list…").wait_for()
    await until(lambda: len(ended) >= 6)
    may_answer.set()
    await page.get_by_text("10 found").wait_for()
    await button(page, "Name").click()
    await is_at_top(page, "f077779.jpg")
    print(f"The longest task of the page took {await page.evaluate('longestMs'):.0f} ms.")
    assert len([answer for answer in answers if answer.ok]) < 15
    assert max(int(answer.headers["content-length"]) for answer in answers) < 50_000


async def test_the_rows_are_about_the_own_copies_after_a_rename_on_a_keeper_and_after_a_removal(
    devices: Devices, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana, ben, work = await devices.add("ana"), await devices.add("ben"), made(home_folder, "N/f", 1).parent
    members = "/v1/groups/boats/members"
    await ben.replicas.add("boats", tmp_path / "kept")
    await ana.replicas.approve("boats", ben.peer_id)
    await ben.share(work, "boats")
    await ana.share(made(tmp_path, "poster", 10), "boats")
    await ben.mv("boats/N", "N2")

    async def is_kept() -> bool:
        return all(each.copies and each.copies.kept for each in await ana.ls("boats"))

    await until(is_kept)
    page = await browser.open(await ben.ui())
    await is_here(page, "N2")
    made(work, "f", 2)
    await button(page, "Share").click()
    await page.get_by_role("menuitem", name="A folder").click()
    for name in ("N", "Share N", "Share the new version"):
        await button(page.get_by_role("dialog"), name).click()
    await page.get_by_text("N2 is shared.").wait_for()

    await ben.share(work, "boats", replace=True, watch=True)
    await ana.share(made(tmp_path, "N2/f", 3).parent, "boats", replace=True)
    await page.get_by_text("Watching has stopped").wait_for()
    await button(page, "Update N2").click()
    await is_here(page, "N2")
    assert (work / "f").stat().st_size == 3
    await button(page, "Get poster").click()
    await is_here(page, "poster")
    assert files_in(home_folder / "Trimaran/boats") == {"poster"}

    await page.get_by_role("link", name="Transfers").click()
    await devices.trackers.call("DELETE", f"{members}/ben", session=devices.owner_session)
    await (
        page.get_by_role("row").filter(has_text="poster").get_by_text("not in this group any more").wait_for()
    )
    await choose(page, "poster", "Remove the rows of boats")
    await button(page.get_by_role("dialog"), "Remove the rows").click()
    await page.get_by_text("This computer has no files of a group yet").wait_for()
    assert (work / "f").exists()


async def test_groups_are_made_joined_and_left_on_the_page(devices: Devices, browser: Browser) -> None:
    ana = await devices.add("ana")
    await devices.trackers.user("eva")
    eva = await devices.sign_in("eva")
    page = await browser.open(await eva.ui())
    await page.get_by_text("You are in none yet").wait_for()
    await page.get_by_label("Link, or name of the group to join").fill("no-such-group")
    await page.get_by_role("button", name="Join", exact=True).click()
    await page.get_by_role("alert").wait_for()
    await page.get_by_label("Name of the new group").fill("family")
    await page.get_by_role("button", name="Make it").click()
    await page.get_by_role("heading", name="family", exact=True).wait_for()
    await page.get_by_text("Nothing is shared here yet").wait_for()

    await page.get_by_role("link", name="New group").click()
    await page.get_by_label("Name of the new group").fill("boats")
    await page.get_by_role("button", name="Make it").click()
    await page.get_by_text("Choose another name, or ask below to join that group.").wait_for()
    await page.get_by_label("Link, or name of the group to join").fill("boats")
    await button(page, "Join").click()
    await page.get_by_text("You asked to join").wait_for()
    await devices.trackers.user("finn")
    await (await devices.sign_in("finn")).call(lambda client: client.groups.join("boats"))
    anas = await browser.open(await ana.ui())
    await anas.get_by_role("link", name="People").click()
    await button(anas, "Refuse finn").click()
    await anas.get_by_text("finn asks to join").wait_for(state="detached")
    await button(anas, "Let eva in").click()
    await page.get_by_role("link", name="People").click()
    await page.get_by_role("row", name="eva (you)").wait_for()
    assert await page.get_by_role("row", name="finn").count() == 0
    await choose(page, "eva", "Leave the group")
    await button(page, "Leave").click()
    await page.get_by_text("You are no longer in boats").wait_for()


async def test_a_group_is_followed_by_a_click(
    devices: Devices, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(made(tmp_path, "route.gpx", 48_000), "boats")
    folder = home_folder / "Trimaran" / "boats"
    folder.mkdir(parents=True)
    (folder / "notes.txt").write_text("mine")
    page = await browser.open(await ben.ui())
    await button(page, "Follow").click()
    await button(page, "Another folder…").click()
    for name in ("Trimaran", "boats", "Follow into boats"):
        await button(page.get_by_role("dialog"), name).click()
    await button(page, "Following").wait_for()
    await until((folder / "route.gpx").exists)
    await ana.share(made(tmp_path, "notes.txt", 100), "boats")
    await page.get_by_text("1 held back").click()
    await page.get_by_role("dialog").get_by_text("another file has this name").wait_for()
    await assert_accessible(page)
    await page.get_by_role("button", name="Stop following").click()
    await button(page, "Follow").wait_for()
    assert (folder / "notes.txt").read_text() == "mine"
    await ben.sync.add("boats", folder, command="exit 3")
    for _ in ("the group", "the transfers"):
        await page.get_by_text("Here, but the command failed with exit code 3").wait_for()
        assert await page.locator(".name bdi").evaluate_all(CUT_NAMES) == []
        await page.set_viewport_size({"width": 800, "height": 800})
        await page.get_by_role("link", name="Transfers").click()


async def test_limits_are_set_on_the_page(devices: Devices, browser: Browser) -> None:
    ana = await devices.add("ana")
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Settings").click()
    await page.get_by_label("Send at most").fill("2.5")
    await page.get_by_role("button", name="Save").click()
    await page.get_by_text("Saved").wait_for()
    assert (await ana.call(lambda client: client.limits())).up_bytes_per_second == 5 << 19
    await page.get_by_label("Receive at most").press_sequentially("25.125", delay=30)
    await page.get_by_role("button", name="Save").click()
    await page.get_by_text("Saved").wait_for()
    assert await ana.call(lambda client: client.limits()) == Limits(
        up_bytes_per_second=5 << 19, down_bytes_per_second=201 << 17
    )


async def test_the_page_says_what_does_not_answer(devices: Devices, browser: Browser, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(made(tmp_path, "route.gpx", 48_000), "boats")
    page = await browser.open(await ben.ui())
    await page.get_by_text("route.gpx").wait_for()

    await devices.promote("ben")
    reply = await devices.trackers.call(
        "DELETE", "/v1/groups/boats/members/ben", session=devices.owner_session
    )
    assert reply.status == 200
    await page.get_by_text("You are no longer in boats").wait_for()

    await ben.stop()
    await page.get_by_text("The peer does not answer.").wait_for()
    await ben.start()
    address = await ben.ui()
    await page.get_by_text("To open it, type in a terminal").wait_for()  # its token ended with the peer
    page = await browser.open(address)

    await page.get_by_role("link", name="Trackers").click()
    await page.get_by_text("All 3 trackers answer.").wait_for()
    while devices.trackers.nodes:
        await stop_node(devices.trackers.nodes.pop())
    await page.get_by_text("No tracker answers since").wait_for()
    await assert_accessible(page)


async def test_a_page_that_opens_without_trackers_lists_what_the_peer_knew(
    devices: Devices, browser: Browser, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(made(tmp_path, "route.gpx", 48_000), "boats")
    agent = ben.internals.engine.agent
    agent.watch_groups(await list_groups(ben.internals.host, own=True))
    await until(lambda: agent.credentials.token("boats") and agent.cache.peers("boats", ""))
    while devices.trackers.nodes:
        await stop_node(devices.trackers.nodes.pop())
    await ben.until_offline()
    page = await browser.open(await ben.ui())
    await page.get_by_text("so the lists are from then").wait_for()
    await page.get_by_role("button", name="Get route.gpx").click()
    await is_here(page, "route.gpx")


async def test_an_address_that_was_used_lets_nobody_in(devices: Devices, browser: Browser) -> None:
    ana = await devices.add("ana")
    address = await ana.ui()
    first = await browser.open(address)
    await first.get_by_role("heading", name="boats").wait_for()
    assert "#" not in first.url, "the code leaves the address bar"
    await first.reload()
    await first.get_by_role("heading", name="boats").wait_for()
    second = await browser.open(address)
    await second.get_by_text("This address was used already").wait_for()
    await assert_accessible(second)
