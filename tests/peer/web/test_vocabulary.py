"""A newcomer needs only the words "group" and "tracker", from the welcome page to a resolved conflict."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from testkit.browser import Browser
from testkit.browser_steps import click, create_invite, join_and_sync, share_folder, start_team
from testkit.cli_users import Person
from testkit.files import arrives, write
from testkit.network.ports import own_tracker_port
from trimaran.settings import SETTINGS

pytestmark = pytest.mark.slow

AVOIDED = re.compile(
    "|".join(
        [
            r"\b(cluster|replica|peer|seed|leecher|swarm|piece|chunk|daemon|operator|manifest|leader|raft|quorum)",
            r"publish|access key|working cop|\bcopies\b|\bsafety\b|\bterm\b",
            r"\b(a|the|this|that|its|each|another|no) share\b|\bshares\b|^share$",
            *(key for key in SETTINGS if "_" in key),
        ]
    ),
    re.IGNORECASE,
)

# It reports after every change of the page, so that it also sees toasts and states that last only a moment.
_REPORT_TEXT = """
new MutationObserver(() => {
  const labels = [...document.querySelectorAll("[title], [aria-label], [placeholder]")].flatMap((element) =>
    ["title", "aria-label", "placeholder"].map((name) => element.getAttribute(name) ?? ""));
  reportText([document.body?.innerText ?? "", ...labels].join("\\n"));
}).observe(document, { subtree: true, childList: true, characterData: true, attributes: true });
"""


async def open_and_record(browser: Browser, person: Person, lines: set[str]) -> Any:
    """Open a person's welcome page, and add every line of text that the tab shows from then on to `lines`."""
    page = await browser.open("about:blank")
    await page.expose_function("reportText", lambda text: lines.update(text.splitlines()))
    await page.add_init_script(_REPORT_TEXT)
    await page.goto(person.answer("ui", "--print")["address"])
    return page


async def visit(page: Any, link: str, text: str) -> None:
    """Follow a link, and wait for a text that the view shows when it has loaded."""
    await page.get_by_role("link", name=link).first.click()
    await page.get_by_role("main").get_by_text(text).first.wait_for()


async def look_at_dialog(page: Any, button: str, text: str) -> None:
    await click(page, button)
    await page.get_by_role("dialog").get_by_text(text).first.wait_for()
    await click(page, "Close")


@pytest.mark.long
async def test_a_newcomer_meets_no_technical_terms(browser: Browser, tmp_path: Path) -> None:
    ana, ben = (
        Person(
            tmp_path / name,
            variables={
                "HOME": str(tmp_path / f"{name}.user"),
                "XDG_CONFIG_HOME": "",
                "TRIMARAN_MACHINE": device,
            },
        )
        for name, device in (("ana", "laptop"), ("ben", "desktop"))
    )
    ana.variables |= own_tracker_port()
    anas_folder = write(tmp_path / "ana.user/Campaign", {"brief.txt": "first"})
    bens_folder = tmp_path / "ben.user/Trimaran/crew/Campaign"
    lines: set[str] = set()

    try:
        anas, bens = [await open_and_record(browser, person, lines) for person in (ana, ben)]
        await start_team(anas, "ana", "crew")
        await share_folder(anas, anas_folder)
        await anas.get_by_text("Some files may be lost if one device fails").wait_for()
        await look_at_dialog(anas, "Details", "only ana's laptop has Campaign")
        await join_and_sync(bens, "ben", await create_invite(anas))
        await arrives(bens_folder / "brief.txt", "first")

        # Both edit the brief while Ben's folder is paused. Ana also saves a secret, which raises a question.
        await visit(bens, "Synced folders", "Up to date")
        await click(bens, "Pause")
        await bens.get_by_role("button", name="Resume").wait_for()
        write(bens_folder, {"brief.txt": "Ben's longer brief"})
        write(anas_folder, {"brief.txt": "Ana's brief", ".env": "PASSWORD=secret"})
        await visit(anas, "Synced folders", "may be private")
        await click(anas, "Ignore")
        await visit(anas, "crew", "Campaign")
        await visit(anas, "Changes", "ana edited")
        await click(bens, "Resume")
        await click(bens, "Keep ben's")
        await arrives(anas_folder / "brief.txt", "Ben's longer brief")

        # The owner's pages have the most controls, so Ana looks around.
        await visit(anas, "People", "No active invites.")
        await visit(anas, "Links", "Public links are disabled.")
        await visit(anas, "Trash", "Deleted files are kept")
        await visit(anas, "Files", "Files are safe if a device is lost")
        await look_at_dialog(anas, "Details", "they are on at least two devices")
        await look_at_dialog(anas, "Choose what to sync", "Download everything")
        await click(anas, "Actions for Campaign")
        await anas.get_by_role("menuitem", name="Remove from the group").click()
        await click(anas, "Cancel")
        await visit(anas, "Campaign", "brief.txt")
        await look_at_dialog(anas, "brief.txt", "ben's desktop has it")
        await visit(anas, "Transfers", "Campaign")
        await visit(anas, "Settings", "This device")
        await visit(anas, "New group", "Join a group")
    finally:
        for person in (ana, ben):
            person.run("stop")

    assert {"Welcome to Trimaran", "Keep ben's"} <= lines, "the text of both origins was recorded"
    assert sorted(line for line in lines if AVOIDED.search(line.strip())) == []
