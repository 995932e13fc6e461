"""Homes and a tracker of the last build with format 1 are upgraded, and lose no file and no share."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from testkit import earlier_build
from testkit.people import ROOT, Person
from testkit.ports import free_base_port
from testkit.processes import wait_until

pytestmark = pytest.mark.slow


def test_shares_are_converted_and_followers_fetch_nothing(tmp_path: Path) -> None:
    earlier = earlier_build.unpack(tmp_path / "earlier", 2) or pytest.skip(earlier_build.MISSING)
    ana, ben = (Person(tmp_path / name, earlier["PYTHONPATH"]) for name in ("ana", "ben"))
    model, crew, weights = tmp_path / "model", tmp_path / "crew", os.urandom(1 << 20)
    model.mkdir()
    for name, content in (("weights", weights), ("readme", b"one"), ("private", b"mine")):
        (model / name).write_bytes(content)
    try:
        ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
        ana.answer("share", str(model), "-g", "crew", "--watch", "--exclude", "private")
        ben.answer("join", ana.answer("invite", "crew")["link"], "--name", "ben")
        ben.answer("follow", "crew", str(crew), "--keep", "2")
        wait_until(lambda: ben.answer("follow")[0]["here"] == 1, 60, "the folder has arrived")
        inode = (crew / "model/weights").stat().st_ino
        with (ben.home / "config.toml").open("a") as settings:
            settings.write('\nalgorithm = "blake3"\nkeep = 2\n')

        ana.answer("stop")
        ana.python_path = str(ROOT)
        ana.answer("start")
        wait_until(lambda: ana.answer("files", "crew")[0]["format"] == 2, 120, "the share is converted")
        assert "upgrade" in ben.run("get", "crew/model", "-o", "again").stderr.lower()

        ben.answer("stop")
        ben.python_path = str(ROOT)
        ben.answer("start")
        wait_until(lambda: ana.answer("files", "crew")[0]["seeders"] == 2, 120, "ben offers it")
        assert [row["uploaded_bytes"] for row in ana.answer("ps")] == [0]

        (model / "readme").write_bytes(b"two")
        wait_until(lambda: (crew / "model/readme").read_bytes() == b"two", 120, "the watch goes on")
        assert sorted(os.listdir(crew / "model")) == ["readme", "weights"]  # noqa: PTH208
        assert ((crew / "model/weights").stat().st_ino, (crew / "model/weights").read_bytes()) == (
            inode,
            weights,
        )
    finally:
        for person in (ben, ana):
            person.run("stop")
