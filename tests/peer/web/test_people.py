"""Browser tests of managing members, invites, keys, replicas and devices, including the impact warnings."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from cluster.client.survey import NodeStatus
from peer.rpc.admin import members
from peer.rpc.admin import redundancy as redundancy_report
from peer.rpc.host import Host
from state_machine.schema.invites import GroupGrant
from testkit.browser import Browser, assert_accessible, take_screenshot
from testkit.browser_steps import open_advanced
from testkit.cli_users import Person
from testkit.network.ports import free_base_port
from testkit.peers.devices import Devices
from testkit.peers.raw_member import raw_member
from testkit.waiting import until
from trimaran import reports as r
from trimaran.errors import UnavailableError
from trimaran.reports import Change
from trimaran.system import features
from trimaran.tasks import cancel_and_wait


def button(within: Any, name: str) -> Any:
    return within.get_by_role("button", name=name, exact=True)


def section(page: Any, name: str) -> Any:
    return page.get_by_role("region", name=name, exact=True)


async def people_of(browser: Browser, address: str) -> Any:
    page = await browser.open(address)
    await page.get_by_role("link", name="People").click()
    return page


async def choose(page: Any, row: str, item: str) -> None:
    await button(page, f"Actions for {row}").click()
    await page.get_by_role("menuitem", name=item, exact=True).click()


async def menu_of(page: Any, row: str) -> Any:
    await button(page, f"Actions for {row}").click()
    await page.get_by_role("menu").wait_for()
    items = await page.get_by_role("menuitem").all_inner_texts()
    await page.keyboard.press("Escape")
    return items


async def confirm(page: Any, yes: str, *warnings: str) -> None:
    dialog = page.get_by_role("dialog")
    text = await dialog.inner_text()
    assert [warning for warning in warnings if warning not in text] == [], text
    await button(dialog, yes).click()


async def create_secret(page: Any, yes: str, label: str) -> Any:
    await button(page, yes).click()
    text = await page.get_by_label(label, exact=True).input_value()
    await button(page, "Done").click()
    return text


async def invite(page: Any) -> Any:
    await button(page, "Invite").click()
    return await create_secret(page, "Create invite", "Link")


@pytest.mark.slow
async def test_an_owner_manages_a_group_in_the_web_ui(browser: Browser, tmp_path: Path) -> None:
    people = ana, ben, server, laptop = [
        Person(tmp_path / name) for name in ("ana", "ben", "server", "laptop")
    ]
    for name in ("route.gpx", "log.txt"):
        (tmp_path / name).write_text(name)
    try:
        ana.answer("start", "--name", "ana", "--listen", "0.0.0.0:0", "--base-port", str(free_base_port(1)))
        ana.answer("share", str(tmp_path / "route.gpx"), "--group", "crew")
        page = await people_of(browser, ana.answer("ui", "--print")["address"])
        await page.get_by_text("the group depends on the device that runs its tracker").wait_for()

        revoked = await invite(page)
        await button(page, "Invite").click()
        await page.get_by_text("1 invite is already active").wait_for()
        await assert_accessible(page)
        await page.keyboard.press("Escape")
        label = await section(page, "Invites").get_by_role("button").get_attribute("aria-label")
        await choose(page, label.removeprefix("Actions for "), "Revoke")
        await page.get_by_text("No active invites.").wait_for()  # Opening the dialog created no invite.
        ben.rejection("join", revoked, "--name", "ben")
        ben.answer("join", await invite(page), "--name", "ben")
        await page.get_by_text("No active invites.").wait_for()
        ben.answer("share", str(tmp_path / "log.txt"), "--group", "crew")

        await open_advanced(page)
        await button(page, "New key").click()
        await page.get_by_label("Name", exact=True).fill("render farm")
        await button(page, "Create key").click()
        await page.get_by_text("such as render-farm").wait_for()
        await page.get_by_label("Name", exact=True).fill("servers")
        server.variables["TRIMARAN_KEY"] = await create_secret(page, "Create key", "Key")
        server.answer("start")
        keys_page = await people_of(browser, server.answer("ui", "--print")["address"])
        await open_advanced(keys_page)
        await keys_page.get_by_text("No device replicates or syncs this group.").wait_for()
        assert await section(keys_page, "People").get_by_role("button").count() == 0
        assert await keys_page.get_by_role("group", name="Whether the files are safe").count() == 0
        await keys_page.close()
        await invite(page)
        await section(page, "Invites").get_by_text("Member, by ana").wait_for()
        await take_screenshot(page, "page-people")
        await assert_accessible(page)
        await choose(page, "key servers", "Revoke")
        await confirm(page, "Revoke")
        await page.get_by_text("Revoked the key servers.").wait_for()
        server.rejection("ls", "crew")

        await choose(page, "ben", "Remove from the group")
        await confirm(page, "Remove", "This revokes 1 invite.", "has the last copy of log.txt in crew.")
        await page.get_by_text("This revoked 1 invite.").wait_for()
        ben.rejection("ls", "crew")

        await page.get_by_role("link", name="Settings").click()
        await button(page, "Add a device").click()
        name = laptop.answer("join", await create_secret(page, "Create invite", "Link"))["device"]
        await page.reload()  # No event reports a new device, and the next poll is seconds away.
        await choose(page, name, "Remove")
        await confirm(page, "Remove", "locked out immediately")
        await page.get_by_text(f"Removed the device {name}.").wait_for()
        await assert_accessible(page)
        laptop.rejection("group", "config", "crew")

        await page.get_by_role("link", name="crew").click()
        await page.get_by_role("link", name="People").click()
        await choose(page, "ana", "Delete the group")
        await page.get_by_label("Type crew to delete it").fill("crew")
        await confirm(page, "Delete the group")
        await page.get_by_text("Deleted the group crew.").wait_for()
        assert ana.answer("group", "list") == []
    finally:
        await asyncio.gather(*(asyncio.to_thread(person.run, "stop") for person in people))


@pytest.mark.long
async def test_controls_depend_on_the_role_and_redundancy_tracks_the_replicas(
    devices: Devices, browser: Browser, tmp_path: Path, home_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    (home_folder / "disk").mkdir()
    (tmp_path / "model").write_text("weights")
    await ana.share(tmp_path / "model", "boats")
    anas = await people_of(browser, await ana.ui())
    redundancy = anas.get_by_role("group", name="Whether the files are safe")

    async def expect_in_checklist(text: str) -> None:
        await button(redundancy, "Details").click()
        await open_advanced(anas.get_by_role("dialog"))
        await anas.get_by_role("dialog").get_by_text(text).wait_for()
        await button(anas, "Close").click()

    await open_advanced(anas)
    await button(anas, "Add a replica here").click()
    await button(anas, "Choose…").click()
    await button(anas, "disk").click()
    await button(anas, "Store in disk").click()
    await button(anas, "Add replica").click()
    await expect_in_checklist("1 of 2 replicas, on ana's device")
    assert (home_folder / "disk" / "boats-replica").is_dir()

    bens = await people_of(browser, await ben.ui())
    await button(bens, "Invite").click()
    await bens.get_by_text("Ask ana for one").wait_for()
    await bens.keyboard.press("Escape")
    await open_advanced(bens)
    await section(bens, "Devices").wait_for()
    assert await menu_of(bens, "ben") == ["Leave the group"]
    assert await button(bens, "Actions for ana").count() + await section(bens, "Access keys").count() == 0
    await button(section(bens, "Devices"), "Add a replica here").click()
    await bens.get_by_label("A new or empty folder").fill(str(tmp_path / "kept"))
    await button(bens, "Add replica").click()
    await button(anas, "Review the offer of ben's device").wait_for()
    await expect_in_checklist("awaiting approval: ben's device")
    await bens.get_by_text("an admin must approve it in this list").wait_for()
    await button(anas, "Review the offer of ben's device").click()
    await confirm(anas, "Approve")

    async def is_replicated() -> bool:
        return [file.copies and file.copies.replicas for file in await ana.log("boats/model")] == [2]

    await until(is_replicated)

    async def refresh_and_expect(text: str) -> None:
        await anas.evaluate(
            "document.dispatchEvent(new Event('visibilitychange'))"
        )  # Skip the polling interval.
        await redundancy.get_by_text(text).wait_for()

    def same_device(nodes: list[NodeStatus]) -> list[str]:
        return ["nas" for _ in nodes]

    await refresh_and_expect("Files are safe if a device is lost, and the group keeps working")
    with monkeypatch.context() as patch:
        patch.setattr(redundancy_report, "_devices_of", same_device)
        await refresh_and_expect("changes may have to wait")
        await expect_in_checklist("run on the same device")

    await anas.get_by_role("link", name="Files").click()
    assert "Create a public link" in await menu_of(anas, "model"), "the owner is offered to enable links"
    await ben.get("boats/model", tmp_path / "bens")
    await bens.get_by_role("link", name="Files").click()
    await bens.get_by_label("model is on this device").wait_for()
    await choose(bens, "model", "Create a public link")
    await bens.get_by_text("Ask ana to enable them").wait_for()
    await button(bens, "Close").click()
    for page in (anas, bens):
        await page.get_by_role("link", name="Links").click()
    await button(anas, "Enable public links").click()
    await confirm(anas, "Enable")
    await bens.get_by_text("Members can create public links").wait_for()
    for page in (anas, bens):
        await page.get_by_role("link", name="People").click()
    await ben.sync.add("boats", tmp_path / "synced", mode="receive-only")
    await button(anas, "Let all members replace files").click()
    await confirm(anas, "Allow")
    await bens.get_by_text("Every member may replace every file").wait_for()
    await anas.get_by_role("link", name="Files").click()
    await choose(anas, "model", "Remove from the group")
    await confirm(anas, "Cancel", "for 30 days")
    await choose(anas, "model", "Create a public link")
    assert await create_secret(anas, "Create link", "Link") == (await ana.links.list())[0].url
    await anas.get_by_role("link", name="Links").click()
    await choose(anas, "public link to model", "Revoke")
    await anas.get_by_text("This device has no public links.").wait_for()

    await anas.get_by_role("link", name="People").click()
    await choose(anas, "ben", "Make reader")
    await confirm(anas, "Change the role", "This revokes the replica on ben's device.")
    await expect_in_checklist("1 of 2 replicas, on ana's device")
    await bens.get_by_role("group", name="Whether the files are safe").wait_for(state="detached")
    assert await button(bens, "Invite").count() + await bens.get_by_role("link", name="Links").count() == 0
    await bens.close()

    list_members = members.list_members

    async def many(host: Host, group: str) -> r.MemberList:
        result = await list_members(host, group)
        # While ben is a reader, his row would sort after all the added ones.
        if any(member.role == "reader" for member in result.members):
            return result
        more = [r.Member(user=f"u{n}", role="member", since=result.members[0].since) for n in range(1000)]
        return msgspec.structs.replace(result, members=result.members + more)

    monkeypatch.setattr(members, "list_members", many)
    await choose(anas, "ben", "Make member")
    await anas.get_by_text("952 more.").wait_for()
    await anas.get_by_label("Filter Members").fill("u999")
    assert await menu_of(anas, "u999") == [
        "Make admin",
        "Make reader",
        "Transfer ownership",
        "Remove from the group",
    ]

    await anas.get_by_label("Filter Members").fill("")
    await open_advanced(anas)
    await section(anas, "Devices").get_by_text("Synced folder", exact=True).wait_for()
    await choose(anas, "ben", "Make admin")
    await choose(anas, "ben", "Make member")
    await confirm(anas, "Change the role")
    await button(anas, "Remove this replica").click()
    await confirm(anas, "Remove replica")
    await section(anas, "Devices").get_by_role("row", name="ana's device").wait_for(state="detached")
    await choose(anas, "ana", "Delete the group")
    await anas.get_by_label("Type boats to delete it").fill("boat")
    await confirm(anas, "Delete the group")
    await anas.get_by_text("Nothing was deleted.").wait_for()
    await choose(anas, "ben", "Transfer ownership")
    await confirm(anas, "Transfer")
    await anas.get_by_role("row", name="ben").get_by_text("Owner").wait_for()
    assert await menu_of(anas, "ana") == ["Step down to member", "Leave the group"]

    # An outage would replace the line with its banner, so only this request fails.
    error = UnavailableError("The trackers are busy.", code="busy")
    monkeypatch.setattr(redundancy_report, "read_tracker_redundancy", AsyncMock(side_effect=error))
    await refresh_and_expect("cannot check right now whether the files are safe.")
    await button(redundancy, "Details").click()
    await anas.get_by_role("dialog").get_by_role("alert").wait_for()


async def test_a_rename_emits_events_for_both_names(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    (tmp_path / "old").write_text("ahoy")
    await ana.share(tmp_path / "old", "boats")
    changes: list[Change] = []
    watching = asyncio.create_task(ana.call(lambda client: client.groups.watch(on_change=changes.append)))
    try:
        await until(lambda: changes)
        await ana.mv("boats/old", "new")
        await until(lambda: all(Change(group="boats", name=name) in changes for name in ("new", "old")))
    finally:
        await cancel_and_wait(watching)


async def test_assigning_the_reader_role_again_revokes_no_invite(devices: Devices) -> None:
    ana = await devices.add("ana")
    await devices.register("ben")
    trackers = (await raw_member(devices, "ana")).trackers
    for digit, revoked in (("1", 1), ("2", 0)):
        await trackers.create_invite(GroupGrant("boats"), digit * 64)
        impact = await ana.call(lambda client: client.groups.impact("boats", "reader", "ben"))
        await ana.call(lambda client: client.members.role("boats", "ben", "reader"))
        left = await ana.call(lambda client: client.invites.list("boats"))
        assert (impact.invites, len(left)) == (revoked, 1 - revoked)


async def test_an_old_tab_says_so_before_the_dialog(
    devices: Devices, browser: Browser, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    await devices.sign_in("ana", machine="laptop", home=tmp_path / "laptop")
    page = await browser.open(await ana.call(lambda client: client._ui(0.0)))
    await page.get_by_role("link", name="Settings").click()
    await choose(page, "laptop", "This device is lost")
    await page.get_by_role("dialog", name="Open Trimaran again").get_by_text("last 15 minutes").wait_for()
    assert await button(page, "Lock it out").count() == 0
    await assert_accessible(page)


async def test_a_system_without_replicas_has_no_button_to_add_one(
    devices: Devices, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(features, "MISSING_FEATURES", frozenset({"replicas"}))
    ana = await devices.add("ana")
    anas = await people_of(browser, await ana.ui())
    await open_advanced(anas)
    await section(anas, "Devices").get_by_text("This group has no replicas.").wait_for()
    assert not await button(anas, "Add a replica here").count()
