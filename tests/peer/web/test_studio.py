"""A studio of three people uses only the web UI, from the first run to the replacement of a lost device.

Each device is a real daemon with its own tracker, machine id and `$HOME`. The only commands that the test runs are
those that the desktop would run: the first `trimaran ui`, and later the installed launcher and login unit.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import signal
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from testkit.browser import Browser, assert_accessible, take_screenshot
from testkit.browser_steps import click, create_invite, share_folder, submit_welcome_page
from testkit.cli_users import Person
from testkit.files import write
from testkit.network.ports import free_base_port, free_ports
from testkit.processes import Process, wait_until
from testkit.waiting import eventually, until
from trimaran.home import lock_holder, tracker_folder

pytestmark = pytest.mark.slow

SAFE = "Files are safe if a device is lost, and the group keeps working if one is off."
WAIT_SECONDS = 120


def button(within: Any, name: str) -> Any:
    return within.get_by_role("button", name=name, exact=True)


async def choose(page: Any, row: str, item: str) -> None:
    await page.get_by_role("button", name=re.compile(f"^Actions for {row}$")).click()
    await page.get_by_role("menuitem", name=item, exact=True).click()


async def until_content(text: str, *files: Path) -> None:
    def have_it() -> bool:
        with suppress(FileNotFoundError):
            return all(file.read_text() == text for file in files)
        return False

    await until(have_it, WAIT_SECONDS, f"{files} contain {text!r}")


class Desktop:
    """One device: its home, its user's `$HOME`, and its browser tab."""

    def __init__(self, root: Path, machine: str) -> None:
        self.user_home = root / f"{machine}.user"
        self.user_home.mkdir()
        variables = {
            "TRIMARAN_MACHINE": machine,
            "HOME": str(self.user_home),
            "XDG_CONFIG_HOME": "",
            "XDG_DATA_HOME": "",
        }
        self.person = Person(root / machine, variables=variables)
        self.person.home.mkdir(mode=0o700)
        settings = f'listen = "0.0.0.0:{free_ports(1)[0]}"\nbase_port = {free_base_port(1)}\n'
        (self.person.home / "config.toml").write_text(settings)
        self.campaign = self.user_home / "Trimaran/Studio/Campaign"
        self.processes: list[Process] = []
        self.page: Any = None

    async def set_up(self, browser: Browser, name: str, link: str = "") -> None:
        self.processes.append(self.person.start("ui", "--print"))
        await self._open(browser)
        await submit_welcome_page(self.page, name, link)
        await self.page.get_by_role("navigation", name="Views").wait_for()

    async def _open(self, browser: Browser) -> None:
        command = self.processes[-1]
        await until(lambda: "http://" in command.output(), WAIT_SECONDS, "the web UI's address")
        self.page = await browser.open(re.findall(r'http://[^"\s]+', command.output())[0])
        self.page.set_default_timeout(WAIT_SECONDS * 1000)

    def _run_installed(self, pattern: str, key: str) -> None:
        """Run the command of an installed file with only the environment that the desktop would give it."""
        (file,) = self.user_home.glob(pattern)
        settings = dict(line.split("=", 1) for line in file.read_text().splitlines() if "=" in line)
        environment = {name: self.person.variables[name] for name in ("HOME", "TRIMARAN_MACHINE")}
        environment |= dict(item.split("=", 1) for item in shlex.split(settings.get("Environment", "")))
        log = self.person.home.with_suffix(f".{key}.log")
        self.processes.append(Process(shlex.split(settings[key]), log, environment=environment))

    async def log_in(self, browser: Browser) -> None:
        """Start the login unit, and when it serves, open the web UI with the launcher."""
        self._run_installed(".config/systemd/user/default.target.wants/*.service", "ExecStart")
        await until(lambda: "listens on" in self.processes[-1].output(), WAIT_SECONDS, "the login unit")
        self._run_installed(".local/share/applications/*.desktop", "Exec")
        await self._open(browser)

    def power_off(self) -> None:
        """Kill every process of the device."""
        holders = [lock_holder(folder) for folder in (self.person.home, tracker_folder(self.person.home))]
        for holder in filter(None, holders):
            with suppress(ProcessLookupError):
                os.kill(holder.pid, signal.SIGKILL)
        for process in self.processes:
            process.kill()

    async def offer_itself(self) -> None:
        await click(self.page, "Details", "Use this device", "Offer this device")


@pytest.fixture
def desktops(tmp_path: Path) -> Iterator[list[Desktop]]:
    made = [Desktop(tmp_path, machine) for machine in ("laptop", "desktop", "notebook", "new-laptop")]
    yield made
    for desktop in made:
        desktop.power_off()


