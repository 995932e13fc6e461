"""The merge of two versions by their stamps."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from peer.manifest import Entry, FileEntry, FolderEntry, LinkEntry, Manifest, content_of
from peer.paths import conflict_original_path
from peer.sync.planning.divergence import Side, merge_folders
from state_machine.schema.lineage import Lineage, next_lineage
from trimaran.chunks import blake3_digest

Tree = dict[str, str]
_contents = st.sampled_from(["1", "2", "3", "link", "folder"])
flat_trees = st.dictionaries(st.sampled_from(["a", "b", "c/d"]), _contents)
nested_trees = st.dictionaries(st.sampled_from(["a", "a/b", "a/b/c", "a/d", "e"]), _contents).map(
    lambda tree: {
        path: tree[path] for path in tree if not any(other.startswith(f"{path}/") for other in tree)
    }
)


def entry(path: str, content: str) -> Entry:
    if content == "folder":
        return FolderEntry(path)
    return LinkEntry(path, "x") if content == "link" else FileEntry(path, 1, blake3_digest(content.encode()))


def version(tree: Tree, parent: Side | None = None, stamp: int = 0) -> Side:
    manifest = Manifest.of("folder", map(entry, tree, tree.values(), strict=False))
    if parent is None:
        return Side(manifest, Lineage(), "ana-2026-01-01")
    lineage = next_lineage(0, Lineage(((0, stamp - 1),)), [parent.lineage])
    return Side(manifest.stamped(parent.manifest, stamp), lineage, parent.label)


@given(flat_trees, flat_trees, flat_trees)
def test_a_change_on_one_side_wins_without_a_conflict(base: Tree, ours: Tree, theirs: Tree) -> None:
    root = version(base)
    merged = merge_folders(version(ours, root, 1), version(theirs, root, 2), 3)
    for path in base | ours | theirs:
        changes = {ours.get(path), theirs.get(path)} - {base.get(path)}
        if len(changes) < 2:
            expected, found = next(iter(changes), base.get(path)), merged.entry_at(path)[0]
            assert (found and content_of(found)) == (expected and content_of(entry(path, expected)))
            assert path not in map(conflict_original_path, merged.paths())


@given(nested_trees, nested_trees, nested_trees)
def test_a_merge_is_symmetric_and_loses_no_edit(base: Tree, ours: Tree, theirs: Tree) -> None:
    root = version(base)
    one, two = version(ours, root, 1), version(theirs, root, 2)
    merged = merge_folders(one, two, 3)
    assert merged.id == merge_folders(two, one, 3).id
    kept = {
        content_of(replace(found, path=conflict_original_path(found.path) or found.path))
        for found, _ in merged.entries_below("")
    }
    for path, content in (ours.items() | theirs.items()) - base.items():
        assert content == "folder" or content_of(entry(path, content)) in kept
    for side in (root, one, two):
        assert merge_folders(Side(merged, Lineage(((0, 3),)), ""), side, 4).id == merged.id


@given(nested_trees, nested_trees)
def test_a_revert_survives_a_concurrent_change(good: Tree, bad: Tree) -> None:
    first = version(good)
    revert = first._replace(lineage=Lineage(((0, 2),), revert_stamp=2))
    concurrent = version(bad | {"new": "1"}, version(bad, first, 1), 3)
    assert merge_folders(concurrent, revert, 4).has_content_of(version(good | {"new": "1"}).manifest)


@given(nested_trees, nested_trees, nested_trees, nested_trees)
def test_a_revert_loses_no_edit_on_either_side(good: Tree, bad: Tree, ours: Tree, theirs: Tree) -> None:
    first = version(good)
    revert = first._replace(lineage=Lineage(((0, 2),), revert_stamp=2))
    edits = {}
    for side, tree, parent in (("ours", ours, good), ("theirs", theirs, bad)):
        edits[side] = {path: side + path for path in tree if tree[path] != parent.get(path)}
    one = version(ours | edits["ours"], revert, 3)
    two = version(theirs | edits["theirs"], version(bad, first, 1), 4)
    kept = {file.file_hash for file in merge_folders(one, two, 5).files}
    assert {blake3_digest(edit.encode()) for side in edits.values() for edit in side.values()} <= kept


def test_stamps_and_merges_rebuild_only_the_changed_pages() -> None:
    tree = {f"{number:04}": "1" for number in range(3000)}
    base = version(tree, version({}), 1)
    merged = merge_folders(version(tree | {"0000": "2"}, base, 2), version(tree | {"2999": "2"}, base, 3), 4)
    assert len(merged.pages_not_in(base.manifest)) == 2 < len(merged.pages)


def test_two_devices_that_merge_the_same_conflict_leave_one_conflict_copy() -> None:
    root = version({"plan": "0"})
    one, two = version({"plan": "1"}, root, 1), version({"plan": "2"}, root, 2)
    first = Side(merge_folders(one, two, 3), Lineage(((0, 3),)), root.label)
    relabeled = two._replace(label="ben-2026-01-02")
    second = Side(merge_folders(one, relabeled, 4), Lineage(((0, 2), (4, 4))), root.label)
    assert merge_folders(first, second, 5).id == merge_folders(second, first, 5).id == first.manifest.id


def test_merges_with_different_winners_do_not_bring_back_replaced_content() -> None:
    root = version({"plan": "0"})
    draft, rival = version({"plan": "draft"}, root, 1), version({"plan": "rival"}, root, 2)
    first = Side(merge_folders(draft, rival, 3), Lineage(((0, 3),)), root.label)
    final = version({"plan": "final"}, draft, 4)
    second = Side(merge_folders(final, rival, 5), Lineage(((0, 2), (4, 5))), "ben-2026-01-02")
    for merged in (merge_folders(first, second, 6), merge_folders(second, first, 6)):
        assert {file.file_hash for file in merged.files} == {blake3_digest(b"rival"), blake3_digest(b"final")}
        assert merged.find("plan") == second.manifest.find("plan")


def test_merges_with_different_winners_do_not_undo_a_change_of_mode() -> None:
    root = version({"plan": "0"})
    draft, rival = version({"plan": "draft"}, root, 1), version({"plan": "rival"}, root, 2)
    first = Side(merge_folders(draft, rival, 3), Lineage(((0, 3),)), root.label)
    script = Manifest.of("folder", [replace(draft.manifest.files[0], executable=True)])
    final = Side(script.stamped(draft.manifest, 4), Lineage(((0, 1), (4, 4))), root.label)
    second = Side(merge_folders(final, rival, 5), Lineage(((0, 2), (4, 5))), "ben-2026-01-02")
    for merged in (merge_folders(first, second, 6), merge_folders(second, first, 6)):
        drafts = [file for file in merged.files if file.file_hash == blake3_digest(b"draft")]
        assert [file.executable for file in drafts] == [True]


def test_a_conflict_copy_is_dropped_if_its_author_has_written_the_content_again() -> None:
    root = version({"plan": "0"})
    older, newer = version({"plan": "older"}, root, 1), version({"plan": "newer"}, root, 2)
    conflict = Side(merge_folders(older, newer, 3), Lineage(((0, 3),)), root.label)
    renamed = version({"other": "newer"}, newer, 4)
    merged = merge_folders(conflict, renamed, 5)
    assert sorted(file.file_hash for file in merged.files) == sorted(map(blake3_digest, (b"older", b"newer")))


def test_a_relocated_file_survives_if_its_author_has_moved_it_to_the_same_path() -> None:
    root = version({"old/plan": "1"})
    added = version({"old/plan": "1", "old/notes": "2"}, root, 1)
    moved = version({"new/plan": "1"}, root, 2)
    followed = Side(merge_folders(added, moved, 3), Lineage(((0, 3),)), root.label)
    moved_too = version({"new/plan": "1", "new/notes": "2"}, added, 4)
    assert merge_folders(followed, moved_too, 5).has_content_of(moved_too.manifest)


def test_opposite_resolutions_of_a_conflict_keep_both_files() -> None:
    root = version({"plan": "0"})
    draft, rival = version({"plan": "draft"}, root, 1), version({"plan": "rival"}, root, 2)
    one = draft._replace(lineage=Lineage(((0, 3),)))
    two = rival._replace(lineage=Lineage(((0, 2), (4, 4))))
    assert len(merge_folders(one, two, 5).files) == 2


def test_a_dropped_copy_does_not_make_a_move_look_undone() -> None:
    root = version({"old/plan": "1"})
    added = version({"old/plan": "1", "old/notes": "2"}, root, 1)
    moved = version({"new/plan": "1"}, root, 2)
    followed = Side(merge_folders(added, moved, 3), Lineage(((0, 3),)), root.label)
    renamed = version({"old/plan": "1", "old/minutes": "2"}, added, 4)
    assert [file.path for file in merge_folders(followed, renamed, 5).files] == ["new/minutes", "new/plan"]


def test_a_file_that_was_relocated_twice_is_dropped_once_its_author_replaces_it() -> None:
    root = version({"old/plan": "0", "old/notes": "1"})
    edited = version({"old/plan": "draft", "old/notes": "1"}, root, 1)
    moved = version({"new/plan": "0", "new/notes": "1"}, root, 2)
    followed = Side(merge_folders(edited, moved, 3), Lineage(((0, 3),)), root.label)
    merged = merge_folders(followed, version({"old/plan": "final", "old/notes": "1"}, edited, 4), 5)
    assert {file.file_hash for file in merged.files} == set(map(blake3_digest, (b"0", b"1", b"final")))
