"""Tests of trash retention: entries stay for 30 days, and only published files are evicted early."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from peer.download.space import DiskSpace
from peer.home.records import GroupKey
from peer.storage.plan import Policy
from peer.storage.rows import TrashReason
from peer.storage.trash import TRASH_RETENTION_SECONDS, location
from testkit.files import disk_space
from testkit.peers.manifests import read_content, write_content
from testkit.peers.receiver import CREW, Receiver
from trimaran.errors import NoSpaceError


def evict_one(ben: Receiver) -> bool:
    """Ask for a little space on the disk, and return whether the trash gave it up."""
    return not ben.history.make_room(ben.trash.rows(), 1, frees_home=True)


def get_versions(ben: Receiver, *versions: bytes) -> None:
    for data in versions:
        ben.now += 1
        ben.get({"file": data})


@pytest.mark.parametrize(
    ("here", "trackers", "stays"), [(-9, -9, True), (9, -9, True), (-9, 9, True), (9, 9, False)]
)
def test_entry_expires_only_when_both_clocks_agree(
    ben: Receiver, monkeypatch: pytest.MonkeyPatch, here: int, trackers: int, stays: bool
) -> None:
    get_versions(ben, b"old", b"new")
    (row,) = ben.trash.rows()
    monkeypatch.setattr(time, "time", lambda: ben.now + TRASH_RETENTION_SECONDS + here)
    ben.trash.delete_expired(ben.now + TRASH_RETENTION_SECONDS + trackers)
    assert (location(row).exists(), ben.deleted) == (stays, [] if stays else [row])
    assert ben.content() == {"file": b"new"}


def test_write_to_a_trashed_open_file_restarts_its_retention(ben: Receiver) -> None:
    get_versions(ben, b"old")
    with (ben.target / "file").open("ab") as file:
        get_versions(ben, b"new")
        file.write(b" and mine")
    ben.trash.delete_expired(time.time())
    assert not evict_one(ben)
    assert ben.trashed() == [b"old and mine"]


def test_eviction_order_is_intermediate_then_oldest_then_newest(ben: Receiver) -> None:
    get_versions(ben, b"1", b"2", b"3", b"4", b"5")
    for left in ([b"1", b"3", b"4"], [b"1", b"4"], [b"4"], []):
        assert evict_one(ben)
        assert ben.trashed() == left


def test_the_users_own_work_is_never_evicted(ben: Receiver) -> None:
    before = {name: name.encode() for name in ("dropped", "edited", "emptied", "shared", "deleted", "plain")}
    ben.get(before)
    shared_here = replace(ben.store.index.rows(ben.copy)["boat/shared"], is_published=True)
    ben.store.index.apply_row_changes(ben.copy, {"boat/shared": shared_here})
    write_content(ben.target, {"edited": b"my edit"})
    ben.get(
        {name: b"new " + data for name, data in before.items() if name != "dropped"} | {"emptied": b""},
        Policy.REPLACE,
    )
    (ben.target / "deleted").unlink()
    while evict_one(ben):
        pass
    assert set(ben.trashed()) == {b"my edit", b"shared"}


def test_edit_with_unchanged_size_and_mtime_is_detected_before_eviction(ben: Receiver) -> None:
    get_versions(ben, b"old")
    # Without a recorded ctime, as in a mirror, the update cannot see the edit.
    row = replace(ben.store.index.rows(ben.copy)["boat/file"], ctime_ns=0)
    ben.store.index.apply_row_changes(ben.copy, {"boat/file": row})
    (ben.target / "file").write_bytes(b"own")
    os.utime(ben.target / "file", ns=(10**18, 10**18))
    get_versions(ben, b"new")
    assert not evict_one(ben)
    assert (ben.trashed(), ben.trash.rows()[0].reason) == ([b"own"], TrashReason.CHANGED)


def test_a_download_evicts_from_every_trash_of_its_group_on_the_same_disk(
    ben: Receiver, tmp_path: Path
) -> None:
    get_versions(ben, b"old", b"new")
    space = DiskSpace(ben.store, ben.trash, ben.history)
    (other_folder := tmp_path / "other").mkdir()
    with disk_space(total_bytes=1000, free_bytes=0):
        with pytest.raises(NoSpaceError):
            space.require(GroupKey("rivals", 2), other_folder, 1, is_automatic=True)
        assert ben.trashed() == [b"old"]
        space.require(CREW, other_folder, 1, is_automatic=True)
    assert ben.trashed() == []


def test_restore_never_overwrites(ben: Receiver) -> None:
    get_versions(ben, b"old", b"new")
    (row,) = ben.trash.rows()
    with pytest.raises(FileExistsError):
        ben.trash.restore(row, ben.target, "file")
    ben.trash.restore(row, ben.target, "back/file")
    assert (ben.content(), ben.trash.rows()) == ({"file": b"new", "back/file": b"old"}, [])


def test_manual_deletion_removes_a_row_but_an_unmounted_disk_does_not(ben: Receiver, tmp_path: Path) -> None:
    get_versions(ben, b"1", b"2", b"3")
    location(ben.trash.rows()[0]).unlink()
    assert ben.trashed() == [b"2"]
    ben.copy.parent.rename(tmp_path / "away")
    ben.trash.delete_expired(time.time())
    (tmp_path / "away").rename(ben.copy.parent)
    assert ben.trashed() == [b"2"]


def test_deleting_a_link_keeps_its_target(ben: Receiver, tmp_path: Path) -> None:
    outside = write_content(tmp_path / "outside", {"file": b"mine"})
    write_content(ben.target, {"file": str(outside)})
    ben.get({"file": b"theirs"}, Policy.REPLACE)
    ben.trash.delete(ben.trash.rows())
    assert (ben.trash.rows(), read_content(outside)) == ([], {"file": b"mine"})


def test_a_file_with_the_longest_name_fits_into_the_trash(ben: Receiver) -> None:
    for data in (b"old", b"new"):
        ben.get({"ü" * 125 + ".jpeg": data})
    assert ben.trashed() == [b"old"]
    assert ben.trash.rows()[0].stored.endswith("ü.jpeg")
