"""A user with several devices: adding one, losing one, having one stolen, and copying a home."""

from __future__ import annotations

import asyncio
import re
import shutil
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem
from peer.home.saved_login import load_login
from testkit.cli_users import UNUSED_HOME_FILES, Person
from testkit.network.ports import free_base_port, free_ports
from testkit.processes import wait_until

Device = Callable[[str], Person]
DENIED = 4


@pytest.fixture(scope="module")
def device(person: Callable[[str], Person]) -> Device:
    def make(name: str) -> Person:
        made = person(name)
        made.variables["TRIMARAN_MACHINE"] = name
        return made

    return make


@pytest.fixture(scope="module")
def ana(device: Device) -> Person:
    """A user whose tracker requests frequent announces, because they are how a copied home is detected."""
    ana = device("anas")
    ana.answer("start", "--name", "ana", "--listen", any_port(), "--base-port", str(free_base_port(1)))
    ana.answer("stop")
    with (ana.home / "tracker/node.toml").open("a") as settings:
        settings.write("\n[service]\nannounce_seconds = 0.5\n")
    ana.answer("start")
    ana.answer("group", "create", "crew")
    return ana


def any_port() -> str:
    return f"0.0.0.0:{free_ports(1)[0]}"


def member(ana: Person, home: Person, name: str) -> Person:
    home.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", name)
    return home


def copy_home(original: Person, copy: Person) -> Person:
    shutil.copytree(original.home, copy.home, ignore=shutil.ignore_patterns("control.sock", "keep-running"))
    return copy


def devices(person: Person) -> set[str]:
    return {peer["name"] for peer in person.answer("device", "list")}


def call_tracker(ana: Person, call: Callable[[TrackerClient], Any]) -> Any:
    """Call the tracker's API directly, as a thief could."""

    async def called() -> Any:
        urls = tomllib.loads((ana.home / "config.toml").read_text())["trackers"]
        async with TrackerClient(urls, ca=ana.home / "ca.pem") as client:
            return await call(client)

    return asyncio.run(called())


def test_hints_on_a_new_device_lead_to_an_invite_that_logs_it_in_permanently(
    ana: Person, device: Device
) -> None:
    laptop, desktop, third = member(ana, device("laptop"), "ben"), device("desktop"), device("third")
    for words in (
        ("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben"),
        ("login", "ben"),
    ):
        assert "trimaran invite create --device" in desktop.run(*words).stderr

    link = laptop.answer("invite", "create", "--device")["link"]
    assert desktop.answer("join", link) == {"user": "ben", "device": "desktop", "groups": ["crew"]}
    assert desktop.answer("join", link)["device"] == "desktop", "it can be repeated"
    assert third.rejection("join", link) == (
        DENIED,
        "That invite has expired, was revoked or was already used.",
    )
    assert {file.name for file in third.home.iterdir()} <= UNUSED_HOME_FILES
    assert re.search(r"desktop .* online .*\nlaptop .* this device", laptop.run("device", "list").stdout)


def test_stolen_device_is_locked_out_with_all_derived_credentials(ana: Person, device: Device) -> None:
    laptop, desktop = member(ana, device("laptop"), "cho"), device("desktop")
    desktop.answer("join", laptop.answer("invite", "create", "--device")["link"])
    stolen = load_login(laptop.home)
    attic = device("attic")  # The thief's device has a name that the user recognizes.
    attic.answer("join", laptop.answer("invite", "create", "--device")["link"])
    unused = laptop.answer("invite", "create", "--device")["link"]

    assert desktop.rejection("device", "remove", "lptop")[1] == "There is no device lptop."
    said = desktop.run("device", "remove", "laptop", "--yes").stderr
    assert re.findall(r"(\w+), since .*: trimaran device lost (\w+)", said) == [("attic", "attic")]
    assert re.search(r"attic .* laptop \(removed\)", desktop.run("device", "list").stdout)
    assert desktop.answer("device", "remove", "attic")["added"] == []

    for call in (lambda at: at.with_login(stolen).log_in("cho"), lambda at: at.with_login(stolen).whoami()):
        with pytest.raises(ApiProblem) as rejection:
            call_tracker(ana, call)
        assert rejection.value.status == 401
    assert device("thiefs").rejection("join", unused)[0] == DENIED
    assert "trimaran invite create --device" in laptop.run("login", "cho").stderr
    desktop.answer("logout")
    desktop.answer("login", "cho")
    assert devices(desktop) == {"desktop"}

    # The laptop is recovered.
    assert laptop.answer("join", desktop.answer("invite", "create", "--device")["link"])["device"] == "laptop"


