"""The list of files that a confirmation shows is what the command then publishes."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from testkit.files import write
from testkit.peers.devices import Device, Devices
from testkit.waiting import eventually


async def files_to_publish(device: Device, path: Path, **options: Any) -> list[str]:
    return (await device.call(lambda client: client.sync._preview("boats/work", path, **options))).files


async def test_a_new_folder_lists_what_it_then_publishes(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    paths = ("a/b/plan", "film.iso", ".env", ".netrc", "ignored", "app/.git/HEAD", "app/main.py")
    work = write(tmp_path / "work", {path: path for path in paths} | {".trimaranignore": "ignored"})
    options: dict[str, Any] = {"exclude": ["*.iso"], "allow_secrets": [".netrc"]}
    assert await files_to_publish(ana, work, mode="receive-only") == []
    assert await files_to_publish(ana, work, include=["plan"]) == ["a/b/plan"]
    listed = await files_to_publish(ana, work, **options)
    assert listed == [".netrc", ".trimaranignore", "a/b/plan"]
    await ana.sync.add("boats/work", work, **options)
    assert await ana.file_paths("boats/work") == listed

    # A running folder asks only about what new options release.
    await ana.sync.pause("boats/work")
    write(work, added="added")
    assert await files_to_publish(ana, work) == []
    assert await files_to_publish(ana, work, reset=["exclude"], git=["sync"]) == ["app/main.py", "film.iso"]


async def test_the_files_that_the_group_has_are_not_listed(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas = write(tmp_path / "anas", same="same", edited="first")
    await ana.sync.add("boats/work", anas)
    await eventually(lambda: ben.log("boats/work"), lambda versions: versions[-1].seeders)
    bens = write(tmp_path / "bens", same="same", edited="other", added="added")
    assert await files_to_publish(ben, bens) == ["added", "edited"]

    await ana.sync.remove("boats/work")
    os.utime(anas / "same", (1, 1))
    assert await files_to_publish(ana, anas) == []


async def test_a_renamed_secret_is_not_listed(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    work = write(tmp_path / "work", {"plan": "plan", ".env": "secret"})
    await ana.sync.add("boats/work", work)
    await ana.until_asked("secrets", 1)
    await ana.sync.remove("boats/work")
    (work / ".env").rename(work / "settings")
    write(work, added="added")
    assert await files_to_publish(ana, work) == ["added"]


async def test_a_copy_of_a_held_file_is_not_listed(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    files = {"plan": "a plan", ".env": "secret", "settings": "secret", ".ssh/key": "a key", "copy": "a key"}
    work = write(tmp_path / "work", files)
    assert await files_to_publish(ana, work) == ["plan"]
    assert await files_to_publish(ana, work, allow_secrets=[".env"]) == [".env", "plan", "settings"]
    await ana.sync.add("boats/work", work)
    assert await ana.file_paths("boats/work") == ["plan"]

    await ana.sync.remove("boats/work")
    write(work, {".env": "a plan", "second": "a plan"})  # The share publishes this content anyway.
    assert await files_to_publish(ana, work) == ["second"]


async def test_an_edited_file_is_listed_when_its_exclusion_ends(devices: Devices, tmp_path: Path) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", plan="plan", salaries="2026")
    await ana.share(work, exclude=["salaries"])
    write(work, salaries="2027")
    assert await files_to_publish(ana, work, reset=["exclude"], is_share=True) == ["salaries"]
