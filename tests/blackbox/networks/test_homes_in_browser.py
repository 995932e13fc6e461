"""People in different homes run only `trimaran ui`, and do everything else in their browsers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from testkit.browser import assert_accessible, running_browser, take_screenshot
from testkit.browser_steps import click, create_invite, join_and_sync, record_clicks, share_folder, start_team
from testkit.cli_users import Person
from testkit.files import arrives, write
from testkit.network.internet import Internet
from testkit.network.laptops import WAIT_SECONDS, Laptop, LaptopTeam
from testkit.network.remote_team import person_on
from testkit.network.routers import run_on
from testkit.network_namespaces import Host
from testkit.processes import wait_until
from trimaran.home import DAEMON_LOG


@asynccontextmanager
async def at_home(internet: Internet, name: str, router: Host) -> AsyncIterator[tuple[Any, Path]]:
    """Run `trimaran ui` on a new laptop behind a router. Yield the page that it opens, and the user's home directory."""
    async with web_ui_of(person_on(internet, name, internet.host(router))) as page_and_files:
        yield page_and_files


@asynccontextmanager
async def web_ui_of(person: Person) -> AsyncIterator[tuple[Any, Path]]:
    files = person.home.with_suffix(".user")
    files.mkdir()
    person.variables.update(HOME=str(files), XDG_CONFIG_HOME="")
    async with running_browser(person.home.parent, person.host) as browser:
        yield await browser.open(person.answer("ui", "--print")["address"]), files


async def test_two_homes_behind_upnp_routers_edit_one_folder(internet: Internet) -> None:
    async with (
        at_home(internet, "ana", internet.upnp_router()) as (anas, anas_files),
        at_home(internet, "ben", internet.upnp_router()) as (bens, bens_files),
    ):
        write(anas_files, {"Campaign/brief.txt": "first", "Campaign/plan.txt": "first"})
        await start_team(anas, "ana", "crew")
        await share_folder(anas, anas_files / "Campaign")
        await click(anas, "Invite", "Create invite")
        await anas.get_by_text("This invite works only in your own network").wait_for()
        await assert_accessible(anas)

        await click(anas, "Make one that works anywhere")
        await anas.get_by_role("switch", name="Allow connections from other networks").check()
        await anas.get_by_text("Your router lets others reach this device.").wait_for()
        await assert_accessible(anas)
        await take_screenshot(anas, "invite", once_shown="Up to date")
        await click(anas, "Create invite")
        invite = await anas.get_by_label("Link", exact=True).input_value()
        assert not await anas.get_by_text("works only in").count()
        await click(anas, "Done")

        clicks = await record_clicks(bens)
        await join_and_sync(bens, "ben", invite)
        bens_files /= "Trimaran/crew"
        await arrives(bens_files / "Campaign/brief.txt", "first")
        write(bens_files, {"Campaign/brief.txt": "Ben's edit"})
        write(anas_files, {"Campaign/plan.txt": "Ana's edit"})
        await arrives(anas_files / "Campaign/brief.txt", "Ben's edit")
        await arrives(bens_files / "Campaign/plan.txt", "Ana's edit")
        assert len(clicks) == 3, "the name field, Get started, and Sync"

        # The file's menu offers the owner to enable links, and the link works for a client elsewhere.
        await anas.get_by_role("link", name="Campaign").click()
        await click(anas, "Actions for plan.txt")
        await anas.get_by_role("menuitem", name="Create a public link").click()
        await click(anas, "Enable", "Create link")
        link = await anas.get_by_label("Link", exact=True).input_value()
        client = internet.host(internet.router())
        assert await asyncio.to_thread(run_on, client, f"curl --silent --fail {link}") == "Ana's edit"

        # Settings has the same switch, and turning it off closes the ports.
        await click(anas, "Done")
        await anas.get_by_role("link", name="Settings").click()
        await anas.get_by_role("switch").uncheck()
        await anas.get_by_text("Trimaran then asks your router").wait_for()
        status = await asyncio.to_thread(run_on, client, f"curl --silent --max-time 3 {link} || echo closed")
        assert status.strip() == "closed"
        assert "Traceback" not in (internet.folder / "ana" / DAEMON_LOG).read_text()


