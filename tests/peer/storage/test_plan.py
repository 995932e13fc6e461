"""Property tests of the update planner, for any two versions and any local changes in between."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from peer.chunks import hash_of
from peer.home.records import Mode, Selection
from peer.paths import PART_BYTES_MAX
from peer.storage.index import FOLDER, Reason, Row, Signature
from peer.storage.plan import (
    OTHER,
    Found,
    LocalChanges,
    Plan,
    Selector,
    Wanted,
    conflict_copy_path,
    make_plan,
    wanted_of,
)
from testkit.peers.manifests import Content, Shared

ALL = Selector(Selection())
SIGNATURE = Signature(1, 1, 1)
PATHS = ("a", "a.conflict", "a/x", "b", "b/x", "b/x/y", "c")


def possible(content: Content) -> Content:
    return {
        path: data
        for path, data in content.items()
        if not any(other.startswith(f"{path}/") for other in content)
    }


contents = st.dictionaries(st.sampled_from(PATHS), st.sampled_from([b"1", b"2", b"3", "c", None])).map(
    possible
)


def wanted(content: Content, selector: Selector = ALL) -> dict[str, Wanted]:
    return wanted_of(Shared(content).manifest, "top", selector)


def flat(content: Content) -> dict[str, bytes]:
    return {path: item.content for path, item in wanted(content).items()}


def plan_of(old: Content, disk: Content, new: Content, mode: Mode, selector: Selector = ALL) -> Plan:
    rows, there = {path: Row(content, SIGNATURE) for path, content in flat(old).items()}, flat(disk)

    def look(path: str, want: Wanted | None) -> Found | None:
        known = (FOLDER, want and want.content, path in rows and rows[path].content)
        return Found(there[path] if there[path] in known else OTHER, SIGNATURE) if path in there else None

    local = LocalChanges(there.keys() - flat(new).keys() if mode is Mode.MIRROR else ())
    return make_plan(wanted(new, selector), rows, look, mode, selector, local=local)


@given(old=contents, new=contents, mode=st.sampled_from(Mode))
def test_unmodified_working_copy_reaches_the_version_with_minimal_steps(
    old: Content, new: Content, mode: Mode
) -> None:
    plan, disk, after = plan_of(old, old, new, mode), flat(old), flat(new)
    assert not plan.conflicts
    assert all(disk.get(step.path) != after.get(step.path) for step in (*plan.drops, *plan.puts))
    for step in plan.drops:
        assert not any(path.startswith(f"{step.path}/") for path in disk)
        del disk[step.path]
    for step in plan.puts:
        assert step.new and disk[step.path.rpartition("/")[0]] == FOLDER
        assert (step.old.content if step.old else None) == disk.get(step.path)
        disk[step.path] = step.new.content
    assert disk == after


@given(old=contents, disk=contents, new=contents, mode=st.sampled_from(Mode))
def test_local_changes_are_never_moved_by_sync_and_are_trashed_as_local_changes(
    old: Content, disk: Content, new: Content, mode: Mode
) -> None:
    plan, before, there, after = plan_of(old, disk, new, mode), flat(old), flat(disk), flat(new)
    assert len({step.path for step in plan.puts}) == len(plan.puts)
    for step in (*plan.drops, *plan.puts):
        if mode is Mode.MIRROR and step.path not in after and there[step.path] != before.get(step.path):
            assert step.reason is Reason.CHANGED or there[step.path] == FOLDER  # The folder is empty by then.
        elif step.old and there[step.path] != before.get(step.path):
            assert mode is not Mode.FOLLOW and step.reason is Reason.CHANGED and step.path in after
        if there.get(step.path, FOLDER) != FOLDER:
            assert step.path in plan.obstacles  # A plain `get` fails on obstacles.


@given(old=contents, disk=contents, new=contents)
def test_with_replace_the_version_wins(old: Content, disk: Content, new: Content) -> None:
    plan = plan_of(old, disk, new, Mode.REPLACE)
    assert {step.path: step.new.content for step in (*plan.keeps, *plan.puts) if step.new} == flat(new)
    assert not plan.conflicts


@given(old=contents, disk=contents, new=contents)
def test_a_mirror_has_the_version_and_nothing_else(old: Content, disk: Content, new: Content) -> None:
    plan, there = plan_of(old, disk, new, Mode.MIRROR), flat(disk)
    for step in plan.drops:
        assert not any(path.startswith(f"{step.path}/") for path in there)
        del there[step.path]
    assert there | {step.path: step.new.content for step in plan.puts if step.new} == flat(new)
    assert not plan.conflicts


@given(old=contents, disk=contents, new=contents)
def test_sync_applies_each_remote_change_or_reports_a_conflict(
    old: Content, disk: Content, new: Content
) -> None:
    plan, before = plan_of(old, disk, new, Mode.FOLLOW), flat(old)
    placed = {step.path for step in (*plan.keeps, *plan.puts)}
    for path, content in flat(new).items():
        if content == before.get(path):
            assert path not in placed  # A local edit or deletion persists.
        else:
            assert path in placed or any(f"{path}/".startswith(f"{conflict}/") for conflict in plan.conflicts)


def test_remote_change_to_a_modified_file_creates_a_conflict_copy() -> None:
    plan = plan_of({"a.txt": b"old"}, {"a.txt": b"mine"}, {"a.txt": b"new"}, Mode.FOLLOW)
    assert [(step.path, step.new and step.new.content, step.old) for step in plan.puts] == [
        ("top/a.conflict.txt", hash_of(b"new"), None)
    ]
    assert list(plan.conflicts) == ["top/a.txt"]


def test_a_selection_leaves_all_other_paths_alone() -> None:
    old, new = {"a/x": b"1", "a/y": b"1", "b": b"1", "c": b"1"}, {"a/x": b"2", "b": b"2"}
    plan = plan_of(old, old, new, Mode.REPLACE, Selector(Selection(only=("a/",))))
    assert ([step.path for step in plan.puts], [step.path for step in plan.drops]) == (
        ["top/a/x"],
        ["top/a/y"],
    )


@given(st.text("aü.🐙", min_size=1, max_size=255).filter(lambda name: len(name.encode()) <= PART_BYTES_MAX))
def test_conflict_copy_name_fits_the_length_limit(name: str) -> None:
    for original in (name, (name * 255).encode()[:PART_BYTES_MAX].decode(errors="ignore")):
        folder, _, other = conflict_copy_path(f"top/{original}").rpartition("/")
        assert folder == "top" and other != original and len(other.encode()) <= PART_BYTES_MAX
