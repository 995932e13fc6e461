"""Withdrawn content is not served, does not return, and costs the other files none of their history."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import aiohttp
import pytest

from peer.settings import PublicLinkAddress
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fails
from testkit.peers.synced_notes import SHARE, directory_of, edit, start_syncing, until_current
from testkit.waiting import eventually, until

pytestmark = pytest.mark.slow

SECRET = "hunter2"


@pytest.fixture
async def ana(devices: Devices) -> Device:
    """The owner, who has published the first version of a two-way folder."""
    device = await devices.add("ana", public_links=PublicLinkAddress(listen="127.0.0.1:0"))
    await device.sync.add(SHARE, write(directory_of(device), plan="monday", budget="100"))
    await until_current(device)
    return device


async def numbers(device: Device) -> list[int]:
    return [version.version for version in await device.log(SHARE)]


async def files_of(device: Device, number: int) -> dict[str, bytes]:
    """Download a version into a new directory, and return its files."""
    target = device.home.with_name(f"{device.user}-{os.urandom(4).hex()}")
    await device.get(f"{SHARE}@{number}", target)
    return read(target / "notes")


async def test_a_purge_withdraws_every_state_and_keeps_the_other_history(
    devices: Devices, ana: Device
) -> None:
    ben = await start_syncing(devices, "ben")
    await edit(ana, draft="hunter1")
    (directory_of(ana) / "draft").rename(directory_of(ana) / "passwords")
    await eventually(lambda: numbers(ana), lambda found: len(found) == 3)
    await edit(ana, passwords=SECRET, plan="tuesday")
    await edit(ana, plan="wednesday")
    await until_current(ana, ben)

    result = await ana.purge(f"{SHARE}/passwords")
    assert (result.files, result.warnings) == (2, [])
    await until(lambda: "passwords" not in read(directory_of(ben)))
    await eventually(lambda: ana.log(SHARE), lambda versions: all(one.seeders for one in versions))

    cy = await devices.add("cy")
    assert await files_of(cy, 2) == {"plan": b"monday", "budget": b"100"}
    assert await files_of(cy, 4) == {"plan": b"tuesday", "budget": b"100"}
    for device in (ana, cy):
        assert await device.file_paths(f"{SHARE}@4") == ["budget", "plan"]
        await fails("withdrawn", device.get(f"{SHARE}@4/passwords", device.home.with_name("part")))
        await fails("not-found", device.restore(f"{SHARE}@4/passwords"))
        assert not (await device.files.deleted_from(SHARE)).files
    await ana.restore(f"{SHARE}@4")
    await arrives(directory_of(ben) / "plan", "tuesday")
    await until_current(ana, ben)
    assert "passwords" not in read(directory_of(ben))


async def test_a_purge_of_many_files_reports_progress(ana: Device) -> None:
    await edit(ana, **{f"many/{number}": f"file {number}" for number in range(50)})
    await eventually(
        lambda: ana.file_paths(SHARE), lambda paths: sum("many/" in path for path in paths) == 50
    )
    notes: list[str] = []
    result = await ana.call(lambda client: client.purge(f"{SHARE}/many", on_note=notes.append))
    assert (result.files, notes) == (50, ["Withdrawing file 50 of 50."])


async def test_only_the_owner_and_admins_purge(devices: Devices, ana: Device) -> None:
    ben = await start_syncing(devices, "ben")
    await fails("denied", ben.purge(f"{SHARE}/budget"))
    await fails("not-found", ana.purge(f"{SHARE}/typo"))
    await fails("usage", ana.purge(f"{SHARE}@1/budget"))
    assert await numbers(ana) == [1]


async def test_a_purge_spares_empty_content_and_names_a_copy_in_the_head(ana: Device) -> None:
    await edit(ana, passwords="", empty="")
    await edit(ana, passwords=SECRET, copy=SECRET)
    result = await ana.purge(f"{SHARE}/passwords")
    assert result.files == 0 and "boats/notes/copy --purge" in result.warnings[0]
    assert await ana.files.read_bytes(await ana.files.stat(f"{SHARE}/copy")) == SECRET.encode()
    assert (await ana.purge(f"{SHARE}/copy")).files == 1
    assert await ana.file_paths(f"{SHARE}@3") == ["budget", "empty", "plan"]


async def test_withdrawing_a_version_names_the_others_that_have_its_file(ana: Device) -> None:
    await edit(ana, passwords=SECRET)
    await edit(ana, budget="200")
    await edit(ana, passwords=None)
    (warning,) = (await ana.rm(f"{SHARE}@2")).warnings
    assert warning.startswith("passwords") and "boats/notes/passwords --purge" in warning


async def test_a_purge_reports_the_versions_that_it_could_not_search(devices: Devices, ana: Device) -> None:
    await edit(ana, passwords=SECRET)
    await edit(ana, passwords="hunter3")
    await edit(ana, plan="monday!")
    ben = await devices.add("ben")
    await devices.promote("ben")
    await ben.sync.add(SHARE, directory_of(ben))
    await until_current(ana, ben)
    await ana.stop()
    await eventually(lambda: ben.log(SHARE), lambda versions: not versions[1].seeders)
    assert 2 in (await ben.purge(f"{SHARE}/passwords")).unread_versions
    await ana.start()
    await eventually(lambda: ben.log(SHARE), lambda versions: all(one.seeders for one in versions))
    result = await ben.purge(f"{SHARE}/passwords")
    assert (result.files, result.unread_versions) == (2, [])


async def test_a_download_stops_waiting_for_a_file_that_is_purged(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(source := write(tmp_path / "notes", plan="monday", dump=os.urandom(4 << 20)))
    await ana.share(write(source, dump=None), replace=True, allow_mass_deletion=True)
    await ben.limit(download=200_000)
    download = asyncio.create_task(files_of(ben, 1))
    await ben.until_transfers(lambda transfers: transfers and transfers[0].done_bytes)
    await ana.purge(f"{SHARE}/dump")
    await ben.limit(download=0)
    assert await download == {"plan": b"monday"}


@pytest.mark.parametrize("shared", [SHARE, f"{SHARE}/passwords"])
async def test_a_purge_ends_the_public_links_to_it(ana: Device, shared: str) -> None:
    await ana.configure_group(public_links=True)
    await edit(ana, passwords=SECRET)
    link, other = await ana.links.create(shared), await ana.links.create(f"{SHARE}/plan")
    await ana.purge(f"{SHARE}/passwords")
    await eventually(
        ana.links.list,
        lambda links: [bool(one.ended_at) for one in links] == [False, True] and not links[0].reason,
    )
    async with aiohttp.ClientSession() as http:
        assert [(await http.get(one.url)).status for one in (link, other)] == [404, 200]


@pytest.mark.ci_cases("False-version", "True-purge")
@pytest.mark.parametrize("how", ["version", "purge"])
@pytest.mark.parametrize("is_head_again", [False, True])
async def test_a_member_has_a_withdrawal_repeated_after_a_restore(
    devices: Devices, ana: Device, how: str, is_head_again: bool
) -> None:
    ben = await start_syncing(devices, "ben")
    await edit(ana, passwords=SECRET)
    await until_current(ana, ben)
    snapshot = devices.trackers.snapshot()
    await edit(ana, passwords=None)
    await until_current(ana, ben)
    if not is_head_again:
        snapshot = devices.trackers.snapshot()
    await (ana.rm(f"{SHARE}@2") if how == "version" else ana.purge(f"{SHARE}/passwords"))
    await edit(ana, plan="tuesday")
    await until_current(ana, ben)
    await ana.stop()
    await ben.stop()

    devices.trackers.restore(snapshot)
    await ben.start()
    cy = await devices.add("cy")
    await cy.sync.add(SHARE, directory_of(cy))
    await arrives(directory_of(cy) / "plan", "tuesday")
    if how == "version":
        await eventually(lambda: numbers(cy), lambda found: 2 not in found)
    else:
        await fails("withdrawn", cy.get(f"{SHARE}@2/passwords", cy.home.with_name("part")))


async def test_a_withdrawal_follows_a_share_that_is_lost_and_created_again(devices: Devices) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    snapshot = devices.trackers.snapshot()
    await ana.sync.add(SHARE, write(directory_of(ana), plan="monday", passwords=SECRET))
    await ben.sync.add(SHARE, directory_of(ben))
    await arrives(directory_of(ben) / "passwords", SECRET)
    await until_current(ana, ben)
    await ben.stop()
    await ana.purge(f"{SHARE}/passwords")
    await ana.stop()

    devices.trackers.restore(snapshot)
    await ben.start()
    await until(lambda: ben.files.shares("boats"))
    await ana.start()
    await until(lambda: "passwords" not in read(directory_of(ben)))
    first = (await numbers(ben))[0]
    await eventually(lambda: ben.file_paths(f"{SHARE}@{first}"), lambda paths: paths == ["plan"])


async def test_a_lost_merge_does_not_bring_back_a_skipped_version_that_nobody_could_read(
    devices: Devices, ana: Device
) -> None:
    ben, cat = await start_syncing(devices, "ben"), await start_syncing(devices, "cat")
    await ana.stop()
    await cat.stop()
    await edit(ben, passwords=SECRET, budget="ben's")
    await ben.stop()
    await ana.start()
    await cat.start()
    write(directory_of(ana), plan="tuesday")  # This version skips Ben's.
    await arrives(directory_of(cat) / "plan", "tuesday")
    await ana.stop()
    snapshot = devices.trackers.snapshot()
    await ben.start()
    await arrives(directory_of(cat) / "passwords", SECRET)
    await until_current(ben, cat)
    await cat.stop()
    await edit(ben, results="lost")
    await ben.stop()

    devices.trackers.restore(snapshot)
    await ana.start()
    assert (await ana.rm(f"{SHARE}@2")).unread_versions == [2]
    await ben.start()
    await arrives(directory_of(ana) / "results", "lost")
    await until_current(ana, ben)
    assert read(directory_of(ana)) == {"plan": b"tuesday", "budget": b"100", "results": b"lost"}


async def test_a_lost_rename_does_not_undo_a_members_withdrawal(devices: Devices, ana: Device) -> None:
    ben = await start_syncing(devices, "ben")
    await edit(ben, passwords=SECRET)
    await until_current(ana, ben)
    await ben.stop()
    snapshot = devices.trackers.snapshot()
    (directory_of(ana) / "passwords").rename(directory_of(ana) / "renamed")
    await edit(ana, results="lost")
    await ana.stop()
    devices.trackers.restore(snapshot)
    await ben.start()
    (directory_of(ben) / "passwords").unlink()
    await eventually(lambda: numbers(ben), lambda found: len(found) == 3)
    await ben.rm(f"{SHARE}@2")
    await ana.start()
    await until(lambda: "results" in read(directory_of(ben)))
    assert "renamed" not in await ben.file_paths(SHARE)
