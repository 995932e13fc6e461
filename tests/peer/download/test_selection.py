"""Downloads of some files of a shared folder, and of the files that a folder lacks."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from testkit.peers.sessions import Peers, get, names, share
from testkit.waiting import until
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import State

PIECE = 256 << 10


def make_photos(root: Path) -> Path:
    """Make two days of photos that do not end at the borders of pieces, an empty file and an empty folder."""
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
            for path in root.rglob("*")
        }

    return files(one) == files(other)


async def test_one_file_of_a_folder_costs_only_its_pieces_and_the_folder_can_be_completed(
    peers: Peers, tmp_path: Path
) -> None:
    photos, there = make_photos(tmp_path / "photos"), tmp_path / "there"
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, photos)
    assert len(await ben.paths_of_files("boats", "photos")) == 13
    report = await get(ben, "photos", there, only=("/day1/img3.jpg",))
    assert report.path == str(there / "photos/day1/img3.jpg")
    assert report.received_bytes <= 3 * PIECE
    assert names(there) == {"photos"}
    assert names(there / "photos") == {"day1"}
    assert (there / "photos/day1/img3.jpg").read_bytes() == (photos / "day1/img3.jpg").read_bytes()
    assert (await get(ben, "photos", there, only=("/day1/img3.jpg",))).size_bytes == 300_000
    before = (there / "photos/day1/img3.jpg").stat().st_ino
    await get(ben, "photos", there, only=("day1/*",))
    assert len(names(there / "photos/day1")) == 7
    await get(ben, "photos", there)
    assert same(photos, there / "photos")
    assert (there / "photos/day1/img3.jpg").stat().st_ino == before
    assert [row.state for row in await ben.ps()] == [State.COMPLETE]
    assert names(there) == {"photos"}


async def test_files_from_a_stick_are_used_and_other_files_are_left_alone(
    peers: Peers, tmp_path: Path
) -> None:
    photos, there = make_photos(tmp_path / "photos"), tmp_path / "there"
    shutil.copytree(photos, there / "photos")
    (there / "photos/day2/img5.jpg").unlink()
    (there / "photos/.DS_Store").write_bytes(b"a Mac looked at the folder")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, photos)
    changed = there / "photos/day1/img0.jpg"
    right = changed.read_bytes()
    changed.write_bytes(b"mine" + right[4:])
    with pytest.raises(TrimaranError, match=r"exists and has other content \(day1/img0\.jpg") as refused:
        await get(ben, "photos", there)
    assert refused.value.exit_code is Exit.CONFLICT
    assert changed.read_bytes()[:4] == b"mine"
    changed.write_bytes(right)
    await get(ben, "photos", there)
    (there / "photos/.DS_Store").unlink()
    assert same(photos, there / "photos")
    assert names(there) == {"photos"}


async def test_an_interrupted_selection_continues(peers: Peers, tmp_path: Path) -> None:
    photos, there = make_photos(tmp_path / "photos"), tmp_path / "there"
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, photos)
    getting = asyncio.create_task(get(ben, "photos", there, only=("day1/",), down=400_000))
    await until(lambda: ben.engine is not None and any(swarm.have_count > 1 for swarm in ben.engine.swarms))
    getting.cancel()
    await asyncio.gather(getting, return_exceptions=True)
    assert not (there / "photos").exists()
    report = await get(ben, "photos", there, only=("day1/",))
    assert report.received_bytes < 1_800_000
    assert same(photos / "day1", there / "photos/day1")


async def test_a_path_that_is_not_in_the_folder_is_not_found(peers: Peers, tmp_path: Path) -> None:
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, make_photos(tmp_path / "photos"))
    with pytest.raises(TrimaranError) as missing:
        await get(ben, "photos", tmp_path / "there", only=("/day9/",))
    assert missing.value.exit_code is Exit.NOT_FOUND
    assert "trimaran ls boats/photos" in missing.value.hint
    assert not (tmp_path / "there").exists()


async def test_a_download_does_not_wait_because_the_one_before_has_just_asked_for_peers(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.download.peer_discovery.FIND_SECONDS_MIN", 600)
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, make_photos(tmp_path / "photos"))
    async with asyncio.timeout(20):
        for number in range(3):
            await get(ben, "photos", tmp_path / f"there{number}", only=(f"/day1/img{number}.jpg",))
