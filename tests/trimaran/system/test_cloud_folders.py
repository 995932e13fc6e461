"""On macOS, a folder that a cloud service manages cannot be synced."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from trimaran.system.file_systems import sync_problem
from trimaran.system.posix._libc import libc


@pytest.mark.parametrize(
    ("folder", "is_rejected"),
    [
        ("Library/Mobile Documents/com~apple~CloudDocs/new", True),
        ("Documents", True),
        ("Documents/work/new", True),
        ("link/new", True),
        ("Desktop/new", False),
    ],
)
def test_a_cloud_folder_is_recognized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str, is_rejected: bool
) -> None:
    """Only Documents is in iCloud here. macOS marks the top directory, and nothing below it."""

    def getxattr(path: bytes, name: bytes, *_: object) -> int:
        is_marked = (path, name) == (bytes(tmp_path / "Documents"), b"com.apple.file-provider-domain-id")
        return 80 if is_marked else -1

    (tmp_path / "Documents/work").mkdir(parents=True)
    (tmp_path / "link").symlink_to("Documents/work")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert sync_problem(tmp_path / folder) is None
    monkeypatch.setattr(libc, "getxattr", getxattr)
    monkeypatch.setattr(sys, "platform", "darwin")
    assert (sync_problem(tmp_path / folder) is not None) == is_rejected