# CI covers most steps in test_welcome.py, test_people.py and test_sync_panel_in_browser.py.
@pytest.mark.long
async def test_a_studio_needs_no_terminal(browser: Browser, desktops: list[Desktop]) -> None:
    ana, ben, cho, replacement = desktops

    # Ana creates the group and chooses a folder. Ben and Cho join and sync.
    ana.campaign = ana.user_home / "Campaign"
    (ana.campaign / "photos").mkdir(parents=True)
    for name in ("brief.txt", "budget.csv", "photos/list.txt"):
        (ana.campaign / name).write_text("first")
    await ana.set_up(browser, "Ana")
    await ana.page.get_by_label("Name of the new group").fill("Studio")
    await click(ana.page, "Create")
    await ana.page.get_by_text("There are no files here yet").wait_for()
    assert await ana.page.get_by_role("group", name="Whether the files are safe").count() == 0
    await share_folder(ana.page, ana.campaign)
    for desktop, name in ((ben, "Ben"), (cho, "Cho")):
        await desktop.set_up(browser, name, await create_invite(ana.page))
        await click(desktop.page, "Sync to this device")
    await until_content("first", ben.campaign / "brief.txt", cho.campaign / "brief.txt")

    def everywhere(name: str) -> list[Path]:
        return [desktop.campaign / name for desktop in (ana, ben, cho)]

    # The synced folders make the files safe. Two more devices offer a tracker, and Ana approves each.
    await ben.page.get_by_text("Files are safe if a device is lost, but the group depends on").wait_for()
    await click(ben.page, "Details")
    await assert_accessible(ben.page)
    await take_screenshot(ben.page, "redundancy")
    await click(ben.page, "Close")
    for desktop, device in ((ben, "Ben's desktop"), (cho, "Cho's notebook")):
        await desktop.offer_itself()
        await desktop.page.get_by_text("offer awaits approval").wait_for()
        await eventually(ana.page.title, lambda title: title == "(1) Trimaran")
        assert not tracker_folder(desktop.person.home).exists()
        await click(ana.page, f"Review the offer of {device}")
        await assert_accessible(ana.page)
        await click(ana.page, "Approve and give full control")
    await cho.page.get_by_text(SAFE).wait_for()
    assert not [path for desktop in desktops for path in desktop.user_home.glob("Trimaran/*-replica")]

    # Cho's device loses power. Everybody edits, and Cho's edit of the brief conflicts with Ana's.
    cho.power_off()
    await cho.page.close()
    (ana.campaign / "brief.txt").write_text("Ana's brief")
    (ben.campaign / "budget.csv").write_text("Ben's budget")
    (cho.campaign / "brief.txt").write_text("Cho's longer brief")
    await until_content("Ana's brief", ben.campaign / "brief.txt")
    await cho.log_in(browser)
    await until_content("Ben's budget", *everywhere("budget.csv"))

    await ana.page.get_by_role("row", name="Campaign").get_by_text("1 conflict").wait_for()
    await ana.page.get_by_role("link", name="Campaign").click()
    await ana.page.get_by_text("Conflict copy", exact=True).wait_for()
    await assert_accessible(ana.page)
    await choose(ana.page, "brief.conflict-.*", "Resolve the conflict…")
    await click(ana.page, "Keep Cho's")
    await until_content("Cho's longer brief", *everywhere("brief.txt"))

    # Ben restores one file, and uploads another into the open folder.
    await ben.page.get_by_role("link", name="Campaign").click()
    await click(ben.page, "budget.csv", "Restore: version 1", "Restore")
    await until_content("first", *everywhere("budget.csv"))
    await until_content("Cho's longer brief", *everywhere("brief.txt"))
    await click(ben.page, "Close")
    await ben.page.get_by_role("link", name="photos").click()
    await button(ben.page, "list.txt").wait_for()
    picture = {"name": "cover.txt", "mimeType": "text/plain", "buffer": b"cover"}
    await ben.page.locator("input[multiple]").set_input_files(picture)
    await until_content("cover", *everywhere("photos/cover.txt"))
    await ben.page.get_by_text(SAFE).wait_for()

    # The founder's device is stolen. Ben is an operator, because his device runs a tracker.
    ana.power_off()
    await ana.page.close()
    await ben.page.get_by_role("link", name="People").click()
    await choose(ben.page, "Ana", "A device is lost…")
    await button(ben.page, "This device is lost: laptop").wait_for()
    await assert_accessible(ben.page)
    await click(ben.page, "This device is lost: laptop", "Lock it out")
    await ben.page.get_by_text("master key was replaced").wait_for()
    await assert_accessible(ben.page)
    link = await ben.page.get_by_label("Link", exact=True).input_value()
    await click(ben.page, "Done")
    ca_keys = [
        (tracker_folder(desktop.person.home) / "ca/ca.key").read_bytes() for desktop in (ana, ben, cho)
    ]
    assert ca_keys[0] != ca_keys[1] == ca_keys[2]

    await replacement.set_up(browser, "", link)
    await click(replacement.page, "Sync to this device")
    await until_content("cover", replacement.campaign / "photos/cover.txt")
    await replacement.offer_itself()
    await click(ben.page, "Review the offer of Ana's new-laptop", "Approve and give full control")
    await replacement.page.get_by_text(SAFE).wait_for()
    await assert_accessible(replacement.page)


