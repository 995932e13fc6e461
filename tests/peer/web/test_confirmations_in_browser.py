"""The web UI names every file of a folder before it publishes it, and asks about those that may be private."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from testkit.browser import Browser, assert_accessible
from testkit.browser_steps import click
from testkit.files import arrives, names, read, write
from testkit.peers.devices import Devices
from testkit.waiting import eventually, until

pytestmark = pytest.mark.slow

WORKING_TREE = {".git/HEAD": "ref", ".gitignore": "data/\n*.log\n", "main.py": "code", "data/rows": "rows"}


@pytest.fixture(autouse=True)
def prompt_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SYNCED_SECONDS", "OFFERS_SECONDS", "UNSHARED_SECONDS", "PAUSE_SECONDS_MAX"):
        monkeypatch.setattr(f"peer.web.transfers.{name}", 0.3)
    monkeypatch.setattr("peer.web.transfers.RESCAN_PAUSE_FACTOR", 1)


async def listed(page: Any, title: str, role: str = "dialog") -> list[str]:
    """Wait for a dialog or a question, and return the text of each item in its list."""
    items = page.get_by_role(role, name=title).locator("li")
    await items.first.wait_for()
    texts: list[str] = await items.evaluate_all(
        "(items) => items.map((item) => [...item.children].map((part) => part.textContent).join(' | '))"
    )
    return texts


async def add_folder(page: Any, name: str) -> None:
    await click(page, "Add")
    await page.get_by_role("menuitem", name="A folder").click()
    await click(page.get_by_role("dialog"), name, f"Add {name}")


async def test_every_way_to_resume_a_stopped_folder_names_its_changes(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    edited = [f"chapter {number}" for number in range(5)]
    anas = write(home_folder / "anas", dict.fromkeys([*edited, "unchanged"], "first"))
    bens = home_folder / "Book"
    await ana.sync.add("boats/Book", anas)
    await ben.sync.add("boats/Book", bens)
    await ben.until_sync(lambda report: report.sync_state == "up-to-date" and read(bens) == read(anas))
    await ben.sync.remove("boats/Book")
    write(bens, dict.fromkeys(edited, "Ben's"))
    write(bens, {"notes/salary.txt": "pay", "<b>bold": "text", ".DS_Store": "ignored", ".env": "held"})
    expected = ["<b>bold", *edited, "notes/salary.txt"]

    page = await browser.open(await ben.ui())
    await page.get_by_role("link", name="Book").click()
    await click(page, "Sync this folder", "Another folder…", "Book", "Sync to Book", "Start syncing")
    assert await listed(page, "Share 7 files with boats?") == expected
    await click(page, "Cancel", "Close", "Sync my changes")
    assert await listed(page, "Share 7 files with boats?") == expected
    await assert_accessible(page)

    write(bens, late="saved while the dialog was open")
    await click(page, "Sync both ways")
    assert await listed(page, "Share 1 more file with boats?") == ["late"]
    assert not await ben.call(lambda client: client.sync.list())
    await click(page, "Sync both ways")
    await until(lambda: read(anas).keys() == {*expected, "late", "unchanged"})


async def test_a_new_version_of_a_folder_names_its_changes(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana = await devices.add("ana")
    site = write(home_folder / "site", index="first", logo="logo")
    await ana.share(site, exclude=["drafts"])
    write(site, {"index": "the second", "pages/new": "new", "drafts/plan": "excluded"})
    page = await browser.open(await ana.ui())
    await click(page.get_by_role("region", name="Not shared"), "Share my changes")
    assert await listed(page, "Replace site for everyone?") == ["index", "pages/new"]
    await click(page, "Replace")
    await page.get_by_text("site was added to boats.").wait_for()
    assert await ana.file_paths("boats/site") == ["index", "logo", "pages/new"]


@pytest.mark.parametrize("count", [1_000, pytest.param(50_000, marks=pytest.mark.long)])
async def test_a_long_list_is_complete_and_scrolls(
    devices: Devices, browser: Browser, home_folder: Path, count: int
) -> None:
    ana = await devices.add("ana")
    paths = [f"day {number // 500:03}/{number:05}.jpg" for number in range(count)]
    write(home_folder / "Photos", dict.fromkeys(paths, ""))
    page = await browser.open(await ana.ui())
    await add_folder(page, "Photos")
    assert await listed(page, f"Share {count:,} files with boats?") == paths
    await page.locator("dialog li").last.scroll_into_view_if_needed()
    assert await page.locator("dialog").evaluate("(dialog) => dialog.scrollHeight <= dialog.clientHeight")
    await page.keyboard.press("Escape")
    await page.locator(".job").wait_for(state="detached")
    assert not await ana.ls("boats")


@pytest.mark.parametrize("shares_ignored", [False, True])
async def test_the_answer_about_what_git_ignores_is_remembered(
    devices: Devices, browser: Browser, home_folder: Path, *, shares_ignored: bool
) -> None:
    ana = await devices.add("ana")
    project = write(home_folder / "project", WORKING_TREE | {"my keys/.env": "secret"})
    page = await browser.open(await ana.ui())
    await add_folder(page, "project")
    assert await listed(page, "Add what Git ignores?") == ["data | Git ignores it ('data/')"]
    await assert_accessible(page)
    await click(page, "Share them" if shares_ignored else "Leave them out")
    expected = [".gitignore", "data/rows", "main.py"] if shares_ignored else [".gitignore", "main.py"]
    assert await listed(page, f"Share {len(expected)} files with boats?") == expected
    await page.get_by_text(f"{project} is a Git working tree.").wait_for()
    await click(page, "Share files")
    (secret,) = await listed(page, "Add files that look like secrets?")
    assert secret.startswith("my keys/.env | ")
    await click(page, "Exclude")
    await page.get_by_text("project was added to boats.").wait_for()

    write(project, {"later.log": "log", "later.py": "more code"})
    expected += ["later.log", "later.py"] if shares_ignored else ["later.py"]
    await eventually(lambda: ana.file_paths("boats/project"), lambda paths: set(paths) == set(expected))
    assert not (await ana.until_sync(lambda report: report.sync_state == "up-to-date")).questions


async def test_a_synced_folder_asks_about_a_working_tree_and_then_about_what_git_ignores(
    devices: Devices, browser: Browser, home_folder: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = write(home_folder / "work", plan="plan"), home_folder / "bens"
    await ana.sync.add("boats/work", anas)
    await ben.sync.add("boats/work", bens)
    logs = [f"{number:04}.log" for number in range(3_000)]
    write(home_folder / "clone", WORKING_TREE | dict.fromkeys(logs, "")).rename(anas / "app")
    page = await browser.open(await ana.ui())
    await page.get_by_role("link", name="Synced folders").click()
    assert await listed(page, "is a Git working tree", "group") == ["app"]
    await assert_accessible(page)
    await click(page, "Sync its files")

    await page.get_by_text("app/0000.log and 3,000 others").click()
    assert await listed(page, "Git ignores 3", "group") == [
        *(f"app/{log} | Git ignores it ('*.log')" for log in logs),
        "app/data | Git ignores it ('data/')",
    ]
    await click(page, "Leave out what Git ignores")
    await page.get_by_role("group", name="Git ignores").wait_for(state="detached")
    await arrives(bens / "app/main.py", "code")
    await until(lambda: names(bens / "app") == {".gitignore", "main.py"})