def test_an_invited_device_needs_the_password_to_change_it_and_a_change_locks_out_copies(
    ana: Person, device: Device
) -> None:
    laptop, desktop = member(ana, device("laptop"), "dan"), device("desktop")
    assert laptop.run("passwd", "--password-stdin", stdin="chosen by dan\n").returncode == 0
    desktop.answer("join", laptop.answer("invite", "create", "--device")["link"])
    copied = load_login(copy_home(desktop, device("copy")).home)
    with pytest.raises(ApiProblem, match="current password is wrong"):
        call_tracker(ana, lambda at: at.with_login(copied).change_password("chosen by a thief"))
    done = desktop.run("passwd", "--password-stdin", stdin="chosen by dan\nanother of dan\n")
    assert done.returncode == 0, done.stderr
    desktop.answer("group", "list")
    assert laptop.rejection("group", "list")[0] == DENIED
    with pytest.raises(ApiProblem, match="needs a password"):
        call_tracker(ana, lambda at: at.with_login(copied).log_in("dan"))


def test_user_who_lost_their_only_device_gets_an_invite_from_the_operator(
    ana: Person, device: Device
) -> None:
    lost, new = member(ana, device("lost"), "eli"), device("new")
    link = ana.answer("cluster", "user", "reset", "eli")["link"]
    assert lost.rejection("group", "list")[0] == DENIED
    assert "use a device invite" in lost.run("login", "eli").stderr
    assert new.answer("join", link) == {"user": "eli", "device": "new", "groups": ["crew"]}


@pytest.mark.slow
def test_cloned_home_gets_a_new_key_and_a_moved_home_does_not(
    ana: Person, device: Device, tmp_path: Path
) -> None:
    old, desktop = member(ana, device("first"), "fay"), device("desktop")
    desktop.answer("join", old.answer("invite", "create", "--device")["link"])
    peer_id = old.answer("status")["peer_id"]
    old.answer("stop")
    # Both copies are like clones of one disk.
    moved, twin = copy_home(old, device("first")), copy_home(old, device("first"))
    for name in "ab":
        (tmp_path / name).write_text(name)
    moved.answer("start", "--listen", any_port())
    moved.answer("share", str(tmp_path / "a"), "--group", "crew")
    twin.answer("start", "--listen", any_port())

    # Replacing the key interrupts the commands that are running, so the clone shares its file afterwards.
    wait_until(lambda: twin.answer("status")["device"] == "first-2", 60, "the copy has its own key")
    twin.answer("share", str(tmp_path / "b"), "--group", "crew")
    assert moved.answer("status")["peer_id"] == peer_id
    assert "was cloned from first," in twin.run("status").stdout
    assert "was cloned to first-2" in moved.run("status").stdout
    assert load_login(twin.home) != load_login(moved.home)
    for name in "ab":
        ana.answer("get", f"crew/{name}", "--output", str(tmp_path / f"got-{name}"))

    desktop.answer("device", "remove", "first")
    assert devices(desktop) == {"desktop"}
    assert twin.rejection("group", "list")[0] == DENIED
    assert "use a device invite" in twin.run("login", "fay").stderr


@pytest.mark.slow
def test_the_tracker_of_a_copied_home_never_starts(ana: Person, device: Device) -> None:
    ana.answer("stop")
    twin = copy_home(ana, device("twin"))
    ana.answer("start")
    logged = (twin.home / "tracker/tracker.log").read_bytes()

    assert not twin.answer("start", "--listen", any_port())["has_tracker"]
    assert (twin.home / "tracker-copy/tracker.log").read_bytes() == logged
    wait_until(lambda: twin.answer("status")["device"] == "twin", 60, "the copy has its own key")
    assert "the copy here is disabled" in twin.run("status").stdout
    assert ana.answer("status")["trackers"] == {"answering": 1, "all": 1}


@pytest.mark.slow
def test_device_lost_names_the_trackers_even_if_the_device_has_none(ana: Person, device: Device) -> None:
    member(ana, device("mislaid"), "gus")
    (node,) = ana.answer("cluster", "status")["nodes"]
    report = ana.answer("device", "lost", "gus/mislaid")
    assert not report["node_ids"]
    assert any(node["id"] in warning for warning in report["warnings"])
