"""The commands that name versions by tag, time and local path, and the listings that people read."""

from __future__ import annotations

import re
from pathlib import Path

from testkit.cli_users import Person
from testkit.files import write
from testkit.processes import wait_until


def test_tags_and_listings(ana: Person, tmp_path: Path) -> None:
    data = write(
        tmp_path / "data", {"readme": "1", "train/a.csv": "22", "train/deep/b.csv": "333", "[x]": "4"}
    )
    shared = ana.answer("share", str(data), "--group", "crew", "--tag", "v1.0")
    ana.answer("share", str(write(data, readme="new")), "--replace")
    assert ana.rejection("tag", "crew/data", "v1.0")[0] == 5
    ana.answer("tag", "crew/data@v1.0", "stable")
    assert "version 2 instead of 1" in ana.run("tag", "crew/data", "stable", "--move", "--at", "now").stdout
    assert re.search(rf"v1.0 +1 .* {shared['manifest_id']}", ana.run("tag", "crew/data").stdout)
    assert re.search(r"^ +2 +stable ", ana.run("log", "crew/data", "-n", "1").stdout.splitlines()[1])
    ana.answer("tag", "crew/data", "stable", "--delete")
    assert [share["tags"] for share in ana.answer("ls", "crew/d*")] == [{"v1.0": 1}]
    assert ana.run("cat", "crew/data@v1.0/readme").stdout == "1"
    assert ana.rejection("cat", "crew/data/readme", "--at", "01/02/2025")[0] == 2

    level = ana.on_terminal("ls", "crew/data")
    assert re.search(r"5 B +\d+ \w+ \d{4}, \d\d:\d\d +train/", level) and "a.csv" not in level
    assert "train/deep/b.csv" in ana.on_terminal("ls", "crew/data", "-R")

    def paths(path: str) -> list[str]:
        return [file["path"] for file in ana.answer("ls", path)]

    assert paths("crew/data/*.csv") == paths("crew/data/train") == ["train/a.csv", "train/deep/b.csv"]
    assert paths("crew/data/[x]") == ["[x]"]


def test_log_diff_and_restore_take_a_path_in_a_synced_folder(ana: Person) -> None:
    work = write(ana.home.parent / "work", {"docs/brief": "first", "docs/logo@2x.png": "logo"})
    ana.run("group", "create", "crew")  # Another test may have created it.
    ana.answer("sync", "add", "crew/project", str(work), "--yes")
    (work / "docs/logo@2x.png").unlink()
    write(work, {"docs/brief": "second"})
    ana.answer("sync", "wait")
    assert [change["path"] for change in ana.answer("diff", "work/docs/brief@1")] == ["docs/brief"]
    assert [entry["is_deleted"] for entry in ana.answer("log", "work/docs/logo@2x.png")] == [False, True]
    assert ana.answer("log", str(work)) == ana.answer("log", "crew/project")
    ana.answer("restore", "./work/docs/brief", "--previous")
    wait_until(lambda: (work / "docs/brief").read_text() == "first", 30, "the restored file")
