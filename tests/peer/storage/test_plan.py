"""Property tests of the update planner, for any two versions and any local changes in between."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.home.records import PathIssue, Selection
from peer.paths import (
    PART_BYTES_MAX,
    conflict_copy_path,
    conflict_label,
    conflict_original_path,
    with_ancestors,
)
from peer.storage.plan import (
    OTHER,
    DiskEntry,
    LocalChanges,
    Plan,
    Policy,
    Selector,
    TargetEntry,
    make_plan,
    target_entries,
)
from peer.storage.rows import FOLDER, Row, Signature, TrashReason
from peer.storage.unsafe_paths import first_unsafe_path
from testkit.peers.manifests import Content, Shared
from testkit.peers.receiver import LABEL
from trimaran.chunks import blake3_digest

ALL = Selector(Selection())
SIGNATURE = Signature(1, 1, 1)
PATHS = ("a", "a/x", "b", "b/x", "b/x/y", "c")


def possible(content: Content) -> Content:
    return {
        path: data
        for path, data in content.items()
        if not any(other.startswith(f"{path}/") for other in content)
    }


contents = st.dictionaries(st.sampled_from(PATHS), st.sampled_from([b"1", b"2", b"3", "c", None])).map(
    possible
)


def wanted(content: Content, selector: Selector = ALL) -> dict[str, TargetEntry]:
    return target_entries(Shared(content).manifest, "top", selector)


def flat(content: Content) -> dict[str, bytes]:
    return {path: item.content for path, item in wanted(content).items()}


def plan_of(
    old: Content,
    disk: Content,
    new: Content,
    policy: Policy,
    selector: Selector = ALL,
    *,
    blocked: tuple[str, ...] = (),
    spared: tuple[str, ...] = (),
) -> Plan:
    rows, there = {path: Row(content, SIGNATURE) for path, content in flat(old).items()}, flat(disk)

    def look(path: str, want: TargetEntry | None) -> DiskEntry | None:
        known = (FOLDER, want and want.content, path in rows and rows[path].content)
        return DiskEntry(there[path] if there[path] in known else OTHER, SIGNATURE) if path in there else None

    local = LocalChanges(there.keys() - flat(new).keys() if policy is Policy.MIRROR else (), spared=spared)
    issues = dict.fromkeys(blocked, PathIssue("unsafe-path", ""))
    return make_plan(wanted(new, selector), rows, look, policy, selector, blocked=issues, local=local)


@given(old=contents, new=contents, policy=st.sampled_from(Policy))
def test_unmodified_working_copy_reaches_the_version_with_minimal_steps(
    old: Content, new: Content, policy: Policy
) -> None:
    plan, disk, after = plan_of(old, old, new, policy), flat(old), flat(new)
    assert not plan.issues
    assert all(disk.get(step.path) != after.get(step.path) for step in (*plan.drops, *plan.puts))
    for step in plan.drops:
        assert not any(path.startswith(f"{step.path}/") for path in disk)
        del disk[step.path]
    for step in plan.puts:
        assert step.new and disk[step.path.rpartition("/")[0]] == FOLDER
        assert (step.old.content if step.old else None) == disk.get(step.path)
        disk[step.path] = step.new.content
    assert disk == after


@given(old=contents, disk=contents, new=contents, policy=st.sampled_from(Policy))
def test_local_changes_become_conflict_copies_in_a_merge_and_are_otherwise_trashed_as_changes(
    old: Content, disk: Content, new: Content, policy: Policy
) -> None:
    plan, before, there, after = plan_of(old, disk, new, policy), flat(old), flat(disk), flat(new)
    assert len({step.path for step in plan.puts}) == len(plan.puts)
    for step in (*plan.drops, *plan.puts):
        if policy is Policy.MIRROR and step.path not in after and there[step.path] != before.get(step.path):
            assert (
                step.reason is TrashReason.CHANGED or there[step.path] == FOLDER
            )  # The folder is empty by then.
        elif step.old and there[step.path] != before.get(step.path):
            assert step.reason is TrashReason.CHANGED and step.path in after
            assert step.is_conflict == (policy is Policy.MERGE)
        else:
            assert not step.is_conflict
        if there.get(step.path, FOLDER) != FOLDER:
            assert step.path in plan.overwritten_paths  # A plain `get` overwrites nothing.


@given(old=contents, disk=contents, new=contents)
def test_with_replace_the_version_wins(old: Content, disk: Content, new: Content) -> None:
    plan = plan_of(old, disk, new, Policy.REPLACE)
    assert {step.path: step.new.content for step in (*plan.keeps, *plan.puts) if step.new} == flat(new)
    assert not plan.issues


@given(old=contents, disk=contents, new=contents)
def test_a_mirror_has_the_version_and_nothing_else(old: Content, disk: Content, new: Content) -> None:
    plan, there = plan_of(old, disk, new, Policy.MIRROR), flat(disk)
    for step in plan.drops:
        assert not any(path.startswith(f"{step.path}/") for path in there)
        del there[step.path]
    assert there | {step.path: step.new.content for step in plan.puts if step.new} == flat(new)
    assert not plan.issues


@given(old=contents, disk=contents, new=contents)
def test_a_merge_applies_each_remote_change_and_nothing_else(
    old: Content, disk: Content, new: Content
) -> None:
    plan, before = plan_of(old, disk, new, Policy.MERGE), flat(old)
    placed = {step.path for step in (*plan.keeps, *plan.puts)}
    changed = {path for path, content in flat(new).items() if content != before.get(path)}
    assert placed == set(with_ancestors(changed))
    assert not plan.issues


def test_remote_change_to_a_modified_file_keeps_the_name() -> None:
    (step,) = plan_of({"a.txt": b"old"}, {"a.txt": b"mine"}, {"a.txt": b"new"}, Policy.MERGE).puts
    assert (step.path, step.new and step.new.content, step.is_conflict) == (
        "top/a.txt",
        blake3_digest(b"new"),
        True,
    )


@pytest.mark.parametrize("policy", Policy)
def test_blocked_paths_are_neither_written_nor_dropped(policy: Policy) -> None:
    old = {"a/changed": b"1", "a/dropped": b"1", "b": b"1", "same": b"1"}
    new = {"a/changed": b"2", "a/added": b"2", "b": b"2", "same": b"1"}
    plan = plan_of(old, {**old, "a/mine": b"3"}, new, policy, blocked=("top/a", "top/same"))
    assert ([step.path for step in plan.puts], plan.drops, plan.deleted_rows) == (["top/b"], [], [])
    assert list(plan.issues) == ["top/a"]  # Blocking "same" holds nothing back.


def test_a_mirror_spares_hook_output_until_the_version_changes_it() -> None:
    old, new = {"a": b"1", "b": b"1"}, {"a": b"1", "b": b"2"}
    disk = dict.fromkeys(("a", "b", "built", "stray"), b"3")
    plan = plan_of(old, disk, new, Policy.MIRROR, spared=("top/a", "top/b", "top/built"))
    assert [step.path for step in (*plan.drops, *plan.puts)] == ["top/stray", "top/b"]


@pytest.mark.parametrize("policy", Policy)
def test_a_rename_that_changes_only_the_case_keeps_the_file_on_a_case_insensitive_disk(
    policy: Policy,
) -> None:
    disk = flat({"dir/readme": b"text"})
    rows = {path: Row(content, SIGNATURE) for path, content in disk.items()}

    def look(path: str, _: TargetEntry | None) -> DiskEntry | None:
        return DiskEntry(disk[path.lower()], SIGNATURE)

    plan = make_plan(wanted({"Dir/README": b"text"}), rows, look, policy, ALL)
    assert [step.path for step in plan.drops] == ["top/dir/readme", "top/dir"]
    assert [(step.path, step.old) for step in plan.puts] == [("top/Dir", None), ("top/Dir/README", None)]


def test_a_selection_leaves_all_other_paths_alone() -> None:
    old, new = {"a/x": b"1", "a/y": b"1", "b": b"1", "c": b"1"}, {"a/x": b"2", "b": b"2"}
    plan = plan_of(old, old, new, Policy.REPLACE, Selector(Selection(only=("a/",))))
    assert ([step.path for step in plan.puts], [step.path for step in plan.drops]) == (
        ["top/a/x"],
        ["top/a/y"],
    )


@given(st.text("aü.🐙", min_size=1, max_size=255).filter(lambda name: len(name.encode()) <= PART_BYTES_MAX))
def test_conflict_copy_name_fits_the_length_limit(name: str) -> None:
    for original in (name, (name * 255).encode()[:PART_BYTES_MAX].decode(errors="ignore")):
        folder, _, other = conflict_copy_path(
            f"top/{original}", conflict_label("𠀀" * 60, 1e9), 1000
        ).rpartition("/")
        assert folder == "top" and other != original and len(other.encode()) <= PART_BYTES_MAX


@pytest.mark.parametrize(
    "name", ["notes.txt", "Makefile", ".env", ".env.local", "a.tar.gz", "a.", "a.conflict-b.md"]
)
@pytest.mark.parametrize("device", ["laptop", "ben@host.example/2", "ноутбук", ""])
def test_a_conflict_copy_names_its_original(name: str, device: str) -> None:
    path, label = f"top/{name}", conflict_label(device, 1e9)
    first, second = conflict_copy_path(path, label), conflict_copy_path(path, label, 2)
    assert conflict_original_path(path) is None
    assert first != second
    assert {conflict_original_path(copy) for copy in (first, second, conflict_copy_path(first, label))} == {
        path
    }
    assert conflict_original_path(f"{first}/inner") == f"{path}/inner"


def test_repeated_conflicts_keep_the_original_name_recognizable() -> None:
    path = "top/.netrc"
    for number in range(1, 30):
        path = conflict_copy_path(path, LABEL, number)
        assert conflict_original_path(path) == "top/.netrc"


def test_a_conflict_copy_is_selected_and_unsafe_like_its_original() -> None:
    selector = Selector(Selection(only=("/notes.txt", "/data/"), exclude=("/data/private",)))
    assert selector.selects(conflict_copy_path("top/notes.txt", LABEL))
    assert not selector.selects(conflict_copy_path("top/data", LABEL) + "/private")
    assert first_unsafe_path("top", [conflict_copy_path(".envrc", LABEL)])


def test_a_merge_never_turns_the_root_directory_into_a_conflict_copy() -> None:
    new = {"top": wanted({"a": b"1"})["top/a"]}
    plan = make_plan(new, {}, lambda path, want: DiskEntry(FOLDER, SIGNATURE), Policy.MERGE, ALL)
    assert (plan.puts, plan.issues["top"].code) == ([], "name-clash")
