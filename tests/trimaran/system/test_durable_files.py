"""What durable writes flush, also on systems such as macOS where `fsync` leaves data in the drive's cache."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path

import pytest

from trimaran.system.durable_files import sync_all, sync_data, write_durably


@pytest.mark.parametrize("sync", [sync_data, sync_all])
def test_full_fsync_raises_on_failure_and_falls_back_if_unsupported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sync: object
) -> None:
    assert callable(sync)
    write_durably(tmp_path / "file", b"x")
    answer = errno.ENOTSUP
    plain: list[int] = []

    def full_sync(descriptor: int, command: int) -> None:
        raise OSError(answer, os.strerror(answer))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", plain.append)
    monkeypatch.setattr(os, "fdatasync", plain.append)
    with (tmp_path / "file").open("rb") as file:
        sync(file.fileno())
        assert plain == [file.fileno()]
        answer = errno.EIO
        with pytest.raises(OSError):
            sync(file.fileno())
    assert len(plain) == 1


def test_new_parent_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced_inodes: set[int] = set()
    monkeypatch.delattr(fcntl, "F_FULLFSYNC", raising=False)
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced_inodes.add(os.fstat(descriptor).st_ino))
    file = tmp_path / "new" / "newer" / "key"
    write_durably(file, b"x")
    assert synced_inodes == {path.stat().st_ino for path in (file, *file.parents[:3])}
