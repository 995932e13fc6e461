"""Every conflict is listed, also one of a file that looks secret, and the copies of one file belong together."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from peer.paths import conflict_copy_path
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices
from testkit.peers.web_ui import web_ui
from testkit.waiting import eventually, until
from trimaran_cli.commands.files.sync import paths_to_review

SHARE = "boats/work"


async def share_file(devices: Devices, tmp_path: Path, name: str) -> tuple[Device, Device]:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.sync.add(SHARE, write(tmp_path / "anas", {name: "first"}), allow_secrets=["*.kdbx"])
    await ben.sync.add(SHARE, tmp_path / "bens")
    await arrives(tmp_path / "bens" / name, "first")
    return ana, ben


async def cause_conflict(ana: Device, ben: Device, tmp_path: Path, name: str, text: str) -> None:
    """Change a file on both devices, and wait until Ana has Ben's conflict copy."""
    await ben.stop()
    version = (await ana.log(SHARE))[-1].version
    write(tmp_path / "bens", {name: f"Ben's {text}"})
    write(tmp_path / "anas", {name: f"Ana's {text}"})
    await eventually(lambda: ana.log(SHARE), lambda history: history[-1].version > version)
    await ben.start()
    await until(lambda: f"Ben's {text}".encode() in read(tmp_path / "anas").values())


async def test_the_conflict_copy_of_a_shared_password_database_is_published(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await share_file(devices, tmp_path, "team.kdbx")
    await cause_conflict(ana, ben, tmp_path, "team.kdbx", "password")
    for device in (ben, ana):
        report = await device.until_sync(lambda folder: folder.conflicts)
        assert Path(report.conflicts[0].path).read_text() == "Ben's password" and not report.questions


@pytest.mark.parametrize("original", ["own.kdbx", "team.kdbx", ".netrc"])
async def test_a_secret_that_is_only_named_like_a_conflict_copy_is_listed_and_stays_private(
    devices: Devices, tmp_path: Path, original: str
) -> None:
    ana, ben = await share_file(devices, tmp_path, "team.kdbx")
    name = conflict_copy_path(original, "ben-2027-01-03")
    write(tmp_path / "bens", {name: "private", "later": "later"})
    await arrives(tmp_path / "anas/later", "later")
    report = await ben.until_sync(lambda folder: folder.conflicts and folder.questions)
    assert report.conflicts[0].original == str(tmp_path / "bens" / original)
    assert name not in await ana.file_paths(SHARE)


async def resolve(device: Device, path: str, keep: str) -> int:
    """Answer a conflict in the web UI, and return the HTTP status."""
    async with web_ui(device) as page:
        arguments = {"group": "boats", "path": path, "keep": keep}
        return (await page.ask("POST", "/api/do/ui.resolve_conflict", json=arguments))[0]


async def test_keeping_a_private_conflict_copy_does_not_publish_it(devices: Devices, tmp_path: Path) -> None:
    _, ben = await share_file(devices, tmp_path, "team.kdbx")
    write(tmp_path / "bens", {conflict_copy_path("team.kdbx", "ben-2027-01-03"): "private"})
    report = await ben.until_sync(lambda folder: folder.conflicts and folder.questions)
    assert await resolve(ben, report.conflicts[0].path, "copy") == 403
    assert (tmp_path / "bens/team.kdbx").read_text() == "first"


@pytest.mark.parametrize("resolver", ["ana", "ben"])
async def test_keeping_both_databases_publishes_them_but_no_later_file_with_the_copys_name(
    devices: Devices, tmp_path: Path, resolver: str
) -> None:
    ana, ben = await share_file(devices, tmp_path, "team.kdbx")
    await cause_conflict(ana, ben, tmp_path, "team.kdbx", "password")
    name = Path((await ben.until_sync(lambda folder: folder.conflicts)).conflicts[0].path).name
    device = ana if resolver == "ana" else ben
    report = await device.until_sync(lambda folder: folder.conflicts and folder.sync_state == "up-to-date")
    assert await resolve(device, report.conflicts[0].path, "both") == 200
    await until(
        lambda: len(list(tmp_path.glob("*s/team (*).kdbx"))) == 2 and not any(tmp_path.glob(f"*s/{name}"))
    )

    write(tmp_path / "bens", {name: "unrelated and private"})
    await ben.until_sync(lambda folder: folder.questions)
    assert name not in await ana.file_paths(SHARE)


async def test_later_copies_of_a_file_have_the_time_of_day_and_are_one_item(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await share_file(devices, tmp_path, "notes.txt")
    for text in ("morning", "evening"):
        await cause_conflict(ana, ben, tmp_path, "notes.txt", text)
    report = await ben.until_sync(lambda folder: len(folder.conflicts) == 2)
    later = next(conflict for conflict in report.conflicts if "evening" in Path(conflict.path).read_text())
    assert re.fullmatch(r"notes\.conflict-ben-[\d-]{10}-\d{6}\.txt", Path(later.path).name)
    (item,) = paths_to_review(report)
    assert item.path == str(tmp_path / "bens/notes.txt") and "2 conflict copies" in item.reason


async def test_the_history_pairs_the_right_ones_of_identical_files(devices: Devices, tmp_path: Path) -> None:
    ana, site = (
        await devices.add("ana"),
        write(tmp_path / "site", {"a/logo": "same", "a/mark": "same", "b/x": "same"}),
    )
    await ana.share(site)
    (site / "a").rename(site / "c")
    (site / "b/x").rename(site / "b/y")
    await ana.share(site, replace=True)
    renames = {change.old_path: change.path for change in await ana.diff("boats/site@1")}
    assert renames == {"a/logo": "c/logo", "a/mark": "c/mark", "b/x": "b/y"}
