"""Downloads of a share with several versions reuse pieces, and switch away from a superseded version."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from testkit.files import names, read, write
from testkit.peers.devices import Devices, fails, fast
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import Progress, State


async def test_no_other_file_reuses_a_version_that_was_removed(devices: Devices, tmp_path: Path) -> None:
    """Otherwise a member who knows only its hashes could make this peer serve it again."""
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.parent.mkdir()
    source.write_bytes(os.urandom(3_000_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    first = await ada.share(source)
    await ben.get("boats/boat", there)
    with source.open("r+b") as file:
        file.write(b"changed")
    await ben.stop()
    await ada.share(source, replace=True)
    await ada.rm("boats/boat@1")
    await ben.start()
    await devices.until_not_served(ben, first.manifest_id)
    await ada.share(source, name="bait")
    assert (await ben.get("boats/bait", there)).received_bytes == 3_000_000


async def test_only_corrupt_pieces_of_a_complete_file_are_fetched_again(
    devices: Devices, tmp_path: Path
) -> None:
    """The size and time of the file are unchanged, but its bytes are not."""
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.parent.mkdir()
    source.write_bytes(os.urandom(3_000_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    await ben.get("boats/boat", there)
    looks = (there / "boat").stat()
    with (there / "boat").open("r+b") as file:
        file.write(b"rotten")
    os.utime(there / "boat", ns=(looks.st_atime_ns, looks.st_mtime_ns))
    await fails("integrity", ben.verify("boats/boat"))
    assert [row.state for row in await ben.transfers.list()] == [State.CHANGED]
    await ben.restart()
    with pytest.raises(TrimaranError) as rejected:
        await ben.get("boats/boat", there)
    assert "--replace" in rejected.value.hint
    assert [row.state for row in await ben.transfers.list()] == [State.CHANGED]
    assert (await ben.get("boats/boat", there, replace=True)).received_bytes <= 256 << 10
    assert (there / "boat").read_bytes() == source.read_bytes()
    assert (await ben.verify("boats/boat")).state is State.COMPLETE


@pytest.mark.parametrize("restarted", [False, True])
async def test_pieces_are_reused_from_an_unfinished_download_of_the_previous_version(
    devices: Devices, tmp_path: Path, *, restarted: bool
) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.parent.mkdir()
    source.write_bytes(os.urandom(6_000_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    getting = asyncio.create_task(ben.get("boats/boat", there, down_bytes_per_second=4_000_000))
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes > 3_000_000)
    await ben.transfers.pause("boats/boat")
    with pytest.raises(TrimaranError):
        await getting
    with source.open("r+b") as file:
        file.write(b"changed")
    await ada.share(source, replace=True)
    if restarted:
        await ben.restart()
    report = await ben.get("boats/boat", there)
    assert report.received_bytes < 3_300_000
    assert (there / "boat").read_bytes() == source.read_bytes()
    assert names(there) == {"boat"}  # The staging folder of the old version is deleted.
    assert [row.manifest_id for row in await ben.transfers.list()] == [report.manifest_id]


@pytest.mark.usefixtures("large_shares", "nothing_is_gone")
async def test_get_switches_version_if_no_peer_has_the_superseded_one(
    devices: Devices, tmp_path: Path
) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.parent.mkdir()
    source.write_bytes(os.urandom(6_000_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    getting = asyncio.create_task(ben.get("boats/boat", there, down_bytes_per_second=2_000_000))
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes)
    source.write_bytes(os.urandom(1000))
    await ada.share(source, replace=True)
    assert (await asyncio.wait_for(getting, 20)).version == 2
    assert (there / "boat").read_bytes() == source.read_bytes()
    assert names(there) == {"boat"}


@pytest.mark.usefixtures("large_shares")
@pytest.mark.parametrize("name", ["boat", "boat/weights"])
async def test_get_switches_version_if_the_superseded_one_is_gone(
    devices: Devices, tmp_path: Path, name: str
) -> None:
    source, there = tmp_path / "source", tmp_path / "there"
    write(source, {name: os.urandom(6_000_000), f"{name}.txt": "notes"})
    ada, ben = await devices.add("ada"), await devices.add("ben", timings=fast(superseded_seconds=3600))
    await ada.share(source / "boat")
    getting = asyncio.create_task(ben.get("boats/boat", there, down_bytes_per_second=1_000_000))
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes)
    await ada.share(write(tmp_path / "next", {name: "new"}) / "boat", replace=True, force=True)
    shutil.rmtree(source)
    assert (await asyncio.wait_for(getting, 30)).version == 2
    assert read(there) == {name: b"new"}


@pytest.mark.usefixtures("large_shares", "nothing_is_gone")
async def test_get_fetches_the_new_version_if_the_file_is_replaced_before_its_manifest_arrives(
    devices: Devices, tmp_path: Path
) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.parent.mkdir()
    source.write_bytes(b"old")
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    await ada.stop()
    waits: list[Progress] = []
    getting = asyncio.create_task(ben.get("boats/boat", there, on_progress=waits.append))
    await until(lambda: waits)
    source.write_bytes(b"changed")
    await ada.start()
    await ada.share(source, replace=True)
    assert (await asyncio.wait_for(getting, 20)).size_bytes == 7
    assert (there / "boat").read_bytes() == b"changed"


@pytest.mark.usefixtures("large_shares", "nothing_is_gone")
async def test_downloads_of_a_replaced_version_do_not_wait_for_each_other(
    devices: Devices, tmp_path: Path
) -> None:
    """The two downloads are connected, but neither has the pieces that the other one misses."""
    source = tmp_path / "source/boat"
    source.parent.mkdir()
    source.write_bytes(os.urandom(6_000_000))
    ada = await devices.add("ada")
    await ada.share(source)
    getting = []
    for name in ("ben", "cleo"):
        device = await devices.add(name)
        getting.append(
            asyncio.create_task(
                device.get("boats/boat", tmp_path / f"{name}s", down_bytes_per_second=1_000_000)
            )
        )
        await device.until_transfers(lambda rows: rows and rows[0].done_bytes)
    source.write_bytes(os.urandom(1000))
    await ada.share(source, replace=True)
    assert [report.version for report in await asyncio.wait_for(asyncio.gather(*getting), 20)] == [2, 2]
