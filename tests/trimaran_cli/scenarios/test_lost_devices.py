"""`device lost` for a device with a tracker, when something has gone wrong before or goes wrong meanwhile."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import orjson
import pytest

from testkit.cli_users import Person
from testkit.network.ports import free_base_port, free_ports
from testkit.processes import wait_until
from trimaran.errors import Exit

pytestmark = pytest.mark.slow


@pytest.fixture
def studio(person: Callable[[str], Person], tmp_path: Path) -> Iterator[list[Person]]:
    """Yield five devices. Only the first has been started, as Ana's."""
    names = ("desktop", "laptop", "nas", "spare", "other")
    devices = [person(name) for name in names]
    for device, name, port in zip(devices, names, free_ports(len(names)), strict=True):
        device.variables = {"TRIMARAN_MACHINE": name, "HOME": str(tmp_path / f"{name}.user")}
        device.home.mkdir()
        (device.home / "config.toml").write_text(
            f'listen = "0.0.0.0:{port}"\nbase_port = {free_base_port(1)}\n'
        )
    devices[0].answer("start", "--name", "ana")
    yield devices
    for device in devices:
        device.run("stop")


def add_tracker(operator: Person, device: Person, *options: str) -> None:
    """Make a device a tracker, and wait until it votes and is known to have the CA's key."""
    device.answer("join", operator.answer("invite", "create", "--tracker")["link"], *options)

    def is_recorded() -> bool:
        return any(listed["current"] and listed["node_ids"] for listed in device.answer("device", "list"))

    def is_voter() -> bool:
        nodes = operator.answer("cluster", "status")["nodes"]
        return all(node["ready"] and node["role"] != "learner" for node in nodes)

    wait_until(lambda: is_voter() and is_recorded(), 60, "the new tracker")


def ca_key(device: Person) -> bytes:
    return (device.home / "tracker/ca/ca.key").read_bytes()


def assert_evicted(lost: Person, *remaining: Person) -> None:
    (key,) = {ca_key(device) for device in remaining}
    assert key != ca_key(lost)
    assert len(remaining[0].answer("cluster", "status")["nodes"]) == len(remaining)


@pytest.mark.long
def test_an_own_device_that_was_already_removed(studio: list[Person]) -> None:
    desktop, laptop, nas, spare, _ = studio
    add_tracker(desktop, laptop)
    # Two trackers have no majority without the lost one.
    laptop.answer("stop")
    code, _ = desktop.rejection("device", "lost", "laptop")
    assert code == Exit.CLUSTER_UNAVAILABLE
    laptop.answer("start")
    add_tracker(desktop, nas)

    # The founder's tracker has signed the sessions of the other devices.
    desktop.answer("stop")
    laptop.answer("device", "remove", "desktop")
    lost = laptop.answer("device", "lost", "desktop")
    assert (lost["node_ids"], lost["is_ca_rotated"]) == (["home-1"], True)
    assert_evicted(desktop, laptop, nas)
    spare.answer("join", lost["link"])
    assert {listed["name"] for listed in nas.answer("device", "list")} == {"laptop", "nas", "spare"}
    assert laptop.rejection("device", "lost", "desktop")[0] == Exit.NOT_FOUND


@pytest.mark.ci_cases("ben")
@pytest.mark.parametrize("user", ["ana", "ben"])
def test_a_failed_rotation_revokes_the_device_and_can_be_repeated(studio: list[Person], user: str) -> None:
    desktop, laptop, nas, spare, other = studio
    add_tracker(desktop, laptop, *(("--name", "ben") if user == "ben" else ()))
    add_tracker(desktop, nas)
    laptop.answer("stop")
    key_file, key = nas.home / "tracker/ca/ca.key", ca_key(nas)
    key_file.unlink()
    key_file.mkdir()  # This prevents the node from writing the new key.

    failed = desktop.run("device", "lost", f"{user}/laptop", "--json")
    assert failed.returncode == Exit.UNFINISHED, failed.stderr
    first = orjson.loads(failed.stdout)
    assert not first["is_ca_rotated"]
    assert laptop.rejection("group", "create", "loot")[0] == Exit.DENIED

    key_file.rmdir()
    key_file.write_bytes(key)
    second = desktop.answer("device", "lost", f"{user}/laptop")
    assert second["is_ca_rotated"]
    assert_evicted(laptop, desktop, nas)
    # A thief of the old CA's key could have created invites, so only the later one works.
    other.rejection("join", first["link"])
    spare.answer("join", second["link"])
    assert spare.answer("status")["user"] == user


def test_a_device_of_a_disabled_user(studio: list[Person]) -> None:
    desktop, laptop, nas, spare, _ = studio
    add_tracker(desktop, laptop, "--name", "ben")
    add_tracker(desktop, nas)
    laptop.answer("stop")
    desktop.answer("cluster", "user", "disable", "ben")

    lost = desktop.answer("device", "lost", "ben/laptop")
    assert lost["is_ca_rotated"]
    assert_evicted(laptop, desktop, nas)
    assert spare.rejection("join", lost["link"])[0] == Exit.CONFLICT

    desktop.answer("cluster", "user", "enable", "ben")
    assert laptop.rejection("group", "create", "loot")[0] == Exit.DENIED
    spare.answer("join", lost["link"])
    assert [listed["name"] for listed in spare.answer("device", "list")] == ["spare"]


@pytest.mark.long
def test_the_warning_names_other_accounts_with_new_devices(studio: list[Person]) -> None:
    desktop, laptop, _, spare, other = studio
    desktop.answer("group", "create", "crew")
    other.answer("join", desktop.answer("invite", "create", "crew")["link"], "--name", "ben")
    laptop.answer("join", desktop.answer("invite", "create", "--device")["link"])
    spare.answer("join", other.answer("invite", "create", "--device")["link"])
    warnings = " ".join(desktop.answer("device", "lost", "laptop")["warnings"])
    assert "could act as any user" in warnings and "most recently: ben (" in warnings
