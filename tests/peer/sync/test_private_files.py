"""A file that only its author can read is private in personal folders too, and local rules outlast others' changes."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.access_rules import mode_of, rules_of, set_acl
from testkit.files import arrives, write
from testkit.peers.devices import Device, Devices, fast
from testkit.peers.synced_notes import SHARE, directory_of, edit, start_syncing, until_current
from testkit.waiting import until

MARKS = "peer.sync.publish.private_marks"


@pytest.fixture(autouse=True)
def usual_umask(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    before = os.umask(0o022)
    monkeypatch.setattr(f"{MARKS}.PROCESS_UMASK", 0o022)
    yield
    os.umask(before)


def write_notes(device: Device) -> Path:
    notes = write(directory_of(device), {"plan": "monday", "salaries": "1", "hr/list": "2", "team": "3"})
    for path, mode in {"": 0o700, "salaries": 0o600, "hr": 0o700, "team": 0o640}.items():
        (notes / path).chmod(mode)
    return notes


async def author(devices: Devices) -> Device:
    ana = await devices.add("ana")
    await ana.sync.add(SHARE, write_notes(ana))
    await until_current(ana)
    return ana


def modes(folder: Path, *paths: str) -> str:
    return " ".join(mode_of(folder / path) for path in paths)


async def test_only_personal_folders_keep_a_file_private(devices: Devices, tmp_path: Path) -> None:
    ana, paths = await devices.add("ana"), ("plan", "salaries", "hr/list", "team")
    await ana.share(write_notes(ana))
    ben = await start_syncing(devices, "ben", mode="receive-only")
    assert modes(directory_of(ben), *paths) == "644 600 600 644"

    server = await start_syncing(devices, "server", mode="mirror")
    assert modes(directory_of(server), *paths) == "644 644 644 644"
    await ben.get(SHARE, tmp_path / "deployed")
    assert modes(tmp_path / "deployed/notes", *paths) == "644 644 644 644"


async def test_a_default_acl_admits_whom_it_names_but_never_everyone(devices: Devices) -> None:
    await author(devices)
    ben = await devices.add("ben")
    notes = write(directory_of(ben))
    set_acl(notes, "u::7 g::0 g:4000:7 m::7 o::5", is_default=True)
    await ben.sync.add(SHARE, notes)
    await arrives(notes / "salaries", "1")
    (notes / "local").touch(0o660)
    assert rules_of(notes / "salaries") == rules_of(notes / "local")

    await edit(ben, salaries="edited")
    assert modes(directory_of(await start_syncing(devices, "cy")), "salaries") == "600"


async def test_an_edit_publishes_the_present_mode(devices: Devices) -> None:
    ana = await author(devices)
    (directory_of(ana) / "salaries").chmod(0o644)
    (directory_of(ana) / "team").chmod(0o600)
    await edit(ana, salaries="public now", team="private now")
    ben = await start_syncing(devices, "ben")
    assert modes(directory_of(ben), "salaries", "team", "hr/list") == "644 600 600"


async def test_a_disk_without_modes_changes_no_mark(
    devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await author(devices)
    monkeypatch.setattr(f"{MARKS}.stores_executable_bit", lambda _: False)
    notes, copy = directory_of(ana), "salaries.conflict-laptop-2001-09-09"
    await ana.stop()
    for path, mode in {"salaries": 0o666, "hr": 0o777, "team": 0o600}.items():
        (notes / path).chmod(mode)
    (notes / "hr/list").rename(notes / "moved")
    write(notes, {"salaries": "edited", "team": "edited too", copy: "a conflicting edit"})
    await ana.start()
    await edit(ana, last="last")
    ben = await start_syncing(devices, "ben")
    assert modes(directory_of(ben), "salaries", "moved", copy, "team") == "600 600 600 644"


async def test_a_private_umask_marks_only_new_files(
    devices: Devices, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await author(devices)
    monkeypatch.setattr(f"{MARKS}.PROCESS_UMASK", 0o077)
    (directory_of(ana) / "team").chmod(0o600)
    await edit(ana, **{"team": "edited", "hr/new": "new"})
    ben = await start_syncing(devices, "ben")
    assert modes(directory_of(ben), "team", "hr/new") == "644 600"


async def test_local_rules_outlast_a_rename_a_deletion_and_a_restore(devices: Devices) -> None:
    ana, ben = await author(devices), await start_syncing(devices, "ben")
    anas, bens = directory_of(ana), directory_of(ben)
    (bens / "hr").rename(bens / "people")
    await edit(ben, team=None)
    await arrives(anas / "people/list", "2")
    await until(lambda: not (anas / "team").exists())
    await ben.call(lambda client: client.restore(f"{SHARE}/team"))
    await arrives(anas / "team", "3")
    assert modes(anas, "people", "people/list", "team") == "700 644 640"


async def test_a_directory_stays_closed_if_an_edit_in_it_follows_its_rename(devices: Devices) -> None:
    ana, ben = await author(devices), await start_syncing(devices, "ben")
    anas, bens = directory_of(ana), directory_of(ben)
    await ana.stop()
    write(anas, {"hr/list": "edited"})
    (bens / "hr").rename(bens / "people")
    await edit(ben, last="last")
    await ana.start(timings=fast(unavailable_seconds=30))  # It must not skip the head.
    await arrives(bens / "people/list", "edited")
    assert modes(anas, "people") == "700"
