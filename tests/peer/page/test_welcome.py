"""Two newcomers type only `trimaran ui`. Everything else happens in their browsers."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from testkit.browser import Browser, assert_accessible, take_picture
from testkit.people import Person, first_answer

pytestmark = pytest.mark.slow


async def test_a_file_goes_from_one_newcomer_to_another_by_the_page_alone(
    browser: Browser, tmp_path: Path, home_folder: Path
) -> None:
    ana, ben = Person(tmp_path / "ana"), Person(tmp_path / "ben")
    commands = [each.start("ui", "--print") for each in (ana, ben)]
    film = tmp_path / "holiday.mkv"
    film.write_bytes(os.urandom(1 << 20))

    async def begin(page: Any, name: str, link: str = "") -> None:
        await page.get_by_label("Your name").fill(name)
        await page.get_by_label("The link that you were sent").fill(link)
        await page.get_by_role("button", name="Begin").click()

    try:
        stranger = await browser.open(first_answer(commands[0])["address"] + "x")
        await begin(stranger, "mal")
        await stranger.get_by_text("This browser has not been let in.").wait_for()

        anas, bens = [await browser.open(first_answer(each)["address"]) for each in commands]
        await assert_accessible(stranger)
        await take_picture(anas, "welcome")
        await begin(anas, "ana")
        await anas.get_by_label("Name of the new group").fill("crew")
        await anas.get_by_role("button", name="Make it").click()
        await anas.locator("input[type=file]").set_input_files(film)
        await anas.get_by_label("holiday.mkv is on this computer").wait_for()
        await anas.get_by_role("button", name="Invite").click()
        await anas.get_by_role("button", name="Make a link").click()
        link = await anas.get_by_label("Link", exact=True).input_value()

        await begin(bens, "ben", link[:-4])
        await bens.get_by_text("The link is incomplete.").wait_for()
        await begin(bens, "ana", link)
        await bens.get_by_text("is taken").wait_for()
        await begin(bens, "ben", link)
        await bens.get_by_role("button", name="Get holiday.mkv").click()
        await bens.get_by_label("holiday.mkv is on this computer").wait_for()
        assert (tmp_path / "ben.user/Trimaran/crew/holiday.mkv").read_bytes() == film.read_bytes()
    finally:
        for person, command in zip((ana, ben), commands, strict=True):
            command.kill()
            person.run("stop")
