"""An update keeps the modes, groups and ACLs of this device. New entries are compared with those that the kernel makes."""

from __future__ import annotations

import errno
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from unittest import mock

import pytest

from peer.storage.plan import Policy
from peer.storage.trash import TRASH_RETENTION_SECONDS
from testkit.access_rules import OTHER_GROUP, mode_of, rules_of, set_acl
from testkit.peers.manifests import Content, Shared
from testkit.peers.receiver import LABEL, Killed, Receiver, before_each_call, kill_at

TEAM_ONLY = "u::7 g::0 g:4000:7 m::7 o::0"
ONE_READER = "u::6 u:4000:6 g::0 m::6 o::0"


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


def make_setgid(folder: Path) -> None:
    os.chown(folder, -1, OTHER_GROUP)
    folder.chmod(0o2775)


def restrict(path: Path) -> tuple[str, int, dict[str, bytes]]:
    """Give an entry rules that no directory passes on, and return them."""
    os.chown(path, -1, OTHER_GROUP)
    if path.is_dir():
        path.chmod(0o2700)
        set_acl(path, "u::7 u:4000:5 g::0 m::5 o::0")
        set_acl(path, TEAM_ONLY, is_default=True)
    else:
        set_acl(path, ONE_READER)
    return rules_of(path)


def assert_like_local_entries(folder: Path) -> None:
    (folder / "local").mkdir()
    for name, mode in (("local.txt", 0o666), ("local/file", 0o666), ("local/run.sh", 0o777)):
        (folder / name).touch(mode)
    for name in ("new", "new.txt", "new/file", "new/run.sh"):
        assert rules_of(folder / name) == rules_of(folder / name.replace("new", "local")), name


NEW: Content = {"team/new.txt": b"twice", "team/new/file": b"twice", "team/new/run.sh": b"run"}
SETUPS: dict[str, Callable[[Path], object]] = {
    "setgid": make_setgid,
    "named group": lambda folder: set_acl(folder, TEAM_ONLY, is_default=True),
    "no mask": lambda folder: set_acl(folder, "u::7 g::7 o::0", is_default=True),
    "both": restrict,
}


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("is_atomic", [False, True])
def test_new_entries_inherit_from_their_directory(ben: Receiver, setup: str, is_atomic: bool) -> None:
    ben.get({"team": None}, Policy.MIRROR)
    SETUPS[setup](ben.target / "team")
    before, ben.is_atomic = rules_of(ben.target / "team"), is_atomic
    ben.get(NEW, Policy.MIRROR)
    assert rules_of(ben.target / "team") == before
    assert_like_local_entries(ben.target / "team")


@pytest.mark.parametrize("setup", SETUPS)
def test_a_new_working_copy_inherits_from_its_parent(ben: Receiver, setup: str) -> None:
    SETUPS[setup](ben.target.parent)
    ben.get(NEW)
    assert_like_local_entries(ben.target / "team")


def test_nothing_is_inherited_from_the_staging_folder(ben: Receiver) -> None:
    ben.get({"team": None, "replaced": b"old"})
    before = rules_of(ben.target / "replaced")
    restrict(ben.target.parent)
    ben.get({**NEW, "replaced": b"newer"})
    assert rules_of(ben.target / "replaced") == before
    assert_like_local_entries(ben.target / "team")


def test_a_directory_whose_name_the_disk_rejects_stops_no_other_path(ben: Receiver) -> None:
    ben.get({"first": b"1"})
    deep = "/".join(["d" * 250] * 3)
    real = os.lstat

    def lstat(path: str) -> os.stat_result:
        if "d" * 250 in str(path):
            raise OSError(errno.ENAMETOOLONG, "too long")
        return real(path)

    with mock.patch("peer.storage.access_rules.link_status", lstat):
        ben.get({"first": b"1", f"{deep}/file": b"2", "last": b"3"})
    assert ben.content()["last"] == b"3"


def deny_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    def fchown(*_: object) -> None:
        raise OSError(errno.EPERM, "the user is not in the group")

    monkeypatch.setattr(os, "fchown", fchown)


