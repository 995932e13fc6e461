"""Fault injection tests of `Updater`: after any interruption, each file is entirely old or new, and no data is lost."""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest

from peer.paths import conflict_original_path
from peer.storage.plan import Policy
from peer.storage.rows import ContentScope, TrashReason
from peer.storage.switch import switch
from peer.storage.trash import TRASH, location
from peer.storage.updates.recovery import recover
from testkit.peers.manifests import Content, Shared, read_content, write_content
from testkit.peers.receiver import CREW, LABEL, Killed, Receiver, before_each_call, kill_at
from trimaran.system.entries import DirEntryRef, Tree, rename_new
from trimaran.system.posix import entries

OLD: Content = {
    "same": b"same", "changed": b"old", "edited": b"old edited", "dropped": b"dropped", "link": "same",
    "to-folder": b"was a file", "to-file/inner": b"was inside",
}  # fmt: skip
NEW: Content = {
    "same": b"same", "changed": b"new", "edited": b"new edited", "link": "changed", "to-folder/inner": b"is inside",
    "to-file": b"is a file", "added/one": b"twice", "added/two": b"twice", "hollow": None,
}  # fmt: skip
MINE: Content = {"edited": b"my edit", "mine": b"my file"}


@pytest.fixture(params=["exchange", "no flags"])
def renames(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run with and without rename flags, which network file systems lack. Disable fsync for speed."""
    monkeypatch.setattr(os, "fsync", lambda _: None)
    if request.param == "no flags":
        monkeypatch.setattr(entries, "_rename", lambda *_: False)
    return str(request.param)


def receivers(folder: Path, before: Content, mine: Content) -> Iterator[tuple[int, Receiver]]:
    for number in count():
        with closing(Receiver(folder / str(number))) as ben:
            if before:
                ben.get(before)
            write_content(ben.target, mine)
            ben.fetched_bytes = 0
            yield number, ben


def expected(policy: Policy) -> Content:
    if policy is Policy.MERGE:
        return {**MINE, **NEW, f"edited.conflict-{LABEL}": MINE["edited"]}
    return {**MINE, **NEW}


def is_killed_in_update(ben: Receiver, content: Content, policy: Policy, number: int) -> bool:
    shared = Shared(content)
    plan = ben.plan(shared, policy)
    ben.prepare(shared, plan)
    ben.fetch(shared)
    ben.fetched_bytes = 0
    with suppress(Killed), before_each_call(kill_at(number)):
        ben.apply(plan)
        return False
    ben.kill()
    return True


@pytest.mark.ci_cases("merge-exchange")
@pytest.mark.parametrize(
    ("policy", "renames"),
    [(Policy.MERGE, "exchange"), (Policy.REPLACE, "exchange"), (Policy.MERGE, "no flags")],
    indirect=["renames"],
)
def test_crash_at_any_system_call_leaves_whole_files_and_loses_nothing(
    tmp_path: Path, policy: Policy, renames: str
) -> None:
    before, after = {**OLD, **MINE}, expected(policy)
    for number, ben in receivers(tmp_path, OLD, MINE):
        is_killed = is_killed_in_update(ben, NEW, policy, number)
        found = ben.content()
        assert all(data in (None, before.get(path), after.get(path)) for path, data in found.items()), number
        # A conflict takes two renames, and the local file has its new name in between.
        names = {conflict_original_path(path) or path for path in found}
        assert renames != "exchange" or before.keys() & after.keys() <= names, number
        ben.get(NEW, policy)
        assert ben.content() == after, number
        assert ben.fetched_bytes == 0, number
        assert set(before.values()) - set(after.values()) <= set(ben.trashed()), number
        assert renames != "exchange" or len(ben.trashed()) == 5 + (policy is Policy.REPLACE), number
        assert not (ben.target / "added/one").samefile(ben.target / "added/two"), number
        assert not ben.store.index.journal(ben.copy)
        if not is_killed:
            assert number > 30
            break


@pytest.mark.parametrize("renames", ["exchange"], indirect=True)
@pytest.mark.parametrize(
    "following",
    [pytest.param(NEW, id="resumed"), pytest.param(OLD, id="rolled back", marks=pytest.mark.long)],
)
def test_an_atomic_update_is_all_or_nothing_at_any_crash(
    tmp_path: Path, following: Content, renames: str
) -> None:
    before, after = {**OLD, **MINE}, {**MINE, **NEW}
    for number, ben in receivers(tmp_path, OLD, MINE):
        ben.is_atomic, inode = True, (ben.target / "same").stat().st_ino
        is_killed = is_killed_in_update(ben, NEW, Policy.REPLACE, number)
        assert ben.content() in (before, after), number
        ben.get(following, Policy.REPLACE)
        # The journal has no row for a new empty folder, so that becomes untracked. Only a mirror removes it.
        assert ben.content() in ({**MINE, **following}, {**MINE, **following, "hollow": None}), number
        assert (ben.target / "same").stat().st_ino == inode, number
        # Only the file that the user had overwritten is not available locally.
        assert ben.fetched_bytes == (len(b"old edited") if following is OLD else 0), number
        assert set(before.values()) <= {*ben.content().values(), *ben.trashed()}, number
        if not is_killed:
            assert number > 30
            break


@pytest.mark.parametrize("renames", ["exchange"], indirect=True)
def test_a_file_that_is_created_during_an_atomic_update_is_not_lost(tmp_path: Path, renames: str) -> None:
    for number, ben in receivers(tmp_path, {"a": b"old"}, {}):
        ben.is_atomic = True
        written: list[int] = []

        def write_log(
            call: int, number: int = number, ben: Receiver = ben, written: list[int] = written
        ) -> None:
            if call == number:
                written.append((ben.target / "log").write_bytes(b"late"))

        with before_each_call(write_log):
            ben.get({"a": b"new"}, Policy.REPLACE)
        if not written:
            break
        assert b"late" in (*ben.content().values(), *ben.trashed()), number


@pytest.mark.parametrize("renames", ["exchange"], indirect=True)
@pytest.mark.parametrize(
    "version", [{"a": b"new"}, {"a": b"old", "hollow": None}], ids=["journal", "empty journal"]
)
def test_a_file_that_is_created_during_an_atomic_update_survives_a_crash(
    tmp_path: Path, version: Content, renames: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_log_and_switch(new: DirEntryRef, live: DirEntryRef, *, has_exchange: bool) -> None:
        (ben.target / "log").write_bytes(b"late")
        switch(new, live, has_exchange=has_exchange)
        raise Killed

    with closing(Receiver(tmp_path)) as ben:
        ben.get({"a": b"old"})
        ben.is_atomic = True
        with monkeypatch.context() as patch, pytest.raises(Killed):
            patch.setattr("peer.storage.updates.updater.switch", write_log_and_switch)
            ben.get(version, Policy.REPLACE)
        ben.kill()
        ben.get(version, Policy.REPLACE)
        assert ben.content() == version
        assert ben.trashed().count(b"late") == 1


def test_files_that_were_dropped_before_a_kill_return_with_the_next_version(
    tmp_path: Path, renames: str
) -> None:
    before: Content = {"stays": b"0", "one": b"1", "inner/two": b"2", "changed": b"old"}
    for number, ben in receivers(tmp_path, before, {}):
        is_killed = is_killed_in_update(ben, {"stays": b"0", "changed": b"new"}, Policy.MERGE, number)
        ben.get(before, Policy.MERGE)
        assert ben.content() == before, number
        if not is_killed:
            break


@pytest.mark.ci_cases("exchange")
def test_a_new_folder_appears_complete_or_not_at_all(tmp_path: Path, renames: str) -> None:
    for number, ben in receivers(tmp_path, {}, {}):
        is_killed = is_killed_in_update(ben, NEW, Policy.ADD, number)
        assert ben.content() in ({}, NEW), number
        ben.plan(Shared(NEW), Policy.ADD)
        assert ben.content() == NEW or not ben.target.exists(), number
        ben.get(NEW, Policy.ADD)
        assert (ben.content(), ben.fetched_bytes, ben.trashed()) == (NEW, 0, []), number
        if not is_killed:
            break


def test_a_kill_during_the_recovery_loses_nothing(tmp_path: Path) -> None:
    for number, ben in receivers(tmp_path, {"": b"old"}, {}):

        def kill_before_the_exchange(_: int, ben: Receiver = ben) -> None:
            if read_content(ben.copy.parent / TRASH):
                raise Killed

        with pytest.raises(Killed), before_each_call(kill_before_the_exchange):
            ben.get({"": b"new"})
        ben.kill()
        assert ben.content() == {"": b"old"}
        with suppress(Killed), before_each_call(kill_at(number)):
            ben.plan(Shared({"": b"new"}), Policy.MERGE)
            break
        ben.get({"": b"new"})
        assert (ben.content(), ben.trashed(), ben.fetched_bytes) == ({"": b"new"}, [b"old"], 3), number


@pytest.mark.ci_cases("exchange")
def test_a_full_disk_at_any_call_loses_nothing(tmp_path: Path, renames: str) -> None:
    before, after = {**OLD, **MINE}, expected(Policy.REPLACE)
    for number, ben in receivers(tmp_path, OLD, MINE):
        failed: list[int] = []

        def fail(call: int, number: int = number, failed: list[int] = failed) -> None:
            if call == number:
                failed.append(call)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        with suppress(OSError), before_each_call(fail):
            ben.get(NEW, Policy.REPLACE)
        ben.kill()
        ben.get(NEW, Policy.REPLACE)
        assert ben.content() == after, number
        assert set(before.values()) - set(after.values()) <= set(ben.trashed()), number
        if not failed:
            break


def save_in_place(path: Path) -> None:
    path.write_bytes(b"saved just now")


def save_by_rename(path: Path) -> None:
    path.with_name("temporary").write_bytes(b"saved just now")
    path.with_name("temporary").replace(path)


# CI covers each name with each way to save, with each policy, and with both kinds of rename.
@pytest.mark.ci_cases("exchange-changed-save_in_place-merge", "exchange-changed-save_by_rename-replace")
@pytest.mark.parametrize(
    ("save", "policy"),
    [
        (save_in_place, Policy.MERGE),
        (save_by_rename, Policy.REPLACE),
        pytest.param(save_in_place, Policy.REPLACE, marks=pytest.mark.long),
        pytest.param(save_by_rename, Policy.MERGE, marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize("name", ["changed", "dropped", "added", "moved"])
def test_concurrent_save_is_never_lost(
    tmp_path: Path, renames: str, name: str, save: Callable[[Path], None], policy: Policy
) -> None:
    for number, ben in receivers(tmp_path, {"changed": b"old", "dropped": b"dropped", "moved": b"m"}, {}):
        saved: list[int] = []

        def hook(call: int, number: int = number, ben: Receiver = ben, saved: list[int] = saved) -> None:
            if call == number:
                saved.append(call)
                save(ben.target / name)

        with before_each_call(hook):
            ben.get({"changed": b"new", "added": b"added", "renamed": b"m"}, policy)
        if not saved:
            break
        changes = [
            location(row).read_bytes() for row in ben.trash.rows() if row.reason is TrashReason.CHANGED
        ]
        assert b"saved just now" in [*ben.content().values(), *changes], number
        assert policy is Policy.REPLACE or not changes, number


def test_a_concurrent_save_survives_the_replacement_of_its_directory(tmp_path: Path) -> None:
    for number, ben in receivers(tmp_path, {"sub/file": b"old"}, {}):
        calls: list[int] = []

        def hook(call: int, number: int = number, ben: Receiver = ben, calls: list[int] = calls) -> None:
            if call == number and (ben.target / "sub/file").exists():
                calls.append(call)
                save_in_place(ben.target / "sub/file")

        with before_each_call(hook):
            ben.get({"sub": b"new"})
        if not calls:
            break
        assert b"saved just now" in ben.content().values(), number


@pytest.mark.parametrize("new", [{"sub/file": b"new"}, {"other": b"new"}], ids=str)
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_write_to_a_file_that_was_just_trashed_becomes_a_conflict_copy(
    ben: Receiver, new: Content, is_killed: bool
) -> None:
    ben.get({"sub/file": b"old"})
    with (ben.target / "sub/file").open("r+b", buffering=0) as file:

        def write_once_it_is_trashed(_: int) -> None:
            if not file.tell() and b"old" in read_content(ben.copy.parent / TRASH).values():
                file.write(b"saved just now")
                if is_killed:
                    raise Killed

        with suppress(Killed), before_each_call(write_once_it_is_trashed):
            ben.get(new)
    ben.kill()
    ben.get(new)
    assert sorted(ben.content().values(), key=str) == [b"new", b"saved just now"]
    assert new.items() <= ben.content().items()


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_late_write_stays_in_the_trash_if_a_file_has_replaced_its_directory(
    ben: Receiver, is_killed: bool
) -> None:
    """Outside its directory, the file would no longer look secret, and would be published."""
    ben.get({".aws/credentials": b"old"})
    with (ben.target / ".aws/credentials").open("r+b", buffering=0) as file:

        def write_once_the_directory_is_replaced(_: int) -> None:
            if not file.tell() and (ben.target / ".aws").is_file():
                file.write(b"secret")
                if is_killed:
                    raise Killed

        with suppress(Killed), before_each_call(write_once_the_directory_is_replaced):
            ben.get({".aws": b"new"})
    ben.kill()
    ben.get({".aws": b"new"})
    assert ben.content() == {".aws": b"new"}
    assert [(location(row).read_bytes(), row.reason) for row in ben.trash.rows()] == [
        (b"secret", TrashReason.CHANGED)
    ]


@pytest.mark.parametrize("save", [save_in_place, save_by_rename])
def test_an_edit_after_a_crash_conflicts_only_if_the_new_file_had_not_arrived(
    tmp_path: Path, renames: str, save: Callable[[Path], None]
) -> None:
    for number, ben in receivers(tmp_path, {"notes": b"old"}, {}):
        is_killed = is_killed_in_update(ben, {"notes": b"new"}, Policy.MERGE, number)
        had_arrived = ben.content() == {"notes": b"new"}
        # A rename by link and unlink was cut in half. After a save by rename, nothing shows how far it had got.
        if had_arrived and save is save_by_rename and (ben.target / "notes").stat().st_nlink > 1:
            had_arrived = False
        save(ben.target / "notes")
        ben.get({"notes": b"new"})
        if had_arrived:
            assert ben.content() == {"notes": b"saved just now"}, number
        else:
            assert set(ben.content().values()) == {b"new", b"saved just now"}, number
        if not is_killed:
            break


@pytest.mark.parametrize("renames", ["exchange"], indirect=True)
def test_a_new_file_is_served_throughout_an_update(ben: Receiver, renames: str) -> None:
    shared = Shared({"sub/new": b"new"})
    plan = ben.plan(shared, Policy.ADD)
    ben.prepare(shared, plan)
    ben.fetch(shared)
    served: list[bool] = []

    def read(_: int) -> None:
        served.append(ben.store.read_range(CREW, shared.manifest.files[0], 0, 3) == b"new")

    with before_each_call(read):
        ben.apply(plan)
    assert served and all(served)


def test_a_withdrawal_between_a_crash_and_the_recovery_is_not_undone(ben: Receiver) -> None:
    def kill_after_the_rename(_: int) -> None:
        if ben.target.exists():
            raise Killed

    shared = Shared({"kept": b"kept", "leak": b"leak"})
    with pytest.raises(Killed), before_each_call(kill_after_the_rename):
        ben.get(shared.content)
    kept, leak = shared.manifest.files
    assert leak.file_hash in ben.store.lists_of_downloads()
    ben.store.index.set_scope(CREW, 0, [leak.file_hash], ContentScope.WITHDRAWN)
    assert ben.store.read_range(CREW, leak, 0, 4) is None
    recover(ben.copy, ben.store)
    assert ben.store.read_range(CREW, leak, 0, 4) is None
    assert ben.store.read_range(CREW, kept, 0, 4) == b"kept"


@pytest.mark.parametrize(
    "new",
    [{"notes": b"old", "draft": b"new"}, {"notes/todo": b"later", "draft": b"old"}],
    ids=["new", "copy of a trashed file"],
)
def test_a_new_file_that_is_deleted_after_a_crash_stays_deleted(tmp_path: Path, new: Content) -> None:
    for number, ben in receivers(tmp_path, {"notes": b"old"}, {}):
        is_killed = is_killed_in_update(ben, new, Policy.MERGE, number)
        had_arrived = "draft" in ben.content()
        (ben.target / "draft").unlink(missing_ok=True)
        ben.get(new)
        assert ("draft" in ben.content()) != had_arrived, number
        if not is_killed:
            break


@pytest.mark.parametrize("leftover", [".DS_Store", "private"])
def test_only_ignored_files_follow_a_change_of_case_of_their_directory(ben: Receiver, leftover: str) -> None:
    """On a case-insensitive disk, a directory that stays would keep its old name, which would be published again."""
    ben.get({"docs/guide": b"1"})
    write_content(ben.target, {f"docs/{leftover}": b"2"})
    ben.get({"Docs/guide": b"1"})
    directory = "Docs" if leftover == ".DS_Store" else "docs"
    assert ben.content() == {"Docs/guide": b"1", f"{directory}/{leftover}": b"2"}


def test_conflict_copies_overwrite_nothing_and_avoid_the_names_of_the_version(ben: Receiver) -> None:
    first, second, third = (f"a.conflict-{LABEL}{counter}.txt" for counter in ("", "-000000", "-000001"))
    ben.get({"a.txt": b"old"})
    write_content(ben.target, {"a.txt": b"mine", first: b"earlier"})
    outcome = ben.get(new := {"a.txt": b"new", second: b"from a device with the same name"})
    assert ben.content() == {**new, first: b"earlier", third: b"mine"}
    assert outcome.conflict_copies == [f"boat/{third}"]


def test_an_edit_beats_the_deletion_of_its_directory(ben: Receiver) -> None:
    ben.get({"theirs/edited": b"1", "theirs/same": b"2", "mine/edited": b"3", "mine/same": b"4"})
    write_content(ben.target, {"theirs/edited": b"my edit"})
    shutil.rmtree(ben.target / "mine")
    ben.get({"mine/edited": b"their edit", "mine/same": b"4"})
    assert ben.content() == {"theirs/edited": b"my edit", "mine/edited": b"their edit"}


def test_a_file_in_place_of_a_directory_becomes_a_conflict_copy_when_the_directory_is_needed(
    ben: Receiver,
) -> None:
    ben.get({"sub/file": b"old"})
    shutil.rmtree(ben.target / "sub")
    write_content(ben.target, {"sub": b"mine"})
    ben.get({"sub/file": b"new"})
    assert ben.content() == {"sub/file": b"new", f"sub.conflict-{LABEL}": b"mine"}


@pytest.mark.parametrize(
    ("policy", "name", "before", "after"),
    [
        (Policy.MERGE, "text", 0o600, 0o600),
        (Policy.MERGE, "text", 0o660, 0o660),
        (Policy.MERGE, "text", 0o4750, 0o750),
        (Policy.MIRROR, "text", 0o750, 0o640),
        (Policy.MIRROR, "run.sh", 0o640, 0o750),
    ],
)
def test_a_replaced_file_keeps_its_mode_and_group(
    ben: Receiver, policy: Policy, name: str, before: int, after: int
) -> None:
    ben.get({name: b"old"}, policy)
    group_id = 4242 if os.geteuid() == 0 else max(os.getgroups(), default=os.getegid())
    os.chown(ben.target / name, -1, group_id)
    (ben.target / name).chmod(before)
    ben.get({name: b"newer"}, policy)
    status = (ben.target / name).stat()
    assert (stat.S_IMODE(status.st_mode), status.st_gid) == (after, group_id)


def test_the_mode_of_a_conflicting_edit_stays_with_its_conflict_copy(ben: Receiver) -> None:
    ben.get({"run.sh": b"old"})
    (ben.target / "run.sh").unlink()
    (ben.target / "run.sh").write_bytes(b"my edit")
    ben.get({"run.sh": b"newer"})
    assert (ben.target / "run.sh").stat().st_mode & stat.S_IXUSR


def test_versions_with_one_size_and_one_time_get_different_times(ben: Receiver) -> None:
    seconds = set()
    for text in (b"LIMIT = 10", b"LIMIT = 99", b"LIMIT = 50"):
        ben.get({"settings.py": text})
        seconds.add(int((ben.target / "settings.py").stat().st_mtime))
    assert len(seconds) == 3


@pytest.mark.parametrize("policy", [Policy.MERGE, Policy.REPLACE])
def test_files_that_the_user_deletes_during_the_download_are_no_conflict(
    ben: Receiver, policy: Policy
) -> None:
    ben.get({"changed": b"old", "dropped": b"dropped", "sub/dropped": b"inner"})
    shared = Shared({"changed": b"new"})
    plan = ben.plan(shared, policy)
    ben.prepare(shared, plan)
    ben.fetch(shared)
    (ben.target / "changed").unlink()
    (ben.target / "dropped").unlink()
    shutil.rmtree(ben.target / "sub")
    assert ben.apply(plan).is_outdated
    assert ben.get(shared.content, policy).issues == {}
    assert ben.content() == shared.content


def test_unchanged_files_and_folders_are_not_touched(ben: Receiver) -> None:
    ben.get(OLD)
    inodes = [path.stat().st_ino for path in (ben.target, ben.target / "same")]
    ben.get(NEW)
    assert [path.stat().st_ino for path in (ben.target, ben.target / "same")] == inodes


def test_new_files_get_the_manifest_mtime_and_respect_the_umask(ben: Receiver) -> None:
    ben.get({"bin/run.sh": b"same", "text": b"same"})
    found = [(ben.target / name).stat() for name in ("bin", "bin/run.sh", "text")]
    assert [stat.S_IMODE(status.st_mode) for status in found] == [0o755, 0o755, 0o644]
    assert [status.st_mtime_ns for status in found[1:]] == [10**18, 10**18]


def test_a_file_that_is_edited_before_its_interrupted_move_does_not_delete_the_target(tmp_path: Path) -> None:
    for number, ben in receivers(tmp_path, {"draft": b"text"}, {}):
        is_killed = is_killed_in_update(ben, {"final": b"text"}, Policy.MERGE, number)
        (ben.target / "draft").write_bytes(b"my edit")
        ben.get({"final": b"text"})
        assert ben.content() == {"draft": b"my edit", "final": b"text"}, number
        if not is_killed:
            break


@pytest.mark.parametrize("create", [Path.mkdir, Path.touch])
def test_a_moved_file_stays_deleted_after_a_crash_if_its_old_name_is_reused(
    tmp_path: Path, create: Callable[[Path], None]
) -> None:
    for number, ben in receivers(tmp_path, {"draft": b"text"}, {}):
        is_killed = is_killed_in_update(ben, {"final": b"text"}, Policy.MERGE, number)
        if "final" in ben.content():
            (ben.target / "final").unlink()
            create(ben.target / "draft")
            ben.get({"final": b"text"})
            assert "final" not in ben.content(), number
        if not is_killed:
            break


def test_moves_survive_a_crash_without_a_download(tmp_path: Path, renames: str) -> None:
    before: Content = {"file": b"one", "folder/inner": b"two"}
    after: Content = {"file/inner": b"one", "folder": b"two"}
    for number, ben in receivers(tmp_path, before, {}):
        is_killed = is_killed_in_update(ben, after, Policy.MERGE, number)
        ben.get(after)
        assert (ben.content(), ben.fetched_bytes) == (after, 0), number
        # A file that gives way to a directory counts as replaced, so it is copied. The other one is renamed.
        assert renames != "exchange" or ben.trashed() == [b"one"], number
        if not is_killed:
            break


@pytest.mark.parametrize("policy", [Policy.MERGE, Policy.REPLACE])
def test_replacing_a_folder_with_a_file_keeps_local_files(ben: Receiver, policy: Policy) -> None:
    ben.get({"sub/theirs": b"theirs"})
    write_content(ben.target, {"sub/mine": b"mine"})
    ben.get({"sub": b"file"}, policy)
    if policy is Policy.MERGE:
        assert ben.content() == {f"sub.conflict-{LABEL}/mine": b"mine", "sub": b"file"}
    else:
        assert (ben.content(), set(ben.trashed())) == ({"sub": b"file"}, {b"theirs", b"mine"})


@pytest.mark.parametrize("policy", [Policy.MERGE, Policy.REPLACE])
@pytest.mark.parametrize("is_planned", [False, True])
def test_nothing_is_changed_through_a_link(
    ben: Receiver, tmp_path: Path, policy: Policy, is_planned: bool
) -> None:
    ben.get({"sub/changed": b"old", "sub/dropped": b"dropped"})
    shared = Shared({"sub/changed": b"new", "sub/added": b"added"})
    plan = ben.plan(shared, policy)
    outside = (ben.target / "sub").rename(tmp_path / "outside")
    (ben.target / "sub").symlink_to(outside)
    if is_planned:
        ben.prepare(shared, plan)
        ben.fetch(shared)
        ben.apply(plan)
    ben.get(shared.content, policy)
    assert read_content(outside) == {"changed": b"old", "dropped": b"dropped"}


def test_link_from_one_version_is_not_followed_by_the_next(ben: Receiver) -> None:
    ben.get({"real/file": b"real", "way": "real"})
    ben.get(after := {"real/file": b"real", "way/file": b"other"})
    assert ben.content() == after


def test_swapped_staging_folder_is_neither_read_nor_written(ben: Receiver, tmp_path: Path) -> None:
    """In a multi-user directory, another user can swap the staging folder for links to private files."""
    shared = Shared({"one": b"twice", "two": b"twice"})
    plan = ben.plan(shared, Policy.ADD)
    ben.prepare(shared, plan)
    ben.fetch(shared)
    private = write_content(tmp_path / "private", {"read": b"secret", "written": b"precious"})
    ben.staging_path.rename(tmp_path / "moved")
    links = {shared.manifest.files[0].file_hash.hex(): f"{private}/read", "put-1": f"{private}/written"}
    write_content(ben.staging_path, links)
    with suppress(OSError):
        ben.apply(plan)
    assert read_content(private) == {"read": b"secret", "written": b"precious"}
    assert ben.content() == shared.content


def test_files_are_synced_before_the_rename_and_folders_after(
    ben: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben.get({"sub/changed": b"old"})
    synced: list[tuple[int, Content]] = []
    monkeypatch.setattr(os, "fsync", lambda file: synced.append((os.fstat(file).st_ino, ben.content())))
    ben.get(after := {"sub/changed": b"new", "new/added": b"new"})
    for name in after:
        assert ((ben.target / name).stat().st_ino, {"sub/changed": b"old"}) in synced
    for name in ("sub", "new", ".", "../.trimaran/trash"):
        assert ((ben.target / name).stat().st_ino, after) in synced


def test_rename_new_rejects_an_existing_name(tmp_path: Path, renames: str) -> None:
    content: Content = {"file": b"new", "other file": b"old", "folder": None, "other folder": None}
    with Tree(write_content(tmp_path, content)) as tree:
        for name in ("file", "folder"):
            with pytest.raises(FileExistsError):
                rename_new(DirEntryRef(tree.root, name), DirEntryRef(tree.root, f"other {name}"))
    assert read_content(tmp_path) == content
