"""Old versions in a followed folder: only expired ones that nobody has touched are deleted."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from peer.follow.old_versions import OldVersion, delete_expired, describe


@pytest.mark.parametrize("is_folder", [False, True])
def test_an_old_version_that_the_user_changed_stays(tmp_path: Path, is_folder: bool) -> None:
    versions: list[OldVersion] = []
    for date in ("1", "2", "3", "4"):
        path = tmp_path / date
        if is_folder:
            path.mkdir()
        (path / "inner" if is_folder else path).write_text(date)
        versions.append(describe(path, is_just_moved=True))
    if is_folder:
        (tmp_path / "2" / "added").write_text("mine")
    else:
        (tmp_path / "2").write_text("mine")
    for days, expired in ((0, 0), (29, 0), (2, 2)):
        for version in versions:
            version.replaced_at -= days * 86_400
        assert len(delete_expired(versions, 1, time.time())) == expired
    assert sorted(path.name for path in tmp_path.iterdir()) == ["2", "4"]
