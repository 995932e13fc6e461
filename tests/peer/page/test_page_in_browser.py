"""The page in a real browser, over real peers and trackers.

`make pictures` takes the pictures of the documentation from these tests.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from peer.settings import FollowOptions
from peer.storage.trash import TRASH
from peer.verbs.groups import list_groups
from testkit.browser import Browser, take_picture
from testkit.peers.sessions import Peers, host_of, share
from testkit.trackers.in_memory import stop_node
from testkit.waiting import until
from trimaran.reports import Limits

PHONE = {"viewport": {"width": 390, "height": 780}, "color_scheme": "dark"}


def made(folder: Path, name: str, size_bytes: int) -> Path:
    path = folder / name
    path.write_bytes(os.urandom(size_bytes))
    return path


async def test_a_file_arrives_by_a_click(
    peers: Peers, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    await peers.account("cho")
    film = made(tmp_path, "regatta.mkv", 40_000_000)
    await share(ben, made(tmp_path, "route.gpx", 48_000))
    await share(ana, made(tmp_path, "crew list.ods", 21_000))
    photos = tmp_path / "photos"
    photos.mkdir()
    made(photos, "harbour.jpg", 3_100_000)
    await share(ana, photos)
    await share(ana, film)
    await ben.limits(down_bytes_per_second=4_000_000)

    page = await browser.open(await host_of(ben).open_page())
    await page.get_by_role("button", name="Get regatta.mkv").click()
    await page.get_by_role(
        "img", name=re.compile("[3-9]. percent of regatta.mkv is on this computer")
    ).wait_for()
    await take_picture(page, "page")
    await page.get_by_role("button", name="Pause regatta.mkv").click()
    await page.get_by_text("Paused at").wait_for()
    await ben.limits(down_bytes_per_second=0)
    await page.get_by_role("button", name="Continue regatta.mkv").click()
    row = page.get_by_role("listitem").filter(has_text="regatta.mkv")
    await row.get_by_text("On this computer").wait_for()
    assert (home_folder / "Trimaran" / "boats" / "regatta.mkv").read_bytes() == film.read_bytes()

    await page.get_by_role("button", name="regatta.mkv", exact=True).click()
    await row.get_by_text("all of it").nth(1).wait_for()  # ana, and now ben


async def test_whoever_asks_to_join_is_let_in_from_a_phone(
    peers: Peers, browser: Browser, tmp_path: Path
) -> None:
    ana = await peers.open("ana")
    await share(ana, made(tmp_path, "route.gpx", 48_000))
    page = await browser.open(await host_of(ana).open_page(), **PHONE)
    await page.get_by_text("route.gpx").wait_for()
    cho = await peers.trackers.user("cho")
    await peers.trackers.call("POST", "/v1/groups/boats/join-requests", session=cho)
    await page.get_by_text("cho asks to join.").wait_for()
    assert await page.evaluate("document.documentElement.scrollWidth") == 390, "nothing scrolls sideways"
    await take_picture(page, "page-phone")
    await page.get_by_role("button", name="Let cho in").click()
    await page.get_by_role("region", name="People").get_by_text("cho").wait_for()
    assert await page.get_by_text("cho asks to join.").count() == 0

    page.on("dialog", lambda dialog: dialog.accept())
    await page.get_by_role("button", name="route.gpx", exact=True).click()
    async with page.expect_event("dialog") as asked:
        await page.get_by_role("button", name="Stop sharing from here").click()
    assert "the last copy of route.gpx" in (await asked.value).message
    await page.get_by_role("button", name="Get route.gpx").wait_for()


async def test_a_chosen_file_is_shared_and_a_second_one_becomes_its_new_version(
    peers: Peers, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana = await peers.open("ana")
    page = await browser.open(await host_of(ana).open_page())
    await page.get_by_text("Nothing is shared here yet").wait_for()
    page.on("dialog", lambda dialog: dialog.accept())
    for size_bytes, size in ((3_000_000, "2.9 MiB"), (5_000_000, "4.8 MiB")):
        await page.locator("input[type=file]").set_input_files(made(tmp_path, "route.gpx", size_bytes))
        await page.get_by_text(f"{size} · from you").wait_for()
    folder = home_folder / "Trimaran" / "boats"
    # The trackers list the version a moment before its file gets the name.
    await until(lambda: [each.name for each in folder.glob("*.gpx")] == ["route.gpx"])
    assert [each.stat().st_size for each in folder.glob("*.gpx")] == [5_000_000], "one name, one content"
    assert [each.stat().st_size for each in (folder / TRASH).iterdir()] == [3_000_000]


async def test_one_file_of_a_folder_is_got(
    peers: Peers, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    photos = tmp_path / "photos"
    (photos / "day 1").mkdir(parents=True)
    wanted = made(photos, "day 1/[a] #1.jpg", 300_000)
    made(photos, "a.jpg", 200_000)
    await share(ana, photos)
    page = await browser.open(await host_of(ben).open_page())
    await page.get_by_role("button", name="photos", exact=True).click()
    await page.get_by_role("button", name="Show its files").click()
    await page.get_by_label("day 1/[a] #1.jpg").check()
    await page.get_by_role("button", name="Get 1 file").click()
    folder = home_folder / "Trimaran" / "boats" / "photos"
    await until((folder / "day 1" / "[a] #1.jpg").exists)
    assert (folder / "day 1" / "[a] #1.jpg").read_bytes() == wanted.read_bytes()
    assert not (folder / "a.jpg").exists()


async def test_the_first_group_is_made_on_the_page(peers: Peers, browser: Browser) -> None:
    await peers.open("ana")
    await peers.trackers.user("eva")
    eva = await peers.add("eva")
    page = await browser.open(await host_of(eva).open_page())
    await page.get_by_text("You are in none yet").wait_for()
    await page.get_by_label("Link, or name of the group to join").fill("no-such-group")
    await page.get_by_role("button", name="Join", exact=True).click()
    await page.get_by_role("alert").wait_for()
    await page.get_by_label("Name of the new group").fill("family")
    await page.get_by_role("button", name="Make it").click()
    await page.get_by_role("heading", name="family", exact=True).wait_for()
    await page.get_by_text("Nothing is shared here yet").wait_for()


async def test_a_group_is_followed_by_a_click(
    peers: Peers, browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    await share(ana, made(tmp_path, "route.gpx", 48_000))
    folder = home_folder / "Trimaran" / "boats"
    folder.mkdir(parents=True)
    (folder / "notes.txt").write_text("mine")
    page = await browser.open(await host_of(ben).open_page())
    await page.get_by_role("button", name="Get all files, and new ones").click()
    assert ben.engine is not None
    ben.engine.follower.start()  # as in a peer that keeps running
    await until((folder / "route.gpx").exists)
    await share(ana, made(tmp_path, "notes.txt", 100))
    await page.get_by_text("1 file held back").click()
    await page.get_by_text("the folder has another file with this name").wait_for()
    await page.get_by_role("button", name="Stop following").click()
    await page.get_by_text("You choose which files you get.").wait_for()
    assert (folder / "notes.txt").read_text() == "mine"
    await ben.follow("boats", folder, FollowOptions(command="exit 3"))
    for _ in ("the group", "the transfers"):
        await page.get_by_text("On this computer, but the command failed with exit code 3").wait_for()
        await page.get_by_role("link", name="Transfers").click()


async def test_limits_are_set_on_the_page(peers: Peers, browser: Browser) -> None:
    ana = await peers.open("ana")
    page = await browser.open(await host_of(ana).open_page())
    await page.get_by_role("link", name="Settings").click()
    await page.get_by_label("Send at most").fill("2.5")
    await page.get_by_role("button", name="Save").click()
    await page.get_by_text("Saved").wait_for()
    assert (await ana.limits()).up_bytes_per_second == 5 << 19
    await page.get_by_label("Receive at most").press_sequentially("25.125", delay=30)
    await page.get_by_role("button", name="Save").click()
    await page.get_by_text("Saved").wait_for()
    assert await ana.limits() == Limits(up_bytes_per_second=5 << 19, down_bytes_per_second=201 << 17)


async def test_the_page_says_what_does_not_answer(peers: Peers, browser: Browser, tmp_path: Path) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    await share(ana, made(tmp_path, "route.gpx", 48_000))
    page = await browser.open(await host_of(ben).open_page())
    await page.get_by_text("route.gpx").wait_for()

    await peers.trackers.member("boats", "ben", "promote", peers.owner)
    reply = await peers.trackers.call("DELETE", "/v1/groups/boats/members/ben", session=peers.owner)
    assert reply.status == 200
    await page.get_by_text("You are no longer in boats").wait_for()

    await peers.close(ben)
    await page.get_by_text("The peer does not answer.").wait_for()
    ben = await peers.add("ben")
    address = await host_of(ben).open_page()
    await page.get_by_text("To open it, type in a terminal").wait_for()  # its token ended with the peer
    page = await browser.open(address)

    await page.get_by_role("link", name="Trackers").click()
    await page.get_by_text("All 3 trackers answer.").wait_for()
    while peers.trackers.nodes:
        await stop_node(peers.trackers.nodes.pop())
    await page.get_by_text("No tracker answers since").wait_for()


async def test_a_page_that_opens_without_trackers_lists_what_the_peer_knew(
    peers: Peers, browser: Browser, tmp_path: Path
) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    await share(ana, made(tmp_path, "route.gpx", 48_000))
    agent = (await ben.start_engine()).agent
    agent.watch_groups(await list_groups(host_of(ben), own=True))
    await until(lambda: agent.credentials.token("boats") and agent.cache.peers("boats", ""))
    while peers.trackers.nodes:
        await stop_node(peers.trackers.nodes.pop())
    await until(lambda: agent.trackers_unreachable)
    page = await browser.open(await host_of(ben).open_page())
    await page.get_by_text("so the lists are from then").wait_for()
    await page.get_by_role("button", name="Get route.gpx").click()
    await page.get_by_text("On this computer").wait_for()


async def test_an_address_that_was_used_lets_nobody_in(peers: Peers, browser: Browser) -> None:
    ana = await peers.open("ana")
    address = await host_of(ana).open_page()
    first = await browser.open(address)
    await first.get_by_role("heading", name="boats").wait_for()
    assert "#" not in first.url, "the code leaves the address bar"
    await first.reload()
    await first.get_by_role("heading", name="boats").wait_for()
    second = await browser.open(address)
    await second.get_by_text("This address was used already").wait_for()


async def test_a_new_version_of_a_folder_is_shared_by_its_path(
    peers: Peers, browser: Browser, tmp_path: Path
) -> None:
    ana, photos = await peers.open("ana"), tmp_path / "photos"
    photos.mkdir()
    (photos / "a.jpg").write_bytes(b"a")
    await share(ana, photos)
    (photos / "b.jpg").write_bytes(b"b")
    page = await browser.open(await host_of(ana).open_page())
    page.on("dialog", lambda dialog: dialog.accept())
    await page.get_by_text("photos", exact=True).wait_for()
    await page.get_by_text("Share a folder").click()
    await page.get_by_label("Path on this computer").fill(f"{photos}/")
    await page.get_by_role("button", name="Share", exact=True).click()

    async def has_both() -> bool:
        return [row.size_bytes for row in await ana.ps()] == [2]

    await until(has_both)
