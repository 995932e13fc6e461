"""The home that runs the tracker is moved, or comes back from an ordinary file backup."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.cli_users import Person
from testkit.files import read, write
from testkit.processes import wait_until

pytestmark = pytest.mark.slow

SHARE = "crew/work"


def folder_of(user: Person) -> Path:
    return user.home.parent / "work"


def until_has(user: Person, **files: bytes) -> None:
    wait_until(lambda: folder_of(user).exists() and read(folder_of(user)) == files, 120, f"the files {files}")


def publish(user: Person, **files: str | None) -> None:
    before = len(user.answer("log", SHARE))
    write(folder_of(user), files)
    wait_until(lambda: len(user.answer("log", SHARE)) > before, 120, "a new version")


def replace_files(user: Person, backup: Path) -> None:
    for directory in (user.home, folder_of(user)):
        shutil.rmtree(directory)
        shutil.copytree(backup / directory.name, directory, symlinks=True)


def stop_and_back_up(user: Person, backup: Path) -> Path:
    user.answer("stop")
    for directory in (user.home, folder_of(user)):
        shutil.copytree(directory, backup / directory.name, symlinks=True)
    return backup


def test_a_restored_home_loses_nobodys_work(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    ben = person("ben")
    ana.answer("group", "create", "crew")
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
    write(folder_of(ana), plan="monday", budget="100", draft="old")
    for user in (ana, ben):
        user.answer("sync", "add", SHARE, str(folder_of(user)), "--yes")
    until_has(ben, plan=b"monday", budget=b"100", draft=b"old")

    # A home that is copied after it has stopped, as for a move to another device, has lost nothing.
    backup = stop_and_back_up(ana, tmp_path)
    replace_files(ana, backup)
    ana.variables["TRIMARAN_MACHINE"] = "new laptop"
    ana.answer("start")
    write(folder_of(ben), plan="tuesday", report="ben's", draft=None)
    until_has(ana, plan=b"tuesday", budget=b"100", report=b"ben's")
    assert ben.answer("status")["rollback_warning"] is None

    ben.answer("stop")
    ana.answer("stop")
    replace_files(ana, backup)
    ana.answer("start")
    publish(ana, budget="200")
    publish(ana, budget="300")
    ben.answer("start")
    for user in (ana, ben):
        until_has(user, plan=b"tuesday", budget=b"300", report=b"ben's")

    assert "removed members, devices and access keys may be back" in ben.run("status").stdout
    unconfirmed = ana.run("cluster", "confirm-access")
    assert unconfirmed.returncode != 0
    assert "member:crew/ben" in unconfirmed.stdout + unconfirmed.stderr
    assert ana.answer("status")["rollback_warning"]
    ana.answer("cluster", "confirm-access", "--yes")
    assert ben.answer("status")["rollback_warning"] is None
