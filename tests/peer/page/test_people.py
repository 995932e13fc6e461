"""An owner manages people, links, keys and computers by the page alone, and the page says what an act will end."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait
from peer.verbs import copies, members
from peer.verbs.host import Host
from state_machine.invites import GroupGrant
from testkit.browser import Browser, assert_accessible, take_picture
from testkit.peers.devices import Devices
from testkit.peers.raw_member import raw_member
from testkit.people import Person
from testkit.ports import free_base_port
from testkit.trackers.in_memory import unreachable
from testkit.waiting import until
from trimaran import reports as r
from trimaran.reports import Change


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


async def agree(page: Any, yes: str, *warnings: str) -> None:
    dialog = page.get_by_role("dialog")
    text = await dialog.inner_text()
    assert [each for each in warnings if each not in text] == [], text
    await button(dialog, yes).click()


async def secret(page: Any, yes: str, label: str) -> Any:
    await button(page, yes).click()
    text = await page.get_by_label(label, exact=True).input_value()
    await button(page, "Done").click()
    return text


async def invite(page: Any) -> Any:
    await button(page, "Invite").click()
    return await secret(page, "Make a link", "Link")


@pytest.mark.slow
async def test_an_owner_needs_no_terminal(browser: Browser, tmp_path: Path) -> None:
    people = ana, ben, server, laptop = [
        Person(tmp_path / name) for name in ("ana", "ben", "server", "laptop")
    ]
    for name in ("route.gpx", "log.txt"):
        (tmp_path / name).write_text(name)
    try:
        ana.answer("start", "--name", "ana", "--listen", "0.0.0.0:0", "--base-port", str(free_base_port(1)))
        ana.answer("share", str(tmp_path / "route.gpx"), "--group", "crew")
        page = await people_of(browser, ana.answer("ui", "--print")["address"])
        await page.get_by_text("crew cannot lose a computer: 0 of 2 replicas").wait_for()

        revoked = await invite(page)
        await button(page, "Invite").click()
        await page.get_by_text("1 link is open already").wait_for()
        await assert_accessible(page)
        await page.keyboard.press("Escape")
        label = await section(page, "Invites").get_by_role("button").get_attribute("aria-label")
        await choose(page, label.removeprefix("Actions for "), "Revoke")
        await page.get_by_text("No link is open.").wait_for()  # so opening the dialog has made none
        ben.refusal("join", revoked, "--name", "ben")
        ben.answer("join", await invite(page), "--name", "ben")
        await page.get_by_text("No link is open.").wait_for()
        ben.answer("share", str(tmp_path / "log.txt"), "--group", "crew")

        await button(page, "New key").click()
        await page.get_by_label("Name", exact=True).fill("render farm")
        await button(page, "Make the key").click()
        await page.get_by_text("such as render-farm").wait_for()
        await page.get_by_label("Name", exact=True).fill("servers")
        server.variables["TRIMARAN_KEY"] = await secret(page, "Make the key", "Key")
        server.answer("start")
        keys_page = await people_of(browser, server.answer("ui", "--print")["address"])
        await keys_page.get_by_text("No computer keeps or follows this group.").wait_for()
        assert await section(keys_page, "People").get_by_role("button").count() == 0
        assert await keys_page.get_by_role("group", name="Safety").count() == 0
        await keys_page.close()
        await invite(page)
        await section(page, "Invites").get_by_text("Member, by ana").wait_for()
        await take_picture(page, "page-people")
        await assert_accessible(page)
        await choose(page, "key servers", "Revoke")
        await agree(page, "Revoke")
        await page.get_by_text("The key servers no longer works.").wait_for()
        server.refusal("ls", "crew")

        await choose(page, "ben", "Remove from the group")
        await agree(page, "Remove", "This ends 1 invite.", "has the last copy of log.txt in crew.")
        await page.get_by_text("This has ended 1 invite.").wait_for()
        ben.refusal("ls", "crew")

        await page.get_by_role("link", name="Settings").click()
        await button(page, "Add a computer").click()
        name = laptop.answer("join", await secret(page, "Make a link", "Link"))["computer"]
        await page.reload()  # no event tells of it, and the next reading is some seconds away
        await choose(page, name, "Remove")
        await agree(page, "Remove", "locked out at once")
        await page.get_by_text(f"The computer {name} is removed.").wait_for()
        await assert_accessible(page)
        laptop.refusal("group", "config", "crew")

        await page.get_by_role("link", name="crew").click()
        await page.get_by_role("link", name="People").click()
        await choose(page, "ana", "Delete the group")
        await page.get_by_label("Type crew to delete it").fill("crew")
        await agree(page, "Delete the group")
        await page.get_by_text("The group crew is deleted.").wait_for()
        assert ana.answer("group", "list") == []
    finally:
        await asyncio.gather(*(asyncio.to_thread(each.run, "stop") for each in people))


async def test_each_role_sees_what_it_may_do_and_safety_follows_the_keepers(
    devices: Devices, browser: Browser, tmp_path: Path, home_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    (home_folder / "disk").mkdir()
    (tmp_path / "model").write_text("weights")
    await ana.share(tmp_path / "model", "boats")
    anas = await people_of(browser, await ana.ui())
    safety = anas.get_by_role("group", name="Safety")
    await button(safety, "Keep on this computer").click()
    await button(anas, "Choose…").click()
    await button(anas, "disk").click()
    await button(anas, "Keep in disk").click()
    await button(anas, "Start keeping").click()
    await safety.get_by_text("1 of 2 replicas, on ana/ana").wait_for()
    assert (home_folder / "disk" / "boats-kept").is_dir()

    bens = await people_of(browser, await ben.ui())
    await button(bens, "Invite").click()
    await bens.get_by_text("Ask ana for one").wait_for()
    await bens.keyboard.press("Escape")
    assert await menu_of(bens, "ben") == ["Leave the group"]
    assert await button(bens, "Actions for ana").count() + await section(bens, "Access keys").count() == 0
    await button(section(bens, "Computers"), "Keep on this computer").click()
    await bens.get_by_label("A new or empty folder").fill(str(tmp_path / "kept"))
    await button(bens, "Start keeping").click()
    await button(safety, "Accept ben/ben").wait_for()
    await button(safety, "What to do").click()
    await agree(anas, "Close", "An admin can accept ben/ben under People")
    await button(safety, "Accept ben/ben").click()
    await agree(anas, "Accept")

    async def is_kept() -> bool:
        return [file.copies and file.copies.kept for file in await ana.log("boats/model")] == [2]

    await until(is_kept)

    async def look_again(text: str) -> None:
        await anas.evaluate("document.dispatchEvent(new Event('visibilitychange'))")  # spares the pause
        await safety.get_by_text(text).wait_for()

    async def one_computer(_host: Host, nodes: list[t.NodeView]) -> list[str]:
        return ["nas" for _ in nodes]

    await look_again("boats: tolerates the loss of one device")
    with monkeypatch.context() as patch:
        patch.setattr(copies, "_computers_of", one_computer)
        await look_again("run on the same device")

    await anas.get_by_role("link", name="Files").click()
    assert "Make a guest link" not in await menu_of(anas, "model")
    await anas.get_by_role("link", name="People").click()
    await button(anas, "Allow guest links").click()
    await agree(anas, "Allow")
    await bens.get_by_text("Members may give files to people outside the group").wait_for()
    await ben.sync.add("boats", tmp_path / "followed")
    await button(anas, "Let all members replace files").click()
    await agree(anas, "Let them")
    await bens.get_by_text("Every member may replace every file").wait_for()
    await anas.get_by_role("link", name="Files").click()
    await choose(anas, "model", "Remove from the group")
    await agree(anas, "Cancel", "for 30 days")
    await choose(anas, "model", "Make a guest link")
    assert await secret(anas, "Make the link", "Link") == (await ana.links.list())[0].url
    await anas.get_by_role("link", name="People").click()
    await choose(anas, "guest link to model", "End")
    await anas.get_by_text("This computer has no such link.").wait_for()

    await choose(anas, "ben", "Make reader")
    await agree(anas, "Change the role", "This ends the keeper ben/ben.")
    await safety.get_by_text("1 of 2 replicas, on ana/ana").wait_for()
    await bens.get_by_role("group", name="Safety").wait_for(state="detached")
    assert await button(bens, "Invite").count() + await section(bens, "Guest links").count() == 0
    await bens.close()

    list_members = members.list_members

    async def many(host: Host, group: str) -> r.MemberList:
        answer = await list_members(host, group)
        if any(each.role == "reader" for each in answer.members):  # ben's row would be behind all others
            return answer
        more = [r.Member(user=f"u{n}", role="member", since=answer.members[0].since) for n in range(1000)]
        return msgspec.structs.replace(answer, members=answer.members + more)

    monkeypatch.setattr(members, "list_members", many)
    await choose(anas, "ben", "Make member")
    await anas.get_by_text("952 more.").wait_for()
    await anas.get_by_label("Filter Members").fill("u999")
    assert await menu_of(anas, "u999") == [
        "Make admin",
        "Make reader",
        "Hand over ownership",
        "Remove from the group",
    ]

    await anas.get_by_label("Filter Members").fill("")
    await section(anas, "Computers").get_by_text("Follower", exact=True).wait_for()
    await choose(anas, "ben", "Make admin")
    await choose(anas, "ben", "Make member")
    await agree(anas, "Change the role")
    await button(anas, "Stop keeping here").click()
    await agree(anas, "Stop keeping")
    await safety.get_by_text("0 of 2 replicas").wait_for()
    await choose(anas, "ana", "Delete the group")
    await anas.get_by_label("Type boats to delete it").fill("boat")
    await agree(anas, "Delete the group")
    await anas.get_by_text("Nothing was deleted.").wait_for()
    await choose(anas, "ben", "Hand over ownership")
    await agree(anas, "Hand over")
    await anas.get_by_role("row", name="ben").get_by_text("Owner").wait_for()
    assert await menu_of(anas, "ana") == ["Step down to member", "Leave the group"]

    monkeypatch.setattr(copies, "RISK_SECONDS_MAX", 0.5)
    await unreachable(devices.trackers)
    await look_again("Nobody can tell now whether boats can lose a computer.")
    await button(safety, "What to do").click()
    await anas.get_by_role("dialog").get_by_role("alert").wait_for()


async def test_a_rename_is_a_change_of_both_names(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    (tmp_path / "old").write_text("ahoy")
    await ana.share(tmp_path / "old", "boats")
    changes: list[Change] = []
    watching = asyncio.create_task(ana.call(lambda client: client.groups.watch(on_change=changes.append)))
    try:
        await until(lambda: changes)
        await ana.mv("boats/old", "new")
        await until(lambda: Change(group="boats", name="new") in changes)
        assert Change(group="boats", name="old") in changes
    finally:
        await cancel_and_wait(watching)


async def test_the_role_that_a_reader_has_already_revokes_no_invite(devices: Devices) -> None:
    ana = await devices.add("ana")
    await devices.register("ben")
    trackers = (await raw_member(devices, "ana")).trackers
    for digit, revoked in (("1", 1), ("2", 0)):
        await trackers.create_invite(GroupGrant("boats"), digit * 64)
        impact = await ana.call(lambda client: client.groups.consequences("boats", "reader", "ben"))
        await ana.call(lambda client: client.members.role("boats", "ben", "reader"))
        left = await ana.call(lambda client: client.invites.list("boats"))
        assert (impact.links, len(left)) == (revoked, 1 - revoked)
