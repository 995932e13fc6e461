"""Two new users run only `trimaran ui`, and do everything else in their browsers."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from testkit.browser import Browser, assert_accessible, take_screenshot
from testkit.browser_steps import (
    click,
    create_invite,
    join_and_sync,
    record_clicks,
    share_folder,
    start_team,
    submit_welcome_page,
)
from testkit.cli_users import Person
from testkit.files import arrives, write
from testkit.network.ports import own_tracker_port
from testkit.waiting import until
from trimaran.home import is_started, lock_holder

pytestmark = pytest.mark.slow


async def test_a_new_member_is_in_sync_after_three_clicks(browser: Browser, tmp_path: Path) -> None:
    ana, ben = (
        Person(tmp_path / name, variables={"HOME": str(tmp_path / f"{name}.user"), "XDG_CONFIG_HOME": ""})
        for name in ("ana", "ben")
    )
    ana.variables |= own_tracker_port()
    anas_files, bens_files = tmp_path / "ana.user", tmp_path / "ben.user/Trimaran/crew"
    write(anas_files, {"Campaign/brief.txt": "first", "Invoices/may.txt": "paid"})
    addresses = [person.answer("ui", "--print")["address"] for person in (ana, ben)]
    film = tmp_path / "holiday.mkv"
    film.write_bytes(os.urandom(1 << 20))

    try:
        attacker = await browser.open(addresses[0] + "x")
        await submit_welcome_page(attacker, "mal")
        await attacker.get_by_text("This browser is not logged in.").wait_for()

        anas, bens = [await browser.open(address) for address in addresses]
        await assert_accessible(attacker)
        await take_screenshot(anas, "welcome")
        await start_team(anas, "ana", "crew")
        assert ana.variables["TRIMARAN_BASE_PORT"] in ana.run("config", "trackers").stdout
        await anas.locator("input[type=file]").set_input_files(film)
        await anas.get_by_label("holiday.mkv is on this device").wait_for()
        for name in ("Campaign", "Invoices"):
            await share_folder(anas, anas_files / name)
        invite = await create_invite(anas)

        await bens.get_by_label("Your name").fill("ben")
        await bens.keyboard.press("Enter")
        assert await bens.evaluate("document.activeElement.name") == "link", "Enter must not start a team"
        await submit_welcome_page(bens, "ben", invite[:-4])
        await bens.get_by_text("The link is incomplete.").wait_for()
        await submit_welcome_page(bens, "ana", invite)
        await bens.get_by_text("is taken").wait_for()

        clicks = await record_clicks(bens)
        await join_and_sync(bens, "ben", invite)
        await arrives(bens_files / "Campaign/brief.txt", "first")
        await arrives(bens_files / "Invoices/may.txt", "paid")
        write(bens_files, {"Campaign/brief.txt": "Ben's edit"})
        write(anas_files, {"Invoices/may.txt": "Ana's edit"})
        await arrives(anas_files / "Campaign/brief.txt", "Ben's edit")
        await arrives(bens_files / "Invoices/may.txt", "Ana's edit")
        assert len(clicks) == 3, "the name field, Get started, and Sync"

        await click(bens, "Download holiday.mkv")
        await bens.get_by_label("holiday.mkv is on this device").wait_for()
        assert (bens_files / "holiday.mkv").read_bytes() == film.read_bytes()

        # After Quit, the login service remains, and opening the web UI resumes the work.
        await bens.get_by_role("link", name="Settings").click()
        await click(bens, "Quit Trimaran")
        await assert_accessible(bens)
        await click(bens, "Quit")
        await bens.get_by_role("heading", name="Trimaran has quit").wait_for()
        await until(lambda: lock_holder(ben.home) is None, what="the daemon's exit")
        assert list((tmp_path / "ben.user").glob(".config/systemd/user/*.service"))
        write(anas_files, {"Invoices/june.txt": "due"})
        ben.answer("ui", "--print")
        await arrives(bens_files / "Invoices/june.txt", "due")
        assert is_started(ben.home)
    finally:
        for person in (ana, ben):
            person.run("stop")


@pytest.mark.long
async def test_an_invite_is_found_in_a_pasted_mail(browser: Browser, tmp_path: Path) -> None:
    ana, ben = (
        Person(tmp_path / name, variables={"HOME": str(tmp_path / f"{name}.user"), "XDG_CONFIG_HOME": ""})
        for name in ("ana", "ben")
    )
    ana.variables |= own_tracker_port()

    def mail_with_invite(group: str, form: str) -> str:
        ana.answer("group", "create", group)
        link = ana.answer("invite", "create", group)["link"]
        return form.format(link=link, start=link[:9], middle=link[9:-30], end=link[-30:])

    quoted = "On Monday, Ana wrote:\n> Join us here: {start}\n> {middle}\n> {end}\n> \n> Ana"
    try:
        anas = await browser.open(ana.answer("ui", "--print")["address"])
        await start_team(anas, "ana", "crew")
        page = await browser.open(ben.answer("ui", "--print")["address"])
        await submit_welcome_page(page, "ben", mail_with_invite("welcomed", quoted))
        await page.get_by_role("heading", name="welcomed").wait_for()

        forms = {
            "quoted": quoted,
            "signed": "{link}\nAna\n-- \nSent from my phone",
            "told": "Use this: {link}.",
        }
        for group, form in forms.items():
            await page.get_by_role("link", name="New group").click()
            await page.get_by_label("Link, or name of the group to join").fill(mail_with_invite(group, form))
            await click(page, "Join")
            await page.get_by_role("heading", name=group, exact=True).wait_for()
    finally:
        for person in (ben, ana):
            person.run("stop")