def test_a_setgid_directory_passes_on_a_group_that_the_user_is_not_in(
    ben: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben.get({"team": None})
    make_setgid(ben.target / "team")
    deny_groups(monkeypatch)
    ben.get(NEW)
    assert ben.content() == NEW and sorted(os.listdir(ben.target / "team")) == ["new", "new.txt"]  # noqa: PTH208
    assert (ben.target / "team/new.txt").stat().st_mtime_ns == 10**18
    assert ben.store.index.rows(ben.copy)["boat/team/new.txt"].signature.mtime_ns == 10**18
    assert_like_local_entries(ben.target / "team")


@pytest.mark.skipif(os.getegid() == OTHER_GROUP, reason="optional: the user has only one group")
def test_another_group_gains_nothing_if_the_group_cannot_be_kept(
    ben: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben.get({"file": b"old"})
    os.chown(ben.target / "file", -1, OTHER_GROUP)
    (ben.target / "file").chmod(0o660)
    deny_groups(monkeypatch)
    ben.get({"file": b"newer"})
    assert mode_of(ben.target / "file") == "600"


def test_a_replaced_file_and_its_conflict_copies_keep_the_acl(ben: Receiver) -> None:
    ben.get({"budget": b"old"})
    rules, theirs = restrict(ben.target / "budget"), "budget.conflict-desktop-2001-09-09"
    ben.get({"budget": b"newer"})
    assert rules_of(ben.target / "budget") == rules
    (ben.target / "budget").write_bytes(b"my edit")
    ben.get({"budget": b"newest", theirs: b"a third edit"})
    for name in ("budget", theirs, f"budget.conflict-{LABEL}"):
        assert rules_of(ben.target / name) == rules, name


BEFORE: Content = {"staff/same": b"same", "staff/empty": b"", "staff/edited": b"old", "staff/sub/x": b"x"}
RENAMED: Content = {
    "people/same": b"same",
    "people/empty": b"",
    "people/edited": b"new",
    "people/sub/x": b"x",
}
ENTRIES = ("", "same", "empty", "edited", "sub", "sub/x")


def restrict_staff(ben: Receiver) -> list[tuple[str, int, dict[str, bytes]]]:
    ben.get(BEFORE)
    for name in ("", "same", "empty", "edited"):
        restrict(ben.target / "staff" / name)
    return [rules_of(ben.target / "staff" / name) for name in ENTRIES]


@pytest.mark.parametrize("is_atomic", [False, True])
def test_everything_in_a_renamed_directory_keeps_its_rules(ben: Receiver, is_atomic: bool) -> None:
    before, ben.is_atomic = restrict_staff(ben), is_atomic
    ben.get(RENAMED)
    assert [rules_of(ben.target / "people" / name) for name in ENTRIES] == before


def test_a_renamed_directory_stays_closed_if_all_of_its_files_have_changed(ben: Receiver) -> None:
    ben.get({"staff/list": b"old"})
    (ben.target / "staff").chmod(0o700)
    ben.get({"people/list": b"newer"})
    assert mode_of(ben.target / "people") == "700"


def test_a_crash_during_a_rename_exposes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    shared = Shared(RENAMED)
    for number in count():
        with closing(Receiver(tmp_path / str(number))) as ben:
            before, is_killed = restrict_staff(ben), True
            plan = ben.plan(shared, Policy.MERGE)
            ben.prepare(shared, plan)
            ben.fetch(shared)
            with suppress(Killed), before_each_call(kill_at(number)):
                ben.apply(plan)
                is_killed = False
            ben.kill()
            for folder in ben.target.iterdir():
                assert not folder.stat().st_mode & 0o007, number
            ben.get(RENAMED)
            after = [rules_of(ben.target / "people" / name) for name in ENTRIES]
            assert after == before, number
        if not is_killed:
            break


def test_deleted_entries_return_with_their_rules_until_the_trash_expires(
    ben: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = restrict_staff(ben)
    ben.get({"other": b"other"})
    ben.get(BEFORE)
    assert [rules_of(ben.target / "staff" / name) for name in ENTRIES] == before

    ben.get({"other": b"other"})
    later = time.time() + TRASH_RETENTION_SECONDS + 1
    monkeypatch.setattr(time, "time", lambda: later)
    ben.trash.delete_expired(later)
    ben.get(BEFORE)
    assert [mode_of(ben.target / name) for name in ("staff", "staff/same")] == ["755", "644"]


@pytest.mark.parametrize("is_copy_deleted", [False, True])
def test_rules_that_the_user_has_given_up_do_not_return(ben: Receiver, is_copy_deleted: bool) -> None:
    ben.get({"file": b"1"})
    (ben.target / "file").chmod(0o666)
    ben.get({"file": b"22"})
    if is_copy_deleted:
        shutil.rmtree(ben.target)
    else:
        (ben.target / "file").chmod(0o644)
        ben.get({"other": b"other"})
    ben.get({"file": b"333"}, Policy.REPLACE)
    assert mode_of(ben.target / "file") == "644"


@pytest.mark.parametrize("is_absorbed", [False, True])
def test_the_trash_restores_files_and_their_directories_with_their_rules(
    ben: Receiver, is_absorbed: bool
) -> None:
    before = restrict_staff(ben)
    ben.get({"other": b"other"})
    if is_absorbed:
        ben.history.absorb(ben.trash.rows())
    assert any(row.is_chunked for row in ben.trash.rows()) == is_absorbed
    for row in ben.trash.rows():
        ben.trash.restore(row, ben.copy.parent, row.path)
    assert [rules_of(ben.target / "staff" / name) for name in ENTRIES] == before


def test_an_absorbed_file_keeps_what_it_had_inherited_in_another_directory(
    ben: Receiver, tmp_path: Path
) -> None:
    restrict(ben.target.parent)
    ben.get({"file": b"old"})
    before = rules_of(ben.target / "file")
    ben.get({"file": b"newer"})
    ben.history.absorb(ben.trash.rows())
    (row,) = ben.trash.rows()
    ben.trash.restore(row, tmp_path, "back")
    assert row.is_chunked and rules_of(tmp_path / "back") == before


@pytest.mark.skipif(sys.platform != "linux", reason="optional: /dev/shm is the other disk")
def test_an_entry_that_is_restored_to_another_disk_keeps_its_rules(ben: Receiver) -> None:
    ben.get({"other": b"other"})
    (ben.target / "mine").mkdir()
    (ben.target / "mine/plain").touch()
    (ben.target / "file").touch()
    before = [
        restrict(ben.target / "file"),
        restrict(ben.target / "mine"),
        rules_of(ben.target / "mine/plain"),
    ]
    ben.get({"mine": b"a file now", "file": b"theirs"}, Policy.REPLACE)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        disk = Path(name)
        set_acl(disk, "u::7 u:4001:7 g::7 m::7 o::7", is_default=True)
        for row in ben.trash.rows():
            ben.trash.restore(row, disk, row.path)
        assert [rules_of(disk / "boat" / path) for path in ("file", "mine", "mine/plain")] == before
