"""Two-way sync with real daemons, around paths that a device does not publish and writes that fail."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from peer.storage.index import Index
from peer.sync.scan import differences
from testkit.files import arrives, write
from testkit.peers.devices import Devices
from testkit.waiting import until


async def sync_both(devices: Devices, directory: Path, *bens_exclusions: str) -> tuple[Path, Path]:
    """Return the synced folders of Ana and Ben, once Ben has Ana's files."""
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = directory / "anas/project", directory / "bens/project"
    write(anas, {"notes.txt": "first", "media/film.iso": "film"})
    await ana.sync.add("boats/project", anas)
    await ben.sync.add("boats/project", bens, exclude=bens_exclusions)
    await arrives(bens / "notes.txt", "first")
    return anas, bens


async def test_an_ignored_file_does_not_bring_a_deleted_directory_back(
    devices: Devices, tmp_path: Path
) -> None:
    anas, bens = await sync_both(devices, tmp_path)
    write(bens, {"media/.DS_Store": "icons"})
    (anas / "media").rename(anas / "films")
    await arrives(bens / "films/film.iso", "film")

    async def is_deleted() -> bool:
        return not (bens / "media/film.iso").exists()

    await until(is_deleted, what="the deletion has arrived")
    write(bens, {"notes.txt": "second"})
    await arrives(anas / "notes.txt", "second")
    assert not (anas / "media").exists()


async def test_a_file_in_place_of_a_directory_with_excluded_entries_becomes_a_conflict_copy(
    devices: Devices, tmp_path: Path
) -> None:
    anas, bens = await sync_both(devices, tmp_path, "*.iso")
    shutil.rmtree(bens / "media")
    write(bens, {"media": "a file"})

    async def has_conflict_copy() -> bool:
        return [path.read_text() for path in anas.glob("media.conflict-*")] == ["a file"]

    await until(has_conflict_copy, what="Ben's file is published")
    assert (anas / "media/film.iso").read_text() == "film"


async def test_a_publish_that_could_not_be_recorded_is_confirmed_later(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    anas, bens = await sync_both(devices, tmp_path)
    change = Index.apply_row_changes

    def fail_once(index: Index, copy: Any, *arguments: Any, **options: Any) -> None:
        if copy.path != str(anas):
            return change(index, copy, *arguments, **options)
        monkeypatch.setattr(Index, "apply_row_changes", change)
        write(anas, {"notes.txt": "third"})
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(Index, "apply_row_changes", fail_once)
    write(anas, {"notes.txt": "second"})
    await arrives(bens / "notes.txt", "third")
    assert not list(anas.glob("*.conflict-*"))


async def test_a_disk_without_modes_does_not_publish_its_executable_bit(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    anas, bens = await sync_both(devices, tmp_path)
    monkeypatch.setattr(differences, "stores_executable_bit", lambda folder: folder != bens)
    for path in (bens / "notes.txt", bens / "media/film.iso"):
        path.chmod(0o755)  # On exFAT, every file has this mode.
    write(bens, {"notes.txt": "second"})
    await arrives(anas / "notes.txt", "second")
    assert not any(os.access(anas / name, os.X_OK) for name in ("notes.txt", "media/film.iso"))
