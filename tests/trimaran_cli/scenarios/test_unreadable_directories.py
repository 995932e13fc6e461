"""A daemon to which permissions apply syncs around the directories that it cannot read."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from testkit.cli_users import Person, install_startup_code
from testkit.files import write
from testkit.network.ports import free_base_port
from testkit.network_namespaces import LOOPBACK
from testkit.processes import wait_until

# The periodic scan is out of reach, so that only a watch finds an edit.
TIMINGS = "import peer.settings as s; s.DEFAULT_TIMINGS = s.Timings(settle_seconds=0.3, rescan_seconds=86400)"


def test_an_unreadable_directory_hides_no_edit_and_causes_no_deletion(tmp_path: Path) -> None:
    host = replace(LOOPBACK, prefix=("setpriv", "--bounding-set=-all")) if not os.geteuid() else LOOPBACK
    ana = Person(tmp_path / "home", host, install_startup_code(tmp_path / "startup", TIMINGS))
    work = write(tmp_path / "work", {f"{name}/note": "1" for name in "abcde"})

    def until_published(*paths: str) -> None:
        def is_published() -> bool:
            listed = ana.run("ls", "crew/work", "--json").stdout
            return all(f'"{path}"' in listed for path in paths)

        wait_until(is_published, 60, f"{paths} are published")

    (work / "c").chmod(0)
    ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
    ana.answer("group", "create", "crew")
    ana.answer("sync", "add", "crew/work", str(work))
    until_published("a/note")
    write(work, {f"{name}/second": "2" for name in "abde"})
    until_published(*(f"{name}/second" for name in "abde"))

    (work / "c").chmod(0o700)
    until_published("c/note")
    write(work, {"c/second": "2"})
    until_published("c/second")

    (work / "a").rename(work / "closed").chmod(0)
    write(work, last="3")
    until_published("last", "a/note", "a/second")
    (report,) = ana.answer("sync", "list")
    assert {issue["code"] for issue in report["conflicts"]} == {"held-move", "unreadable"}
    (work / "closed").chmod(0o700)
    until_published("closed/note")
