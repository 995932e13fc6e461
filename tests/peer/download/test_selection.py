"""Selective downloads of a shared folder, and completing a partial folder."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from testkit.files import names, paths_below
from testkit.peers.devices import Devices, fails, fast
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import State

PIECE = 256 << 10


def make_photos(root: Path) -> Path:
    """Create two days of photos that are not aligned to pieces, an empty file and an empty folder."""
    for day in ("day1", "day2"):
        (root / day).mkdir(parents=True)
        for number in range(6):
            (root / day / f"img{number}.jpg").write_bytes(os.urandom(300_000))
    (root / "day1/notes [1].txt").write_bytes(b"")
    (root / "hollow").mkdir()
    return root


def same(one: Path, other: Path) -> bool:
    def files(root: Path) -> dict[str, bytes | None]:
        return {
            str(path.relative_to(root)): path.read_bytes() if path.is_file() else None
            for path in paths_below(root)
        }

    return files(one) == files(other)


async def test_one_file_of_a_folder_costs_only_its_pieces_and_the_folder_can_be_completed(
    devices: Devices, tmp_path: Path
) -> None:
    photos, there = make_photos(tmp_path / "photos"), tmp_path / "there"
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(photos)
    listing = await ben.files.browse("boats/photos", recursive=True)
    assert sum(entry.kind == "file" for entry in listing.entries) == 13
    report = await ben.get("boats/photos", there, include=("/day1/img3.jpg",))
    assert report.path == str(there / "photos/day1/img3.jpg")
    assert report.received_bytes <= 3 * PIECE
    assert names(there) == {"photos"}
    assert names(there / "photos") == {"day1"}
    assert (there / "photos/day1/img3.jpg").read_bytes() == (photos / "day1/img3.jpg").read_bytes()
    assert (await ben.get("boats/photos", there, include=("/day1/img3.jpg",))).size_bytes == 300_000
    before = (there / "photos/day1/img3.jpg").stat().st_ino
    await ben.get("boats/photos", there, include=("day1/*",))
    assert len(names(there / "photos/day1")) == 7
    await ben.get("boats/photos", there)
    assert same(photos, there / "photos")
    assert (there / "photos/day1/img3.jpg").stat().st_ino == before
    assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE]
    assert names(there) == {"photos"}


async def test_files_copied_by_hand_are_reused_and_other_files_are_left_alone(
    devices: Devices, tmp_path: Path
) -> None:
    photos, there = make_photos(tmp_path / "photos"), tmp_path / "there"
    shutil.copytree(photos, there / "photos")
    (there / "photos/day2/img5.jpg").unlink()
    (there / "photos/.DS_Store").write_bytes(b"a Mac looked at the folder")
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(photos)
    changed = there / "photos/day1/img0.jpg"
    right = changed.read_bytes()
    changed.write_bytes(b"mine" + right[4:])
    rejected = await fails("target-exists", ben.get("boats/photos", there))
    assert rejected.exit_code is Exit.CONFLICT and "day1/img0.jpg" in rejected.message
    assert changed.read_bytes()[:4] == b"mine"
    changed.write_bytes(right)
    await ben.get("boats/photos", there)
    (there / "photos/.DS_Store").unlink()
    assert same(photos, there / "photos")
    assert names(there) == {"photos"}


async def test_an_interrupted_selection_continues(devices: Devices, tmp_path: Path) -> None:
    photos, there = make_photos(tmp_path / "photos"), tmp_path / "there"
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(photos)
    getting = asyncio.create_task(
        ben.get("boats/photos", there, include=("day1/",), down_bytes_per_second=400_000)
    )
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes > PIECE)
    getting.cancel()
    await asyncio.gather(getting, return_exceptions=True)
    assert not (there / "photos").exists()
    report = await ben.get("boats/photos", there, include=("day1/",))
    assert report.received_bytes < 1_800_000
    assert same(photos / "day1", there / "photos/day1")


async def test_a_path_that_is_not_in_the_folder_is_not_found(devices: Devices, tmp_path: Path) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(make_photos(tmp_path / "photos"))
    with pytest.raises(TrimaranError) as missing:
        await ben.get("boats/photos", tmp_path / "there", include=("/day9/",))
    assert missing.value.exit_code is Exit.NOT_FOUND
    assert "trimaran ls boats/photos" in missing.value.hint
    assert not (tmp_path / "there").exists()


async def test_a_download_is_not_delayed_by_the_previous_peer_lookup(
    devices: Devices, tmp_path: Path
) -> None:
    ada, ben = await devices.add("ada"), await devices.add("ben", timings=fast(peer_lookup_seconds=600))
    await ada.share(make_photos(tmp_path / "photos"))
    async with asyncio.timeout(20):
        for number in range(3):
            await ben.get("boats/photos", tmp_path / f"there{number}", include=(f"/day1/img{number}.jpg",))
