"""A share's history: what an update costs, old and withdrawn versions, renames, and the trash."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from testkit.files import names, read, write
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import eventually, until

BIG = random.Random(1).randbytes(3 << 20)


async def until_available(device: Device, *expected: bool) -> None:
    """Wait until exactly these versions of `model` have a seeder."""
    await eventually(
        lambda: device.log("boats/model"),
        lambda versions: tuple(version.seeders > 0 for version in versions) == expected,
    )


async def test_local_content_is_not_downloaded_again(devices: Devices, tmp_path: Path) -> None:
    ana, ben, there = await devices.add("ana"), await devices.add("ben"), tmp_path / "there"
    await ana.share(model := write(tmp_path / "model", weights=BIG, config=b"1"))
    assert (await ben.get("boats/model", there)).received_bytes == len(BIG) + 1
    longer = BIG[:1_000_000] + bytes(32) + BIG[1_000_000:]
    changes: list[tuple[dict[str, bytes | None], int]] = [
        ({"config": b"22"}, 2),
        ({"weights": longer}, 512 << 10),
        ({"weights": None, "moved": longer}, 0),
    ]
    for change, most_bytes in changes:
        await ana.share(write(model, change), replace=True)
        assert (await ben.get("boats/model", there, replace=True)).received_bytes <= most_bytes
        assert read(there / "model") == read(model)
    await ana.share(model / "moved", name="another name")
    assert (await ben.get("boats/another name", there)).received_bytes == 0


@pytest.mark.usefixtures("large_shares")
async def test_an_old_version_is_served_from_another_devices_trash(devices: Devices, tmp_path: Path) -> None:
    ana, ben, cho = [await devices.add(user) for user in ("ana", "ben", "cho")]
    model = write(tmp_path / "model", weights=BIG, notes=b"good")
    first = read(model)
    await ana.share(model)
    await ben.get("boats/model", tmp_path / "bens")
    await ana.share(
        write(model, weights=b"bad", notes=None, new=b"new"), replace=True, allow_mass_deletion=True
    )
    await ben.get("boats/model", tmp_path / "bens", replace=True)
    await ben.stop()
    await until_available(ana, False, True)
    await fails("conflict", ana.restore("boats/model@1"))

    await ben.start()
    await until_available(ana, True, True)
    assert (await cho.get("boats/model@1", tmp_path / "chos")).version == 1
    assert read(tmp_path / "chos/model") == first
    found = [(difference.path, difference.change) for difference in await cho.diff("boats/model@1")]
    assert found == [("new", "added"), ("notes", "removed"), ("weights", "changed")]
    assert (await ana.restore("boats/model@1", message="back")).version == 3
    await ana.get("boats/model", tmp_path, replace=True)
    assert read(model) == first

    await cho.stop()
    assert len(await ana.trash.empty()) == 2
    await ben.trash.empty()
    await ben.get("boats/model", tmp_path / "bens", replace=True)
    await ben.trash.empty()
    await until_available(ana, True, False, True)


@pytest.mark.parametrize("is_offline", [False, True])
@pytest.mark.ci_cases("True")
async def test_a_withdrawn_version_is_neither_served_nor_reused(
    devices: Devices, tmp_path: Path, is_offline: bool
) -> None:
    ana, ben, mal = [await devices.add(user) for user in ("ana", "ben", "mal")]
    model = write(tmp_path / "model", readme=b"one")
    changes: list[dict[str, bytes | None]] = [
        {},
        {"secret": b"the password"},
        {"secret": None, "readme": b"two"},
    ]
    for change in changes:
        await ana.share(write(model, change), replace=True)
        await ben.get("boats/model", tmp_path / "bens", replace=True)
    withdrawn = (await ana.log("boats/model"))[1]
    if is_offline:
        await ben.stop()
    await ana.rm("boats/model@2")
    if is_offline:
        await ben.start()
    await devices.until_not_served(ben, withdrawn.manifest_id)
    await until_available(ana, True, True)  # Version 1 has the same readme as the withdrawn one.

    await mal.share(write(tmp_path / "bait", guess=b"the password"))
    assert (await ben.get("boats/bait", tmp_path / "bens")).received_bytes == len(b"the password")


async def test_a_copy_of_a_withdrawn_version_is_still_updated_cheaply(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    first = await ana.share(model := write(tmp_path / "model", weights=BIG, table=BIG[::-1]))
    await ben.get("boats/model", tmp_path / "bens")
    await ana.share(write(model, weights=BIG + b"more"), replace=True)
    await ana.rm("boats/model@1")
    await devices.until_not_served(ben, first.manifest_id)
    assert (await ben.get("boats/model", tmp_path / "bens", replace=True)).received_bytes < 512 << 10


async def test_local_changes_in_the_trash_are_not_served_and_can_be_restored(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, there = await devices.add("ana"), await devices.add("ben"), tmp_path / "there"
    await ana.share(write(tmp_path / "model", notes=b"ana's"))
    await ben.get("boats/model", there)
    write(there / "model", notes=b"ben's diary")
    assert (await ben.get("boats/model", there, replace=True)).trashed_changes == [str(there / "model/notes")]
    await ana.share(write(tmp_path / "bait", guess=b"ben's diary"))
    assert (await ben.get("boats/bait", there)).received_bytes == len(b"ben's diary")

    (trashed,) = await ben.trash.list(there / "model")
    assert trashed.reason == "changed"
    await fails("target-exists", ben.trash.restore(trashed.id))
    await ben.trash.restore(trashed.id, tmp_path / "restored")
    assert read(tmp_path / "restored") == {"notes": b"ben's diary"}
    assert await ben.trash.list() == []


@pytest.mark.parametrize("is_offline", [False, True])
async def test_a_synced_copy_is_renamed_without_a_download(
    devices: Devices, tmp_path: Path, is_offline: bool
) -> None:
    ana, ben, crew = await devices.add("ana"), await devices.add("ben"), tmp_path / "crew"
    await ana.share(model := write(tmp_path / "model", weights=BIG))
    await ben.sync.add("boats", crew, mode="receive-only")
    await until((crew / "model/weights").exists)
    inode = (crew / "model/weights").stat().st_ino
    if is_offline:
        await ben.stop()
    await ana.mv("boats/model", "final")
    if is_offline:
        await ben.start()
    await until(lambda: names(crew) == {"final"})
    assert (await ana.share(write(model, more=b"more"), replace=True)).name == "final"
    await until((crew / "final/more").exists)
    assert (crew / "final/weights").stat().st_ino == inode

    await ana.mv("boats/final", ".git")
    await ben.until_skipped(".git", "rename-blocked")
    assert names(crew) == {"final"}


async def test_one_file_of_a_directory_is_updated_and_the_rest_is_reported(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, there = await devices.add("ana"), await devices.add("ben"), tmp_path / "there"
    await ana.share(data := write(tmp_path / "data", labels=b"1", images=b"1"))
    for name in ("labels", "images"):
        await ben.get("boats/data", there, include=[name])
    await ana.share(write(data, labels=b"2", images=b"2"), replace=True)
    error = await fails("target-exists", ben.get("boats/data", there, include=["labels"]))
    assert "labels" in error.message
    assert names(there) == {"data"}
    assert (await ben.get("boats/data", there, include=["labels"], replace=True)).outdated_files == 1
    assert read(there / "data") == {"labels": b"2", "images": b"1"}
    await ben.until_transfers(lambda rows: rows[0].has_new_version)


async def test_a_tree_arrives_with_its_times_links_and_names(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    tree = write(tmp_path / "tree", {"xt_MARK.h": b"1", "xt_mark.h": b"2", "aux.h": b"3"})
    os.utime(tree / "aux.h", ns=(1, 1_500_000_000_123_456_789))
    (write(tree / "snapshot") / "link").symlink_to("../aux.h")
    await ana.share(tree)
    await ben.get("boats/tree", tmp_path / "there")
    assert names(tmp_path / "there/tree") == names(tree)
    assert (tmp_path / "there/tree/snapshot/link").readlink() == Path("../aux.h")
    assert (tmp_path / "there/tree/aux.h").stat().st_mtime_ns == 1_500_000_000_123_456_789
    # Ana chose this link, so Ben must not publish what it points to.
    await fails("not-shareable", ben.share(tmp_path / "there/tree/snapshot", dereference=True))
    await ana.share(tree / "snapshot", dereference=True)


async def test_one_directory_is_shared_with_two_groups_in_two_versions(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await devices.trackers.group("clients", devices.owner_login)
    await ana.share(shoot := write(tmp_path / "shoot", one=b"1"), "boats")
    await ana.share(write(shoot, two=b"2"), "clients")
    await ana.restart()
    await ben.get("boats/shoot", tmp_path / "there")
    assert names(tmp_path / "there/shoot") == {"one"}


async def test_content_that_cannot_be_compared_is_not_called_different(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ben.share(write(tmp_path / "model", notes=b"same"))
    await ben.unshare("boats/model", force=True)
    os.utime(write(tmp_path / "stick", notes=b"same") / "notes", (1, 1))
    error = await fails("conflict", ana.share(tmp_path / "stick", name="model"))
    assert "cannot be compared" in error.message


async def test_a_pinned_version_is_not_called_outdated(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "model", notes=b"first"))
    await ben.get("boats/model@1", tmp_path / "pinned")
    await ben.get("boats/model", tmp_path / "plain")
    await ana.share(write(tmp_path / "model", notes=b"second"), replace=True)
    await ben.until_transfers(lambda rows: [row.has_new_version for row in rows] == [False, True])


async def test_the_source_of_an_old_version_is_not_offered_its_successor_from_another_folder(
    devices: Devices, tmp_path: Path
) -> None:
    """The advice would be to overwrite a folder that the user has moved on from, such as a cache's snapshot."""
    ana = await devices.add("ana")
    await ana.share(write(tmp_path / "snapshot", weights=b"first"), name="model")
    await ana.share(write(tmp_path / "tuned", weights=b"second"), name="model", replace=True)
    assert [row.has_new_version for row in await ana.transfers.list()] == [False, False]
