"""People in different homes run only `trimaran ui`, and do everything else in their browsers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from testkit.browser import assert_accessible, running_browser, take_screenshot
from testkit.browser_steps import click, join_and_sync, record_clicks, share_folder, start_team
from testkit.files import arrives, write
from testkit.network.internet import Internet
from testkit.network.remote_team import person_on
from testkit.network.routers import run_on
from testkit.network_namespaces import Host
from trimaran.home import DAEMON_LOG


@asynccontextmanager
async def at_home(internet: Internet, name: str, router: Host) -> AsyncIterator[tuple[Any, Path]]:
    """Run `trimaran ui` on a new laptop behind a router. Yield the page that it opens, and the user's home directory."""
    laptop, files = internet.host(router), internet.folder / f"{name}.user"
    files.mkdir()
    person = person_on(internet, name, laptop)
    person.variables.update(HOME=str(files), XDG_CONFIG_HOME="")
    async with running_browser(internet.folder, laptop) as browser:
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
        await take_screenshot(anas, "invite")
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


async def test_the_switch_says_that_a_router_has_opened_no_port(internet: Internet) -> None:
    async with at_home(internet, "ana", internet.router()) as (anas, _):
        await start_team(anas, "ana", "crew")
        await click(anas, "Invite")
        await anas.get_by_role("switch").check()
        await anas.get_by_text("Your router does not let others reach this device.").wait_for()
        await assert_accessible(anas)
        await click(anas, "Create invite")
        await anas.get_by_text("This invite works only in your own network").wait_for()
