"""The steps that take a team from the welcome page to a synced folder, for tests that drive the web UI.

Each step takes a Playwright page, and does only what a user can do in it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

# The welcome page and the web UI have different origins, so the test process keeps the count.
_REPORT_CLICKS = "addEventListener('click', (event) => event.isTrusted && reportClick(), true)"


async def click(within: Any, *labels: str) -> None:
    """Click the buttons with exactly these names, one after another."""
    for label in labels:
        await within.get_by_role("button", name=label, exact=True).click()


async def open_advanced(within: Any) -> None:
    """Open the closed section for those who run things."""
    await within.locator("details.advanced:not([open]) > summary").click()


async def record_clicks(page: Any) -> list[None]:
    """Return a list that gains an item for each later click in a tab, including those on the pages that it opens next."""
    clicks: list[None] = []
    await page.expose_function("reportClick", lambda: clicks.append(None))
    await page.add_init_script(_REPORT_CLICKS)
    await page.evaluate(_REPORT_CLICKS)
    return clicks


async def submit_welcome_page(page: Any, name: str, invite: str = "") -> None:
    """Fill in the welcome page, and submit it without waiting for the outcome."""
    await page.get_by_label("Invite link").fill(invite)
    await page.get_by_label("Your name").click()
    await page.get_by_label("Your name").fill(name)
    await click(page, "Get started")


async def start_team(page: Any, name: str, group: str) -> None:
    """Create the first account and its group, starting on the welcome page."""
    await submit_welcome_page(page, name)
    field, error = page.get_by_label("Name of the new group"), page.get_by_role("alert")
    await field.or_(error).first.wait_for()
    assert not await error.all_inner_texts()
    await field.fill(group)
    await click(page, "Create")
    await page.get_by_text("There are no files here yet").wait_for()


async def share_folder(page: Any, folder: Path) -> None:
    """Share a folder with files that is directly in the user's home directory with the open group, in two-way sync."""
    await click(page, "Add")
    await page.get_by_role("menuitem", name="A folder").click()
    await click(page.get_by_role("dialog"), folder.name, f"Add {folder.name}", "Share files")
    await page.get_by_text(f"{folder.name} was added to").wait_for()


async def create_invite(page: Any) -> str:
    """Return a new invite to the open group."""
    await click(page, "Invite", "Create invite")
    invite: str = await page.get_by_label("Link", exact=True).input_value()
    await click(page, "Done")
    return invite


async def join_and_sync(page: Any, name: str, invite: str) -> None:
    """Redeem an invite on the welcome page, and accept the offer to sync. The folders go to `~/Trimaran/GROUP`."""
    await submit_welcome_page(page, name, invite)
    offer = page.get_by_role("region", name="Folders to sync")
    await click(offer, "Sync to this device")
    await offer.wait_for(state="detached")