def start_three_trackers(ana: Person, ben: Person, cho: Person) -> None:
    ana.answer("start", "--name", "ana")
    ana.answer("group", "create", "crew")
    for person, name, count in ((ben, "ben", 2), (cho, "cho", 3)):
        person.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", name)
        person.answer("start")
        person.answer("cluster", "offer", "crew")
        device = person.variables["TRIMARAN_MACHINE"]
        ana.answer("cluster", "approve", "crew", f"{name}/{device}", "--yes")
        wait_until(partial(is_ready, ana, count), WAIT_SECONDS, "the new tracker")


def is_ready(person: Person, count: int) -> bool:
    return bool(person.answer("status")["trackers"] == {"answering": count, "all": count})


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("laptop", ["on", "off"])
async def test_a_removed_member_loses_control_of_the_cluster(
    browser: Browser, desktops: list[Desktop], tmp_path: Path, laptop: str
) -> None:
    ana, ben, cho = (desktop.person for desktop in desktops[:3])
    await asyncio.to_thread(start_three_trackers, ana, ben, cho)
    cho.answer("cluster", "user", "list")  # Only an operator can do this.
    if laptop == "off":
        desktops[2].power_off()

    page = await browser.open(ana.answer("ui")["address"])
    page.set_default_timeout(WAIT_SECONDS * 1000)
    await page.get_by_role("link", name="People").click()
    await choose(page, "cho", "Remove from the group")
    await page.get_by_text("The removal alone does not end cho's access").wait_for()
    await click(page, "Remove")
    await page.get_by_text("revokes all unused invites and all keys for servers").wait_for()
    await assert_accessible(page)
    if laptop == "off":  # Ana postpones it, and every member sees what remains.
        await click(page, "Not now")
        await page.get_by_text("cho is no longer in crew, but still has control").wait_for()
        await assert_accessible(page)
        assert "member remove crew cho --remove-trackers" in ben.run("status").stdout
        await click(page, "End cho's control")
    await click(page, "Remove their trackers")
    await page.get_by_text("cho no longer has control").wait_for()
    await page.get_by_text("but still has control").wait_for(state="detached")
    assert ben.answer("status")["former_controllers"] == []

    cho.run("start")
    assert cho.run("cluster", "user", "reset", "ana", "--yes").returncode != 0
    assert is_ready(ana, 2)
    ana.answer("share", str(write(tmp_path, plan="new") / "plan"), "--group", "crew")
    ben.answer("get", "crew/plan", "--output", str(tmp_path / "bens.files"))
    assert cho.run("get", "crew/plan", "--output", str(tmp_path / "chos.files")).returncode != 0


@pytest.mark.timeout(900)
def test_only_an_explicit_request_ends_the_control_of_a_member_who_has_left(desktops: list[Desktop]) -> None:
    ana, ben, cho = (desktop.person for desktop in desktops[:3])
    ana.answer("start", "--name", "ana")
    ana.answer("group", "create", "crew")
    for person, name in ((ben, "ben"), (cho, "cho")):
        person.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", name)
    ana.answer("cluster", "operator", "add", "--name", "cho", "--output", str(cho.home / "operator"))
    ana.answer("key", "create", "crew", "--name", "robot")

    assert ana.answer("member", "remove", "crew", "cho", "--yes")["has_control"]
    assert ana.answer("key", "list", "crew")
    assert "A member whose device has another tracker" in ben.run("status").stdout
    assert "no longer controls" in ana.on_terminal("member", "remove", "crew", "cho", typed="y\n")
    assert ana.answer("key", "list", "crew") == [] and ana.answer("status")["former_controllers"] == []
    assert cho.run("cluster", "user", "list", "--operator", str(cho.home / "operator")).returncode != 0

    ana.answer("group", "leave", "crew", "--yes")
    (former,) = ben.answer("status")["former_controllers"]
    assert former["user"] == "ana" and "no other tracker" in former["next_step"]
    assert ben.rejection("member", "remove", "crew", "ana", "--remove-trackers")[0] == 3
