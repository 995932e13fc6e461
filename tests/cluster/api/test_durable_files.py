"""F_FULLFSYNC, for systems such as macOS where `fsync` does not flush the drive's cache."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path

import pytest

from cluster.api.durable_files import sync_all, sync_data, write_durably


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
