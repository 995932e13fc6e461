"""Two new users run only `trimaran ui`, and do everything else in their browsers."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from testkit.browser import Browser, assert_accessible, take_screenshot
from testkit.cli_users import Person

pytestmark = pytest.mark.slow


async def test_two_new_users_share_a_file_through_the_web_ui(
    browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana, ben = (
        Person(tmp_path / name, variables={"HOME": str(tmp_path / f"{name}.user")}) for name in ("ana", "ben")
    )
    addresses = [person.answer("ui", "--print")["address"] for person in (ana, ben)]
    film = tmp_path / "holiday.mkv"
    film.write_bytes(os.urandom(1 << 20))

    async def begin(page: Any, name: str, link: str = "") -> None:
        await page.get_by_label("Your name").fill(name)
        await page.get_by_label("Invite link").fill(link)
        await page.get_by_role("button", name="Get started").click()

    try:
        attacker = await browser.open(addresses[0] + "x")
        await begin(attacker, "mal")
        await attacker.get_by_text("This browser is not logged in.").wait_for()

        anas, bens = [await browser.open(address) for address in addresses]
        await assert_accessible(attacker)
        await take_screenshot(anas, "welcome")
        await begin(anas, "ana")
        await anas.get_by_label("Name of the new group").fill("crew")
        await anas.get_by_role("button", name="Create").click()
        await anas.locator("input[type=file]").set_input_files(film)
        await anas.get_by_label("holiday.mkv is on this device").wait_for()
        await anas.get_by_role("button", name="Invite").click()
        await anas.get_by_role("button", name="Create invite").click()
        link = await anas.get_by_label("Link", exact=True).input_value()

        await begin(bens, "ben", link[:-4])
        await bens.get_by_text("The link is incomplete.").wait_for()
        await begin(bens, "ana", link)
        await bens.get_by_text("is taken").wait_for()
        await begin(bens, "ben", link)
        await bens.get_by_role("button", name="Download holiday.mkv").click()
        await bens.get_by_label("holiday.mkv is on this device").wait_for()
        assert (tmp_path / "ben.user/Trimaran/crew/holiday.mkv").read_bytes() == film.read_bytes()
    finally:
        for person in (ana, ben):
            person.run("stop")