@pytest.mark.long
async def test_the_switch_says_that_a_router_has_opened_no_port(internet: Internet) -> None:
    async with at_home(internet, "ana", internet.router()) as (anas, _):
        await start_team(anas, "ana", "crew")
        await click(anas, "Invite")
        await anas.get_by_role("switch").check()
        await anas.get_by_text("The router does not answer the request").wait_for()
        await assert_accessible(anas)
        await click(anas, "Create invite")
        await anas.get_by_text("This invite works only in your own network").wait_for()


async def allow_connections(page: Any) -> None:
    await page.get_by_role("switch", name="Allow connections from other networks").check()
    await page.get_by_text("Your router lets others reach this device.").wait_for()
    await page.get_by_text("in BitTorrent's public address book").wait_for()


async def exchange_edits(folders: dict[Laptop, Path], *laptops: Laptop) -> None:
    names = [f"{laptop.name} to {len(laptops)}.txt" for laptop in laptops]
    for laptop, name in zip(laptops, names, strict=True):
        write(folders[laptop], {name: name})
    paths = [folders[laptop] / name for laptop in laptops for name in names]
    await asyncio.to_thread(
        wait_until, lambda: all(map(Path.exists, paths)), WAIT_SECONDS, "the edits arrive"
    )


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_three_homes_form_a_cluster_and_one_laptop_travels(internet: Internet) -> None:
    team = LaptopTeam(internet)
    ana, ben, cho = map(team.new_laptop, ("ana", "ben", "cho"))
    async with AsyncExitStack() as browsers:
        pages, folders = {}, {}
        for laptop in team.laptops:
            pages[laptop], files = await browsers.enter_async_context(web_ui_of(laptop.person))
            folders[laptop] = files / ("Campaign" if laptop is ana else "Trimaran/crew/Campaign")
        anas = pages[ana]
        write(folders[ana], {"brief.txt": "first"})
        await start_team(anas, "ana", "crew")
        await share_folder(anas, folders[ana])
        await click(anas, "Invite")
        await allow_connections(anas)
        await anas.keyboard.press("Escape")

        await join_and_sync(pages[ben], "ben", await create_invite(anas))
        await anas.get_by_text("the group depends on the device that runs its tracker").wait_for()
        await click(anas, "Details")
        await anas.get_by_text(
            "a second tracker lets one of them travel, but sync then needs both"
        ).wait_for()
        await anas.keyboard.press("Escape")
        proposal = anas.get_by_role("region", name="Add trackers")
        assert not await proposal.count()

        await join_and_sync(pages[cho], "cho", await create_invite(anas))
        await click(proposal, "Show me how")
        for words in ("On ben's device and cho's device", "full control", "Two of the three must then be on"):
            await anas.get_by_role("dialog").get_by_text(words).wait_for()
        await assert_accessible(anas)
        await take_screenshot(anas, "add-trackers")
        await click(anas, "Got it")
        await anas.reload()
        await anas.get_by_text("the group depends on the device that runs its tracker").wait_for()
        assert not await proposal.count() and not await pages[ben].get_by_text("Show me how").count()

        for laptop in (ben, cho):
            await click(pages[laptop], "Details", "Use this device")
            await allow_connections(pages[laptop])
            await assert_accessible(pages[laptop])
            await click(pages[laptop], "Offer this device")
            await click(anas, f"Review the offer of {laptop.name}'s device", "Approve and give full control")
        for page in pages.values():
            await page.get_by_text("the group keeps working if one is off").wait_for(
                timeout=WAIT_SECONDS * 1000
            )

        team.go_to_cafe(ana)
        team.close_lid(cho)
        await exchange_edits(folders, ana, ben)

        team.open_lid(cho)
        await exchange_edits(folders, ana, ben, cho)
        await click(pages[cho], "Details", "Stop using this device", "Stop the tracker")
        await pages[cho].get_by_text("This device no longer runs a tracker.").wait_for()
